"""The command line's wait loop. It polls until work has finished, and keeps polling while the API restarts."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from typing import TypeVar

from bettercompute.api_access.patience import LONG_POLL_PAUSE_S_MIN, pauses
from bettercompute.cli import output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.errors import Refused, Unavailable

__all__: list[str] = []

_Answer = TypeVar("_Answer")


def deadline(wait_ms: int | None) -> float:
    """Return the monotonic time at which a `--wait` that starts now expires."""
    return time.monotonic() + (wait_ms or 0) / 1000


def poll_until(
    read: Callable[[], _Answer],
    is_done: Callable[[_Answer], object],
    *,
    until_s: float,
    longest_s: float = 1.5,
    sleep: Callable[[float], None] | None = None,
) -> _Answer:
    """Call `read` at once and then ever less often, until `is_done` accepts its answer or time is up.

    Return the last answer. `until_s` is on the monotonic clock, and `longest_s` is the longest pause.
    Raises `Unavailable` only if the API is still down when the time is up.
    """
    schedule = pauses(until_s=until_s, longest_s=longest_s)
    try:
        while not is_done(answer := retry(read, schedule)):
            pause_s = next(schedule, None)
            if pause_s is None:  # the time is up
                break
            (sleep or time.sleep)(pause_s)
    except Unavailable as error:
        raise Unavailable(
            f"{error.message}; the request was accepted and the work goes on, but its outcome is unknown"
        ) from None
    return answer


def sleep_until_operation_ends(client: ApiClient, operation_id: str | None) -> Callable[[float], None]:
    """Return a `sleep` function for `poll_until` that wakes early when an operation ends.

    An operation is the API's record of a request that takes time. The function long-polls that record. With an older
    API, which has no operations, it simply sleeps.
    """

    def sleep(pause_s: float) -> None:
        nonlocal operation_id
        until_s = time.monotonic() + pause_s
        if operation_id and pause_s >= LONG_POLL_PAUSE_S_MIN:
            try:
                operation = client.get(path_of("operations", operation_id), wait_ms=int(pause_s * 1000))
                if operation["state"] != "running":
                    # The caller may go on waiting for something else, so later calls must really sleep.
                    operation_id = None
                    return
            except Refused:
                operation_id = None
            except Unavailable:
                pass  # the caller's next read reports it
        time.sleep(max(0, until_s - time.monotonic()))

    return sleep


def retry(request: Callable[[], _Answer], schedule: Iterator[float], *, quiet: bool = False) -> _Answer:
    """Repeat a request after each pause of `schedule` while the API is down. Print one note, unless `quiet`."""
    while True:
        try:
            return request()
        except Unavailable as error:
            if (pause_s := next(schedule, None)) is None:
                raise
            if not quiet:
                output.note(f"{error.message}; waiting for the API")
            quiet = True
            time.sleep(pause_s)
