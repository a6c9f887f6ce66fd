"""Wait for something that gives no signal, such as the state of another process.

The pauses grow, because asking takes time from the process that has to do the work.
"""

import asyncio
import inspect
import time


def poll(look, *, what="", timeout_s=30, pause_s_max=0.3, accept=bool):
    """Return the first answer of `look` that `accept` takes."""
    deadline, pauses_s = time.monotonic() + timeout_s, _pauses_s(pause_s_max)
    while not accept(answer := look()):
        if time.monotonic() >= deadline:
            raise AssertionError(_never_came(look, what, timeout_s, repr(answer)))
        time.sleep(next(pauses_s))
    return answer


async def poll_async(look, *, what="", timeout_s=30, pause_s_max=0.3, accept=bool):
    """Return the first answer of `look` that `accept` takes. `look` may return an awaitable."""
    seen = "no answer"
    try:
        async with asyncio.timeout(timeout_s) as bound:
            for pause_s in _pauses_s(pause_s_max):
                answer = look()
                if accept(answer := await answer if inspect.isawaitable(answer) else answer):
                    return answer
                seen = repr(answer)
                await asyncio.sleep(pause_s)
    except TimeoutError as error:
        if not bound.expired():
            raise
        raise TimeoutError(_never_came(look, what, timeout_s, seen)) from error


def _pauses_s(longest_s):
    pause_s = min(0.02, longest_s)
    while True:
        yield pause_s
        pause_s = min(pause_s * 1.4, longest_s)


def _never_came(look, what, timeout_s, seen):
    if not what:
        what = f"`{' '.join(inspect.getsource(look).split())}`" if inspect.isfunction(look) else repr(look)
    return f"waited {timeout_s} s, and last saw {seen}, for {what}"
