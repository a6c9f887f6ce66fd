"""Record and replay access to the hardware: files, NVML and programs. A replay reads only the tape.

A tape maps each question, such as `read PATH` or an NVML call, to its answer. `store` converts an answer to JSON,
`load` converts it back, and `absent` is the answer to a question that is not on the tape. With `only_kept`, callers get
the answer as it is stored, without its private data. `CURRENT` holds the running task's tape, if it has one.
`tape.identifiers` collects the values that identify the machine, such as serial numbers.
"""

from __future__ import annotations

import asyncio
import ctypes
import errno
import json
import os
import re
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar

from bettercompute.daemon.handlers import HandlerFailed, ProgramOutcome, ProgramRunner
from bettercompute.daemon.inventory.host import MAX_FILE_BYTES, NOT_FOUND, HostRoot, SystemCalls, Unreadable
from bettercompute.daemon.recording import privacy
from bettercompute.daemon.recording.query_recorder import CURRENT, QueryRecorder, decode_bytes, encode_bytes
from bettercompute.errors import Unavailable

__all__: list[str] = []

_T = TypeVar("_T")
_NO_FILE: Final = {"unreadable": NOT_FOUND}
_NO_ANSWER: Final = "no answer in time"
# Arguments that differ between two runs: descriptor numbers and temporary paths. In a question they become `N`.
_VARYING_ARGUMENTS: Final = re.compile(r"(?<=/dev/fd/)[0-9]+|(?<=--temp-path )\S+")
# A machine's GUID as ipmitool prints it: 16 bytes in hexadecimal.
_IPMI_GUID: Final = re.compile(rb"(?: [0-9a-f]{2}){16}\s*")
_LINES_BYTES_MAX: Final = 64 << 20


async def query_or_replay(
    question: str,
    ask: Callable[[], Awaitable[_T]],
    *,
    store: Callable[[_T], Any],
    load: Callable[[Any], _T],
    absent: Any,
) -> _T:
    """Call `ask` and record its answer or failure. In a replay, read the tape. With no tape, record nothing."""
    if (tape := CURRENT.get()) is None:
        return await ask()
    if tape.is_replay:
        if (stored := tape.answer(question, absent=absent)) == _NO_ANSWER:
            await asyncio.Event().wait()  # the recorded call hung, so hang until cancelled
        return load(_answer_or_raise(stored))
    try:
        answer = await ask()
    except asyncio.CancelledError:
        tape.note(question, _NO_ANSWER)
        raise
    except (OSError, HandlerFailed) as error:
        tape.note(question, _stored_error(error))
        raise
    tape.note(question, store(answer))
    return answer


def recording_program_runner(run_program: ProgramRunner, *, folder: Path = Path("/")) -> ProgramRunner:
    """Return a runner that records what programs print, in a task that has a tape. `folder` is the host's root."""

    def store(program: str, outcome: ProgramOutcome) -> Any:
        if (tape := CURRENT.get()) and _IPMI_GUID.fullmatch(outcome.stdout):
            tape.identifiers.add("".join(outcome.stdout.decode().split()))
        printed = privacy.filter_program_output(program, outcome.stdout)
        values = asdict(outcome) | {"stdout": encode_bytes(printed), "stderr": encode_bytes(outcome.stderr)}
        return {name: value for name, value in values.items() if value or name == "exit_code"}

    def load(stored: Any) -> ProgramOutcome:
        return ProgramOutcome(**stored | {name: decode_bytes(stored.get(name, "")) for name in ("stdout", "stderr")})

    async def run(argv: Sequence[str], **options: Any) -> ProgramOutcome:
        program = Path(argv[0]).name
        ask = partial(run_program, argv, **options)
        # A replay has another root folder and other descriptors, so leave those out of the question.
        command_line = " ".join(["run", program, *argv[1:]]).replace(f"{folder}/", "/")
        question = _VARYING_ARGUMENTS.sub("N", command_line)
        return await query_or_replay(
            question, ask, store=partial(store, program), load=load, absent={"errno": errno.ENOENT}
        )

    return run


