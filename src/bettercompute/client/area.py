"""Decorators that turn one `async def` into a method of both `Client` and `AsyncClient`, correctly typed in each.

An *area* is a group of API calls, such as `client.instances`. On an area of `Client`, a decorated method blocks, so
another method cannot await it. Accessed through its class, however, it is still the plain coroutine function. So one
method calls another like this: `await Runs.start(self.runs, ...)`.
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
    """Bind `method` to `area`. In the blocking client, also wrap it in `run`, which drives it synchronously."""
    if area is None:  # accessed through the class
        return method
    bound: Callable[..., Any] = method.__get__(area)
    if isinstance(area._session.transport, Asyncio):  # noqa: SLF001 - the decorators are a part of `Area`
        return bound
    return functools.wraps(bound)(lambda *arguments, **keywords: run(bound(*arguments, **keywords)))
