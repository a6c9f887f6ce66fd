"""One connection to a driver, and the calls on it. Every failure is a `HandlerFailed`.

A driver is a third-party plug-in that serves gRPC on a Unix socket. Its answers are checked here, because the control
plane's gateway disconnects a node that sends a text which the database cannot store.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import stat
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bettercompute.daemon.handlers import HandlerContext, HandlerFailed
from bettercompute.daemon.instance_settings import RUNTIME_KIND
from bettercompute.errors import BetterComputeError
from bettercompute.protocol import messages
from bettercompute.protocol.drivers import DEFAULT_KIND, PROTOCOL_VERSION, SERVICE, check_description, parse_json
from bettercompute.protocol.frames import ProtocolError, decode_message
from bettercompute.protocol.limits import MAX_NAME_CHARS, MAX_SENTENCE_CHARS
from bettercompute.protocol.statuses import Status
from bettercompute.text.quoting import printable, shown
from bettercompute.transport.streams import CallRefused, Connection, DialFailed, EndKind, raise_for_status
from bettercompute.transport.unix_socket import dial_socket
from bettercompute.world import World

# The timeout for connecting, and for each call without side effects.
CALL_TIMEOUT_S: Final = 10.0

# A well-formed error code, such as `bad-input`.
_REASON = re.compile(r"[a-z0-9][a-z0-9._-]{0,63}")


@dataclass(frozen=True, slots=True)
class DriverConnection:
    """A connection, and the description that the driver sent on it. A restarted driver may send a different one."""

    transport: Connection
    description: messages.driver.DescribeResponse

    @property
    def manifest(self) -> messages.DriverManifest:
        """The driver's description for Hello, the first message that bcd sends to the control plane.

        A runtime driver runs instances. Only bcd calls its methods, so they are not offered as commands.
        """
        methods = [] if self.description.kind == RUNTIME_KIND else list(self.description.methods)
        return messages.DriverManifest(
            name=self.description.name,
            version=self.description.version,
            kind=self.description.kind or DEFAULT_KIND,
            command_kinds=sorted(method.name for method in methods),
            destructive_kinds=sorted(method.name for method in methods if method.destructive),
            plugin=True,
        )

    async def check_health(self) -> None:
        """Fail unless the driver reports that it is healthy."""
        with _translate_errors(self.description.name), _ignore_unimplemented():
            data = await self.transport.unary(f"{SERVICE}/Health", b"", timeout_s=CALL_TIMEOUT_S)
            health = decode_message(messages.driver.HealthResponse, data)
            if not health.healthy:
                raise _driver_error(
                    "unhealthy", self.description.name, health.message or "it reports that it is unhealthy"
                )

    async def validate(self, method: str, *, input_json: str) -> None:
        """Fail with all problems that the driver finds in an input."""
        request = messages.driver.ValidateRequest(method=method, input_json=input_json)
        with _translate_errors(self.description.name, "; the method has not run"), _ignore_unimplemented():
            data = await self.transport.unary(
                f"{SERVICE}/Validate", request.SerializeToString(), timeout_s=CALL_TIMEOUT_S
            )
            if problems := decode_message(messages.driver.ValidateResponse, data).problems:
                raise _driver_error("bad-input", self.description.name, "; ".join(problems))

    async def invoke(self, method: messages.driver.Method, context: HandlerContext, *, input_json: str) -> str:
        """Run a method once and return its output."""
        name = self.description.name
        request_type = messages.driver.StreamRequest if method.streams else messages.driver.InvokeRequest
        request = request_type(
            invocation_id=context.command_id, method=method.name, input_json=input_json, timeout_ms=context.timeout_ms
        )
        send = self._stream if method.streams else self._unary
        with _translate_errors(name, "; the method may have run, and is not repeated"):
            response = await send(request.SerializeToString(), context)
        return self._output_of(response)

    async def call(self, method: str, *, input_json: str, invocation_id: str, timeout_s: float) -> str:
        """Run a method for bcd itself, and return its output."""
        request = messages.driver.InvokeRequest(
            invocation_id=invocation_id, method=method, input_json=input_json, timeout_ms=int(timeout_s * 1000)
        )
        with _translate_errors(self.description.name):
            data = await self.transport.unary(f"{SERVICE}/Invoke", request.SerializeToString(), timeout_s=timeout_s)
            response = decode_message(messages.driver.InvokeResponse, data)
        return self._output_of(response)

    def _output_of(self, response: messages.driver.InvokeResponse) -> str:
        name = self.description.name
        # A non-empty `reason` means that the method has failed. Only a well-formed one is passed on as the error code.
        if _REASON.fullmatch(response.reason):
            raise _driver_error(response.reason, name, response.message or response.reason)
        if response.reason:
            raise _driver_error(
                "driver-error", name, f"{response.reason}: {response.message}" if response.message else response.reason
            )
        try:
            parse_json(response.output_json)
        except ValueError as error:
            raise _driver_error(
                "bad-answer", name, f"the method has run, but its output is not JSON: {error}"
            ) from None
        return response.output_json or "{}"

    async def _unary(self, request: bytes, context: HandlerContext) -> messages.driver.InvokeResponse:
        data = await self.transport.unary(f"{SERVICE}/Invoke", request, timeout_s=context.timeout_ms / 1000)
        return decode_message(messages.driver.InvokeResponse, data)

    async def _stream(self, request: bytes, context: HandlerContext) -> messages.driver.InvokeResponse:
        """Relay a method's progress and log until its stream ends or has a `reason`. The last update is the result."""
        update = messages.driver.StreamResponse()
        call = await self.transport.call(f"{SERVICE}/Stream")
        try:
            call.send(request)
            call.half_close()
            while not update.reason and (data := await call.receive()) is not None:
                update = decode_message(messages.driver.StreamResponse, data)
                if update.HasField("progress"):
                    percent = update.progress.percent if update.progress.HasField("percent") else None
                    await context.progress(printable(update.progress.stage[:MAX_NAME_CHARS]), percent)
                await context.output(update.log.encode())
                await asyncio.sleep(0)  # a flood of buffered messages must not hold up the session
        finally:
            call.cancel()
        if not update.reason:
            raise_for_status(call)  # the driver has reported no failure, but the stream itself may have broken
        return messages.driver.InvokeResponse(
            output_json=update.output_json, reason=update.reason, message=update.message
        )


