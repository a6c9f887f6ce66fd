"""The process that loads NVML for `nvml_process`. It runs by its path, and imports nothing of bcd, to start quickly.

Input and output are JSON lines. The first input line is the parent's `sys.path`. Each further one is a call, as
`[function, *arguments]`, and gets one line of output as its answer.

An argument `{"handle": N}` stands for a handle from an earlier answer. `{"structure": NAME}` stands for a pointer to a
new structure that NVML fills, and whose bytes are returned as `filled`.
"""

import ctypes
import json
import os
import signal
import sys

_PLAIN = (bool, int, float, str, type(None))
_PR_SET_PDEATHSIG = 1


def encode(value: object, handles: list[object]) -> object:
    """Return an answer of NVML as JSON. A value without fields is a handle, and is added to `handles`."""
    if isinstance(value, _PLAIN):
        return value
    if isinstance(value, bytes):
        return value.decode(errors="replace")
    if isinstance(value, list | tuple | ctypes.Array):
        return [encode(item, handles) for item in value]
    if isinstance(value, ctypes.Structure | ctypes.Union):
        return {"fields": {name: encode(getattr(value, name), handles) for name, *_ in value._fields_}}
    if type(value).__name__ in ("nvmlFriendlyObject", "SimpleNamespace"):
        return {"fields": {name: encode(item, handles) for name, item in vars(value).items()}}
    handles.append(value)
    return {"handle": len(handles) - 1}


def _serve() -> None:
    # Die with bcd. Otherwise a slow call would keep the GPUs open, and writing its answer would end in a traceback.
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    for number in (signal.SIGPIPE, signal.SIGINT):
        signal.signal(number, signal.SIG_DFL)
    # The library prints warnings of its own, which must not end up among the answers.
    answers = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)
    if not (path := sys.stdin.readline()):
        return
    sys.path[:] = json.loads(path)
    import pynvml

    handles: list[object] = []
    for line in sys.stdin:
        name, *encoded_arguments = json.loads(line)
        arguments: list[object] = []
        filled = None
        for argument in encoded_arguments:
            if isinstance(argument, dict) and "structure" in argument:
                filled = getattr(pynvml, argument["structure"])()
                arguments.append(ctypes.byref(filled))
            else:
                arguments.append(handles[argument["handle"]] if isinstance(argument, dict) else argument)
        try:
            answer = {"value": encode(getattr(pynvml, name)(*arguments), handles)}
            answer["filled"] = None if filled is None else bytes(filled).hex()
        except pynvml.NVMLError as error:
            answer = {"error": error.value}
        except pynvml.NVMLLibraryMismatchError as error:
            answer = {"mismatch": str(error)}
        answers.write(json.dumps(answer) + "\n")
        answers.flush()


if __name__ == "__main__":
    _serve()
