"""A database connection for code without an event loop: fixtures that set up and tear down, threads of tests."""

from __future__ import annotations

import asyncio
from asyncio.events import _set_running_loop
from collections.abc import Awaitable, Callable
from types import TracebackType
from typing import Any, Self, TypeVar, cast

from bettercompute.store.database import DedicatedConnection, Row
from bettercompute.store.limits import NO_LIMITS, RoleLimits

T = TypeVar("T")


class _DrivenLoop(asyncio.SelectorEventLoop):
    """An event loop that can run one awaitable to completion without creating a task."""

    def drive(self, work: Awaitable[T]) -> T:
        """Run `work` to completion, along with the callbacks that it causes. It may await only this loop's futures."""
        _set_running_loop(self)
        steps = work.__await__()
        try:
            while True:
                future = next(steps)
                while not future.done():
                    self._turn()
        except StopIteration as ended:
            while self._ready:  # type: ignore[attr-defined]  # notifications that came with the answer
                self._turn()
            return cast("T", ended.value)
        finally:
            _set_running_loop(None)

    def _turn(self) -> None:
        self._run_once()  # type: ignore[attr-defined]  # private, but much cheaper than `run_forever`


class ThreadConnection:
    """A dedicated connection for a thread without an event loop: calls block. Used by one thread only."""

    def __init__(self, dsn: str, *, application_name: str, limits: RoleLimits = NO_LIMITS) -> None:
        # Plain asyncio, whatever loop the rest of the process runs on.
        self._loop = _DrivenLoop()
        try:
            self._connection = self._loop.run_until_complete(
                DedicatedConnection.open(dsn, application_name=application_name, limits=limits)
            )
        except BaseException:
            self._loop.close()
            raise

    def fetch_one(self, name: str, /, **arguments: Any) -> Row | None:
        """Run the named statement, which has one row at most."""
        return self._loop.run_until_complete(self._connection.fetch_one(name, **arguments))

    def script(self, sql: str) -> None:
        """Run statements without arguments."""
        self._loop.run_until_complete(self._connection.script(sql))

    def query(self, sql: str, *arguments: Any) -> list[Row]:
        """Run ad-hoc SQL."""
        return self._loop.run_until_complete(self._connection.query(sql, *arguments))

    def run(self, work: Callable[[DedicatedConnection], Awaitable[T]]) -> T:
        """Run a coroutine on this connection's loop to its end."""

        async def bound() -> T:
            return await work(self._connection)

        return self._loop.run_until_complete(bound())

    def drive(self, work: Callable[[DedicatedConnection], Awaitable[T]]) -> T:
        """Like `run` at half the cost, because it creates no task. `work` may await only this connection.

        A simulation does this a hundred thousand times.
        """
        return self._loop.drive(work(self._connection))

    def close(self) -> None:
        """Close the connection and its loop."""
        self._loop.run_until_complete(self._connection.close())
        self._loop.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()
