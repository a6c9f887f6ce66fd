"""Write a driver in Python: `serve` offers the public methods of an object to bcd. See docs/integrate/drivers.md.

A *driver* is a separate program on a node. It adds methods that the daemon, bcd, calls over a Unix socket.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import json
import logging
import signal
import sys
from collections.abc import Callable, Collection
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, get_type_hints

from pydantic import PydanticUserError, TypeAdapter, ValidationError

from bettercompute.protocol import messages
from bettercompute.protocol.drivers import DEFAULT_KIND, PROTOCOL_VERSION, SERVICE, check_description, parse_json
from bettercompute.system import system_world
from bettercompute.text.quoting import shown
from bettercompute.text.spelling import hint
from bettercompute.transport.streams import ServerCall, by_path
from bettercompute.transport.unix_socket import serve_socket

__all__ = ["Failed", "Progress", "invocation_id", "serve", "serve_async"]

invocation_id: Final[ContextVar[str]] = ContextVar("invocation_id")
"""Within a method, `invocation_id.get()` is the id of the command."""

_log = logging.getLogger(__name__)
_OUTPUT: Final = TypeAdapter[Any](Any)


class Failed(Exception):
    """Ends the command as failed: a short stable reason such as `no-outlet`, and a human-readable message."""

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(message)
        self.reason = reason or "driver-error"
        self.message = message


@dataclass(frozen=True, slots=True)
class Progress:
    """A method yields this to report its progress."""

    stage: str
    percent: float | None = None


def serve(
    driver: object,
    *,
    socket: str | Path,
    name: str,
    version: str,
    destructive: Collection[str] = (),
    kind: str = DEFAULT_KIND,
) -> None:
    """Serve until SIGTERM or SIGINT. Invalid arguments end the program with an error message.

    `destructive` names the methods that may need an approval before they run.
    """

    async def main() -> None:
        serving = asyncio.create_task(
            serve_async(driver, socket=socket, name=name, version=version, destructive=destructive, kind=kind)
        )
        for signal_number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(signal_number, serving.cancel)
        with contextlib.suppress(asyncio.CancelledError):
            await serving

    try:
        asyncio.run(main())
    except ValueError as error:
        raise SystemExit(f"driver {name}: {error}") from None
    except OSError as error:
        raise SystemExit(f"driver {name} cannot listen on {socket}: {error.strerror or error}") from None


async def serve_async(
    driver: object,
    *,
    socket: str | Path,
    name: str,
    version: str,
    destructive: Collection[str] = (),
    kind: str = DEFAULT_KIND,
) -> None:
    """Serve until cancelled; running methods then have 10 s to end. Raises ValueError and OSError."""
    if inspect.isclass(driver):
        raise ValueError(f"{driver.__name__} is a class: pass an object, as in {driver.__name__}()")
    if isinstance(destructive, str):
        destructive = {destructive}
    methods = _public_methods(driver)
    health = methods.pop("health", _Method(lambda: None))  # a driver without this method is always healthy
    for member in destructive:
        # A misspelt name would let the real method run without approval.
        if member not in methods:
            raise ValueError(
                f"destructive names {shown(member)}, not a method; {hint(member, methods, what='methods')}"
            )
    description = messages.driver.DescribeResponse(
        protocol_version=PROTOCOL_VERSION, name=name, version=str(version), kind=kind
    )
    for member, method in methods.items():
        description.methods.add(name=member, destructive=member in destructive, streams=method.streams)
    check_description(description)
    service = _Service(description, methods, health)
    handlers = {
        f"{SERVICE}/Describe": service.describe,
        f"{SERVICE}/Validate": service.validate,
        f"{SERVICE}/Invoke": service.invoke,
        f"{SERVICE}/Stream": service.stream,
        f"{SERVICE}/Health": service.health,
    }
    Path(socket).parent.mkdir(mode=0o755, parents=True, exist_ok=True)
    server = await serve_socket(by_path(handlers), Path(socket), world=system_world())
    print(f"driver {name} offers {', '.join(methods) or 'no methods'} on {socket}", file=sys.stderr)  # noqa: T201 - for its author
    try:
        await asyncio.Event().wait()
    finally:
        await server.close()


def _public_methods(driver: object) -> dict[str, _Method]:
    # Search the class, because searching the object would evaluate its properties.
    members = inspect.getmembers(type(driver), lambda member: callable(member) and not inspect.isclass(member))
    return {name: _Method(getattr(driver, name)) for name, _ in members if not name.startswith("_")}


class _Method:
    """A method of the driver. Its parameters and their annotations define its input."""

    def __init__(self, function: Callable[..., Any]) -> None:
        if inspect.isgeneratorfunction(function):
            raise ValueError(f"{function.__name__} yields: write it with `async def`")
        self.streams = inspect.isasyncgenfunction(function)
        self._function = function
        parameters = inspect.signature(function).parameters.values()
        named = [
            parameter
            for parameter in parameters
            if parameter.kind not in {parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD}
        ]
        try:
            hints = get_type_hints(function, include_extras=True)
            self._types = {parameter.name: TypeAdapter[Any](hints.get(parameter.name, Any)) for parameter in named}
        except (NameError, PydanticUserError) as error:
            raise ValueError(
                f"{function.__name__} cannot take its input from JSON ({str(error).partition('. ')[0]}): "
                "change the annotation, or begin the method's name with _"
            ) from None
        self._required = [parameter.name for parameter in named if parameter.default is parameter.empty]
        self._accepts_extra_arguments = any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters)

    def arguments(self, input_json: str) -> dict[str, Any]:
        """Return the arguments for an input. Raises `Failed` with all of its problems."""
        values = parse_json(input_json)
        if not isinstance(values, dict):
            raise Failed("bad-input", f"the input is {shown(values)}: it must be an object")
        problems = [f"{name} is missing" for name in self._required if name not in values]
        for name, value in values.items():
            if name in self._types:
                try:
                    # Validate it as JSON: strict mode then accepts a string for a date or an enum, but not for an int.
                    values[name] = self._types[name].validate_json(json.dumps(value), strict=True)
                except ValidationError as error:
                    problems += [
                        f"{'.'.join(map(str, (name, *item['loc'])))}: {item['msg']}" for item in error.errors()
                    ]
            elif not self._accepts_extra_arguments:
                problems.append(f"{shown(name)} is unknown (it takes {', '.join(self._types) or 'nothing'})")
        if problems:
            raise Failed("bad-input", "; ".join(problems))
        return values

    async def run(self, input_json: str, call: ServerCall) -> object:
        """Run the method and return its output. It is cancelled when the call ends. Raises `Failed`."""
        running = asyncio.create_task(self._run(self.arguments(input_json), call))
        closed = asyncio.create_task(call.wait_closed())
        closed.add_done_callback(lambda _: running.cancel())
        try:
            return await running
        except Failed:
            raise
        except Exception as error:
            _log.exception("%s failed", self._function.__name__)
            raise Failed("driver-error", f"{type(error).__name__}: {error}") from error
        finally:
            closed.cancel()

    async def _run(self, arguments: dict[str, Any], call: ServerCall) -> object:
        if inspect.iscoroutinefunction(self._function):
            return await self._function(**arguments)
        if not self.streams:
            result = await asyncio.to_thread(self._function, **arguments)
            # A decorator can hide that the method is a coroutine.
            return await result if inspect.isawaitable(result) else result
        # The method is a generator. It yields `Progress`, strings for the log, and any other value as its output.
        output = None
        async with contextlib.aclosing(self._function(**arguments)) as items:
            async for item in items:
                if isinstance(item, Progress):
                    percent = None if item.percent is None else round(item.percent)
                    progress = messages.driver.Progress(stage=item.stage, percent=percent)
                    call.send(messages.driver.StreamResponse(progress=progress).SerializeToString())
                elif isinstance(item, str):
                    call.send(messages.driver.StreamResponse(log=item.removesuffix("\n") + "\n").SerializeToString())
                else:
                    output = item
                await call.drained()
        return output


@dataclass(frozen=True, slots=True)
class _Service:
    """The calls of the gRPC service `DriverPlugin`. bcd asks only for methods that the description lists."""

    description: messages.driver.DescribeResponse
    methods: dict[str, _Method]
    health_check: _Method

    async def describe(self, call: ServerCall) -> None:
        await call.receive()
        call.send(self.description.SerializeToString())

    async def validate(self, call: ServerCall) -> None:
        request = messages.driver.ValidateRequest.FromString(await call.receive() or b"")
        response = messages.driver.ValidateResponse()
        try:
            self.methods[request.method].arguments(request.input_json)
        except Failed as failure:
            response.problems.append(failure.message)
        call.send(response.SerializeToString())

    async def invoke(self, call: ServerCall) -> None:
        request = messages.driver.InvokeRequest.FromString(await call.receive() or b"")
        await self._answer(call, request, messages.driver.InvokeResponse())

    async def stream(self, call: ServerCall) -> None:
        request = messages.driver.StreamRequest.FromString(await call.receive() or b"")
        await self._answer(call, request, messages.driver.StreamResponse())

    async def health(self, call: ServerCall) -> None:
        await call.receive()
        response = messages.driver.HealthResponse()
        try:
            response.healthy = await self.health_check.run("", call) is not False  # None counts as healthy
        except Failed as failure:
            response.message = failure.message
        call.send(response.SerializeToString())

    async def _answer(
        self,
        call: ServerCall,
        request: messages.driver.InvokeRequest | messages.driver.StreamRequest,
        response: messages.driver.InvokeResponse | messages.driver.StreamResponse,
    ) -> None:
        invocation_id.set(request.invocation_id)
        try:
            output = await self.methods[request.method].run(request.input_json, call)
            response.output_json = "" if output is None else _OUTPUT.dump_json(output).decode()
        except Failed as failure:
            response.reason, response.message = failure.reason, failure.message
        except ValueError as error:
            response.reason, response.message = "bad-answer", f"the method has run, but its output is not JSON: {error}"
        call.send(response.SerializeToString())