async def connect(name: str, socket: Path, *, world: World) -> DriverConnection:
    """Dial a driver and ask for its description."""
    try:
        transport = await dial_socket(
            await asyncio.to_thread(_trusted_path, name, socket), world=world, timeout_s=CALL_TIMEOUT_S
        )
    except OSError as error:
        raise _driver_error("no-driver", name, f"{socket}: {error.strerror}; start the driver") from None
    except DialFailed as error:
        raise _driver_error("no-driver", name, f"{error.message}; start the driver") from None
    try:
        return DriverConnection(transport, await _describe(name, transport))
    except BaseException:
        transport.close()
        raise


async def _describe(name: str, transport: Connection) -> messages.driver.DescribeResponse:
    request = messages.driver.DescribeRequest(proto_min=PROTOCOL_VERSION, proto_max=PROTOCOL_VERSION)
    with _translate_errors(name):
        data = await transport.unary(f"{SERVICE}/Describe", request.SerializeToString(), timeout_s=CALL_TIMEOUT_S)
        description = decode_message(messages.driver.DescribeResponse, data)
    try:
        check_description(description)
    except ValueError as error:
        raise _driver_error("bad-answer", name, f"in its description, {error}") from None
    if description.name != name:
        raise _driver_error(
            "no-driver", name, f"{shown(description.name)} answers on its socket: correct [drivers.{name}]"
        )
    return description


def _trusted_path(name: str, socket: Path) -> Path:
    """Return the socket's real path. Fail if another user could have made the socket or could replace it."""
    real = Path(os.path.realpath(socket))
    for path in (real, *real.parents, socket, *socket.parents):
        status = path.lstat()
        if status.st_uid not in {0, os.geteuid()}:
            raise _driver_error(
                "socket-owner", name, f"user {status.st_uid} owns {path}: only root or the user of bcd may"
            )
        # A folder may be group-writable only for root's or bcd's group. With the sticky bit, anybody may write to it.
        unsafe_write_bits = stat.S_IWOTH if status.st_gid in {0, os.getegid()} else stat.S_IWOTH | stat.S_IWGRP
        if stat.S_ISDIR(status.st_mode) and status.st_mode & unsafe_write_bits and not status.st_mode & stat.S_ISVTX:
            raise _driver_error("socket-owner", name, f"other users may write to {path}: `chmod go-w` it")
    return real


@contextlib.contextmanager
def _ignore_unimplemented() -> Iterator[None]:
    """Let a call pass that a driver need not implement."""
    try:
        yield
    except CallRefused as refusal:
        if refusal.status != Status.UNIMPLEMENTED:
            raise


@contextlib.contextmanager
def _translate_errors(name: str, consequence: str = "") -> Iterator[None]:
    """Turn a transport error into `HandlerFailed`, with `consequence` at the end of its message."""
    try:
        yield
    except BetterComputeError as error:
        if isinstance(error, ProtocolError) or error.reason == EndKind.PROTOCOL:
            reason, message = "bad-answer", error.message
        elif error.status == Status.DEADLINE_EXCEEDED:
            reason, message = "timeout", "it did not answer in time"
        elif error.status == Status.UNAVAILABLE:
            reason, message = "driver-lost", error.message
        else:
            reason, message = "driver-error", error.message
        raise _driver_error(reason, name, message + consequence) from None


def _driver_error(reason: str, name: str, message: str) -> HandlerFailed:
    return HandlerFailed(reason, f"driver {name}: {printable(message[:MAX_SENTENCE_CHARS])}")