def recording_host_root(root: HostRoot, *, only_kept: bool = False) -> HostRoot:
    """Return a `HostRoot` that records on this task's tape. With `only_kept`, callers see only what a replay would."""
    if (tape := CURRENT.get()) is None:
        return root
    recorder = _Recorder(tape, only_kept=only_kept)
    calls: SystemCalls = replace(
        root.calls,
        nvml=lambda: _TapedNvml(root.calls.nvml, _Recorder(tape, only_kept=False)),
        # These three are plain values, not functions. A tape that lacks one gets this host's value.
        **{
            name: recorder(name, partial(getattr, root.calls, name), absent=getattr(root.calls, name))
            for name in ("architecture", "page_size_bytes", "libc_version")
        },
    )
    if only_kept or tape.is_replay:
        calls = replace(calls, ipv4_addresses=tuple)  # they are not on the tape, so report none
    return _TapedRoot(root.folder, calls, root, recorder)


@dataclass(frozen=True, slots=True)
class _Recorder:
    """The blocking counterpart of `query_or_replay`."""

    tape: QueryRecorder
    only_kept: bool

    def __call__(
        self, question: str, ask: Callable[[], Any], *, absent: Any, store: Any = lambda x: x, load: Any = lambda x: x
    ) -> Any:
        if self.tape.is_replay:
            return load(_answer_or_raise(self.tape.answer(question, absent=absent)))
        try:
            answer = ask()
        except Exception as error:
            self.tape.note(question, _stored_error(error))
            raise
        self.tape.note(question, stored := store(answer))
        return load(stored) if self.only_kept else answer


@dataclass(frozen=True, slots=True)
class _TapedRoot(HostRoot):
    """A `HostRoot` whose reads of `real` go through a recorder."""

    real: HostRoot
    recorder: _Recorder

    def data(self, path: str, *, limit_bytes: int = MAX_FILE_BYTES) -> bytes:
        def store(data: bytes) -> Any:
            return encode_bytes(privacy.filter_file_data(self.real, path, data, self.recorder.tape.identifiers.add))

        read = partial(self.real.data, path, limit_bytes=limit_bytes)
        return bytes(self._ask("read", path, read, absent=_NO_FILE, store=store, load=decode_bytes))

    def byte_lines(self, path: str) -> Iterator[bytes]:
        yield from re.findall(rb"[^\n]*\n|[^\n]+", self.data(path, limit_bytes=_LINES_BYTES_MAX))

    def entries(self, path: str) -> list[str]:
        store = partial(privacy.filter_folder_entries, self.real, path, identify=self.recorder.tape.identifiers.add)
        return list(self._ask("list", path, partial(self.real.entries, path), absent=_NO_FILE, store=store))

    def exists(self, path: str) -> bool:
        return bool(self._ask("exists", path, partial(self.real.exists, path), absent=False))

    def has_program(self, name: str) -> bool:
        return bool(self._ask("which", name, partial(self.real.has_program, name), absent=False))

    def link_target(self, path: str) -> str:
        return str(self._ask("readlink", path, partial(self.real.link_target, path), absent=""))

    def device_path(self, path: str) -> str:
        return str(self._ask("realpath", path, partial(self.real.device_path, path), absent=path))

    def _ask(self, verb: str, path: str, read: Callable[[], Any], *, absent: Any, **store_and_load: Any) -> Any:
        if not self.recorder.tape.is_replay and privacy.is_private(self.real, path):
            if not self.recorder.only_kept:
                return read()  # the caller sees the private path, but the tape does not
            read = partial(_answer_or_raise, absent)  # treat the private path as one that does not exist
        try:
            return self.recorder(f"{verb} {path}", read, absent=absent, **store_and_load)
        except Unreadable as error:  # a stored error has no path, so add it
            raise Unreadable(path, error.reason, error.detail) from None


