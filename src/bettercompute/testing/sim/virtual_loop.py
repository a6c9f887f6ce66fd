"""An event loop with virtual time: when no callback is ready, the clock jumps to the next timer.

Nothing else moves the clock. Real work, such as a statement of PostgreSQL or an fsync of SQLite, takes no virtual time.
So a run depends only on its seed.

The order of callbacks is fixed, too. Work meant for threads runs in this loop. Tasks hash by their creation number,
because `asyncio.wait` and task groups keep them in sets, whose order depends on the hashes. Every callback belongs to
the simulated process that scheduled it (see `process`). See docs/internals/testing.md, "Simulator".
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import itertools
import selectors
import signal
from collections.abc import Callable, Coroutine, Generator, Iterator, Mapping
from concurrent.futures import Executor
from typing import Any, TypeAlias, TypeVar, TypeVarTuple

from bettercompute.errors import Bug
from bettercompute.testing.sim.process import PROCESS, ProcessStep

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

START_S = 1_000.0
# The clock's resolution. It must exceed float precision after a virtual year, or the loop could spin on one timer.
RESOLUTION_S = 1e-6
# The most loop iterations at one virtual instant. 10,000 nodes need far fewer, so more means a busy loop.
TURNS_MAX = 200_000

_Coroutine: TypeAlias = Coroutine[Any, Any, T] | Generator[Any, None, T]


class _Interruption:
    """Whether the simulations of this process should stop."""

    requested = False


@contextlib.contextmanager
def interruptible() -> Iterator[None]:
    """Let SIGINT and SIGTERM end the simulations in this block between two turns of their loop.

    By default Python raises `KeyboardInterrupt` anywhere, also inside a simulated task, which then looks faulty.
    """

    def request_stop(*_: object) -> None:
        _Interruption.requested = True

    _Interruption.requested = False
    previous_handlers = {number: signal.signal(number, request_stop) for number in (signal.SIGINT, signal.SIGTERM)}
    try:
        yield
    finally:
        _Interruption.requested = False
        for number, handler in previous_handlers.items():
            signal.signal(number, handler)


class NumberedTask(asyncio.Task[T]):
    """A task whose hash is its number, so that sets of tasks have the same order in every run."""

    def __init__(
        self,
        coroutine: _Coroutine[T],
        *,
        loop: VirtualLoop,
        context: contextvars.Context | None = None,
        **options: Any,
    ) -> None:
        self._number = next(loop.task_numbers)  # set first: the base class's constructor hashes the task
        assert isinstance(coroutine, Coroutine), "asyncio takes no generator"
        super().__init__(coroutine, loop=loop, context=context, **options)
        process = PROCESS.get() if context is None else context.get(PROCESS)
        if process is not None:
            process.tasks[self._number] = self  # so that `SimulatedProcess.finish` can end it
            self.add_done_callback(process.forget)

    @property
    def number(self) -> int:
        """Return its number: tasks are numbered in the order of their creation."""
        return self._number

    def __hash__(self) -> int:
        return self._number


class _JumpingSelector(selectors.BaseSelector):
    """Never sleeps: the clock jumps instead. Files can be registered, but are never polled."""

    def __init__(self) -> None:
        self.jump: Callable[[float | None], None] = lambda _: None
        self._turns = 0
        """The turns of the loop since the last jump."""
        self._files = selectors.SelectSelector()

    def register(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        return self._files.register(fileobj, events, data)

    def unregister(self, fileobj: Any) -> selectors.SelectorKey:
        return self._files.unregister(fileobj)

    def get_map(self) -> Mapping[Any, selectors.SelectorKey]:
        return self._files.get_map()

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if _Interruption.requested:
            raise KeyboardInterrupt
        self._turns += 1
        if timeout != 0:  # asyncio passes 0 while callbacks are ready, and otherwise the time until the next timer
            self._turns = 0
            self.jump(timeout)
        elif self._turns > TURNS_MAX:
            raise Bug(f"the simulation's clock is stuck: {self._turns} loop iterations at the same virtual time")
        return []

    def close(self) -> None:
        self._files.close()


class VirtualLoop(asyncio.SelectorEventLoop):
    """The loop of a simulation."""

    def __init__(self) -> None:
        selector = _JumpingSelector()
        super().__init__(selector)
        selector.jump = self._jump
        self._clock_resolution = RESOLUTION_S  # asyncio's own attribute: timers that are this close count as due
        self._now_s = START_S
        self.task_numbers = itertools.count(1)
        self.disk_latency_s: Callable[[], float] = lambda: 0.0
        """Returns how long the next call in an executor takes."""
        self.set_task_factory(_make_task)

    def time(self) -> float:
        """Return the virtual time in seconds."""
        return self._now_s

    def _jump(self, timeout_s: float | None) -> None:
        if timeout_s is None:
            raise Bug("no callback is ready and no timer is set: the simulation waits for ever")
        self._now_s += timeout_s

    def call_soon(
        self, callback: Callable[[*Ts], object], *args: *Ts, context: contextvars.Context | None = None
    ) -> asyncio.Handle:
        """Schedule a callback for the process that it belongs to."""
        step = _process_step(callback, args, context)
        if step is None:
            return super().call_soon(callback, *args, context=context)
        step.handle = super().call_soon(step, context=step.context)
        return step.handle

    def call_soon_threadsafe(
        self, callback: Callable[[*Ts], object], *args: *Ts, context: contextvars.Context | None = None
    ) -> asyncio.Handle:
        """Schedule a callback: there are no other threads."""
        return self.call_soon(callback, *args, context=context)

    def call_later(
        self, delay: float, callback: Callable[[*Ts], object], *args: *Ts, context: contextvars.Context | None = None
    ) -> asyncio.TimerHandle:
        """Schedule a callback after `delay` virtual seconds."""
        return self.call_at(self._now_s + delay, callback, *args, context=context)

    def call_at(
        self, when: float, callback: Callable[[*Ts], object], *args: *Ts, context: contextvars.Context | None = None
    ) -> asyncio.TimerHandle:
        """Schedule a callback at a virtual time."""
        step = _process_step(callback, args, context)
        if step is None:
            return super().call_at(when, callback, *args, context=context)
        handle = super().call_at(when, step, context=step.context)
        step.handle = handle
        return handle

    def add_signal_handler(self, sig: int, callback: Callable[[*Ts], object], *args: *Ts) -> None:
        """Do nothing: faults simulate signals."""

    def remove_signal_handler(self, sig: int) -> bool:
        """Do nothing."""
        del sig
        return False

    def run_in_executor(self, executor: Executor | None, func: Callable[[*Ts], T], *args: *Ts) -> asyncio.Future[T]:
        """Call the function at once, and return its result after the latency of a disk."""
        del executor
        future: asyncio.Future[T] = self.create_future()
        result: T | None = None
        error: Exception | None = None
        try:
            result = func(*args)
        except Exception as raised:  # noqa: BLE001 - the future raises it, as with an executor
            error = raised
        self.call_later(self.disk_latency_s(), _resolve, future, result, error)
        return future


def _make_task(loop: asyncio.AbstractEventLoop, coroutine: _Coroutine[T], **options: Any) -> asyncio.Task[T]:
    # The keyword arguments are the context, the name and others.
    assert isinstance(loop, VirtualLoop)
    return NumberedTask(coroutine, loop=loop, **options)


def _process_step(callback: Any, args: tuple[Any, ...], context: contextvars.Context | None) -> ProcessStep | None:
    """Wrap a callback so that it waits while its process is paused or killed. None: it belongs to no process."""
    if context is None:
        process = PROCESS.get()
        if process is None:
            return None
        context = contextvars.copy_context()
    else:
        process = context.get(PROCESS)
        if process is None:
            return None
    return ProcessStep(process, callback, args, context)


def _resolve(future: asyncio.Future[Any], result: Any, error: Exception | None) -> None:
    if future.done():
        return
    if error is None:
        future.set_result(result)
    else:
        future.set_exception(error)
