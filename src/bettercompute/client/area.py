"""How one `async def` becomes a method of both clients, with the right type in each.

On its class, a method is still the coroutine. One method calls another so: `await Runs.start(self.runs, ...)`.
"""

from __future__ import annotations

import functools
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator
from typing import Any, Concatenate, Generic, ParamSpec, TypeVar, overload

from bettercompute.client.session import Session, Transport
from bettercompute.client.transports import Asyncio, Blocking

__all__ = ["Area", "call", "listing"]

_P = ParamSpec("_P")
_T = TypeVar("_T")


class Area(Generic[Transport]):
    """The calls about one kind of thing, such as `client.instances`."""

    def __init__(self, session: Session[Transport]) -> None:
        self._session: Session[Transport] = session


class call(Generic[_P, _T]):  # noqa: N801 - a decorator, like `property`
    """Makes a coroutine a method that blocks in `Client`, and is awaited in `AsyncClient`."""

    def __init__(self, method: Callable[Concatenate[Any, _P], Coroutine[Any, Any, _T]]) -> None:
        self._method = method

    @overload
    def __get__(self, area: None, owner: type) -> Callable[Concatenate[Any, _P], Coroutine[Any, Any, _T]]: ...
    @overload
    def __get__(self, area: Area[Blocking], owner: type) -> Callable[_P, _T]: ...
    @overload
    def __get__(self, area: Area[Asyncio], owner: type) -> Callable[_P, Coroutine[Any, Any, _T]]: ...
    def __get__(self, area: Area[Any] | None, owner: type) -> Callable[..., Any]:
        return _bind(self._method, area, Blocking.finish)


class listing(Generic[_P, _T]):  # noqa: N801 - as above
    """Makes an asynchronous generator a method for `for` in `Client`, and for `async for` in `AsyncClient`."""

    def __init__(self, method: Callable[Concatenate[Any, _P], AsyncGenerator[_T]]) -> None:
        self._method = method

    @overload
    def __get__(self, area: None, owner: type) -> Callable[Concatenate[Any, _P], AsyncGenerator[_T]]: ...
    @overload
    def __get__(self, area: Area[Blocking], owner: type) -> Callable[_P, Generator[_T]]: ...
    @overload
    def __get__(self, area: Area[Asyncio], owner: type) -> Callable[_P, AsyncGenerator[_T]]: ...
    def __get__(self, area: Area[Any] | None, owner: type) -> Callable[..., Any]:
        return _bind(self._method, area, Blocking.iterate)


def _bind(method: Callable[..., Any], area: Area[Any] | None, run: Callable[[Any], Any]) -> Callable[..., Any]:
    if area is None:
        return method
    bound: Callable[..., Any] = method.__get__(area)
    if isinstance(area._session.transport, Asyncio):  # noqa: SLF001 - the decorators are a part of `Area`
        return bound
    return functools.wraps(bound)(lambda *arguments, **keywords: run(bound(*arguments, **keywords)))