class _TapedNvml:
    """Stands in for the module `pynvml`. On the tape, a handle is named after the call that has returned it."""

    def __init__(self, load: Callable[[], Any], recorder: _Recorder) -> None:
        self._recorder = recorder
        self._real = recorder("load NVML", load, absent={"no_library": ""}, store=lambda _: True)
        self._handles: list[tuple[Any, str]] = []
        """Each handle, with the question that has returned it."""

    def __getattr__(self, name: str) -> Any:
        import pynvml

        found = getattr(pynvml, name)
        return partial(self._call, name) if name.startswith("nvml") and callable(found) else found

    def __dir__(self) -> list[str]:
        import pynvml

        return dir(pynvml)

    def _call(self, name: str, *arguments: Any) -> Any:
        from bettercompute.daemon.inventory import nvml_child, nvml_process

        # An argument made by `ctypes.byref` names a structure that NVML fills.
        by_reference = (getattr(argument, "_obj", None) for argument in arguments)
        filled = next(filter(None, by_reference), None)
        size = 0 if filled is None else ctypes.sizeof(filled)
        question = self._question(name, [argument for argument in arguments if not hasattr(argument, "_obj")])
        is_handle = "Handle" in name

        def store(value: Any) -> Any:
            if filled is not None:
                return {"filled": _hex_without_arrays(filled)}
            if is_handle:
                return "handle"
            # The float member of a C union that holds an integer may read as NaN. JSON has no NaN, so store null.
            return json.loads(json.dumps(nvml_child.encode(value, [])), parse_constant=lambda _: None)

        def load(stored: Any) -> Any:
            if filled is not None:
                ctypes.memmove(ctypes.byref(filled), bytes.fromhex(stored["filled"]).ljust(size, b"\0"), size)
            return object() if is_handle else nvml_process.decode(stored)

        absent = {"nvml_error": self.NVML_ERROR_FUNCTION_NOT_FOUND}
        value = self._recorder(
            question, lambda: getattr(self._real, name)(*arguments), absent=absent, store=store, load=load
        )
        if is_handle:
            self._handles.append((value, question))
        return value

    def _question(self, name: str, inputs: Sequence[Any]) -> str:
        """Return a call's key on the tape. A handle as the first input is written as the call that has returned it.

        For example: `nvmlDeviceGetHandleByIndex(0).nvmlDeviceGetNvLinkState(3)`.
        """
        function, arguments = name, inputs
        for handle, handle_question in reversed(self._handles):
            if inputs and handle is inputs[0]:
                function, arguments = f"{handle_question}.{name}", inputs[1:]
                break
        words = [json.dumps(argument, default=str) for argument in arguments]
        return f"{function}({', '.join(words)})" if words else function


def _hex_without_arrays(structure: Any) -> str:
    """Return a structure's bytes in hexadecimal, without its arrays, which hold UUIDs and serial numbers."""
    data = bytearray(structure)
    for name, kind, *_ in structure._fields_:
        if issubclass(kind, ctypes.Array):
            field = getattr(type(structure), name)
            data[field.offset : field.offset + field.size] = bytes(field.size)
    return data.hex()


def _stored_error(error: Exception) -> dict[str, Any]:
    match error:
        case Unreadable():
            return {"unreadable": error.stated}
        case OSError():
            return {"errno": error.errno or errno.EIO}
        case ImportError():
            return {"no_library": str(error)}
        case Unavailable():
            return {"unavailable": error.reason, "message": error.message}
        case HandlerFailed():
            return {"failure": type(error).__name__, "reason": error.reason, "message": error.message}
    return {"nvml_error": error.value} if hasattr(error, "value") else {"nvml_mismatch": str(error)}


def _answer_or_raise(stored: Any) -> Any:
    """Return an answer, or raise the error that `_stored_error` has stored."""
    match stored:
        case {"unreadable": stated}:
            raise Unreadable("", *stated.split(": ", 1))
        case {"errno": number}:
            raise OSError(number, os.strerror(number))
        case {"no_library": message}:
            raise ImportError(message)
        case {"unavailable": reason, "message": message}:
            raise Unavailable(message, reason=reason)
        case {"failure": name, "reason": reason, "message": message}:
            kind = next(
                (subclass for subclass in HandlerFailed.__subclasses__() if subclass.__name__ == name), HandlerFailed
            )
            failure = kind.__new__(kind)  # bypass the subclass's constructor, which may take other arguments
            HandlerFailed.__init__(failure, reason, message)
            raise failure
        case {"nvml_error": _} | {"nvml_mismatch": _}:
            import pynvml

            if "nvml_error" in stored:
                raise pynvml.NVMLError(stored["nvml_error"])
            raise pynvml.NVMLLibraryMismatchError(stored["nvml_mismatch"])
    return stored
