"""Supervise the gateway processes of one `serve`. They share its ports, and each is a gateway with its own lease.

A process gets its `Assignment` on standard input, and ends when that pipe closes. It writes a `Report` to standard
output every few seconds. One that ends or falls silent is started again. The supervisor holds no session itself, so the
API does not delay sessions, and the loss of any one process leaves the others alone.

A lease is a gateway's row in the database, which lists it as live while it keeps renewing the row. A session is a
node's connection to a gateway.

A report needs the process's event loop and nothing else. So the health checks, which rely on the reports, do not fail
because of the database.
"""

from __future__ import annotations

import asyncio
import contextlib
import signal
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import structlog
from prometheus_client.metrics_core import Metric
from prometheus_client.parser import text_string_to_metric_families
from pydantic import BaseModel, ValidationError

from bettercompute.errors import BetterComputeError, Unavailable
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.server.config import ServerConfig
from bettercompute.server.shared_ports import reserve_ports
from bettercompute.store import leases
from bettercompute.store.database import DedicatedConnection

__all__ = ["Assignment", "GatewayProcesses", "Report"]

_COMMAND: Final = (sys.executable, "-P", "-m", "bettercompute.server.gateway_process")
_REPORT_BYTES_MAX: Final = 4 << 20
# A process counts as running for this long after a report. A server stays healthy for as long after the last report of
# any process, which is time enough to start them all again.
RUNNING_S = 10
# A process that hangs keeps its nodes and its share of the port until it is killed. By this time it has lost its lease,
# so it could not keep a session even if it recovered.
HANG_TIMEOUT_S = 25
_START_TIMEOUT_S: Final = 60
_RESTART_S: Final = 1.0
_RESTART_MAX_S: Final = 30.0
_EXPIRE_LEASE_TIMEOUT_S: Final = 3.0
# More than a gateway takes to write its disconnects, and less than systemd waits.
_STOP_S: Final = 30.0

_log = structlog.get_logger("bettercompute.server")


class Assignment(BaseModel):
    """The settings that the supervisor gives a gateway process.

    The process does not read the configuration file, which may have been edited since the supervisor started.
    """

    config: ServerConfig
    dsn: str
    server: str
    """The id that the leases of this server's processes share."""
    log_level: str
    number: int = 0


class Report(BaseModel):
    """The state of a process, or why it could not start."""

    gateway_id: str = ""
    ready: bool = False
    tunnels_port: int = 0
    websocket_url: str | None = None
    metrics: str = ""
    failure: str = ""
    # The failure is a refusal, such as a bad configuration, and not a transient error.
    needs_a_person: bool = False


class GatewayProcesses:
    """The processes of this server, numbered from 1."""

    def __init__(self, server: str, *, pid_folder: Path | None = None) -> None:
        """With `pid_folder`, the file `gateway-NUMBER.pid` there has the id of each number's latest process."""
        self._pid_folder = pid_folder
        self.server = server
        """The id that the leases of the processes share."""
        self._reports: dict[int, Report] = {}
        self._reported_at_s: dict[int, float] = {}
        """When each number last reported, on the monotonic clock. An entry outlives its process."""
        self._is_alive = False
        """What the last health check found, so that an outage is logged once."""
        self._tasks: list[asyncio.Task[None]] = []
        self._ports = contextlib.ExitStack()

    async def start(self, config: ServerConfig, *, dsn: str, count: int, log_level: str) -> None:
        """Return once every process runs. Raises the reason if one cannot start; then call `stop`."""
        config = reserve_ports(self._ports, config)
        assignment = Assignment(config=config, dsn=dsn, server=self.server, log_level=log_level)
        starts: list[asyncio.Future[BetterComputeError | None]] = []
        for number in range(1, count + 1):
            starts.append(asyncio.get_running_loop().create_future())
            keeping = self._keep_running(assignment.model_copy(update={"number": number}), first_start=starts[-1])
            self._tasks.append(asyncio.create_task(keeping, name=f"gateway-process-{number}"))
        for start in starts:
            if (error := await start) is not None:
                raise error

    async def stop(self) -> None:
        """Stop all processes at once, each as gracefully as a gateway that runs alone."""
        for task in self._tasks:
            task.cancel()
        with self._ports:
            await asyncio.gather(*self._tasks, return_exceptions=True)

    async def check_alive(self) -> None:
        """Raise `Unavailable` if all processes are dead or hung.

        One live process is enough, because a load balancer reacts to a failed check by closing the sessions of all
        processes. The message omits the cause, because anybody can read health checks without a token.
        """
        was_alive = self._is_alive
        self._is_alive = any(self._has_reported_lately(number) for number in self._reported_at_s)
        if was_alive and not self._is_alive:
            _log.error(
                "health checks fail, because all gateway processes are dead or hung", killed_after_s=HANG_TIMEOUT_S
            )
        if not self._is_alive:
            raise Unavailable(f"no gateway process has answered for {RUNNING_S} s: the server's log says why")

    def count_running(self) -> int:
        """Return how many processes are neither dead, hung nor still starting."""
        return len(self._running())

    @property
    def ready(self) -> bool:
        """Return whether the port admits sessions."""
        return any(report.ready for report in self._running().values())

    @property
    def websocket_url(self) -> str | None:
        """Return the address for nodes behind a proxy, if that listener is on."""
        return next((report.websocket_url for report in self._reports.values()), None)

    def tunnels_url(self, gateway_id: str) -> str | None:
        """Return where a process opens tunnels. None: no process has reported this id."""
        ports = [report.tunnels_port for report in self._reports.values() if report.gateway_id == gateway_id]
        return f"https://127.0.0.1:{ports[0]}" if ports else None

    def metrics(self) -> Iterator[Metric]:
        """Yield the metrics of the running processes, with the label `process`."""
        for number, report in sorted(self._running().items()):
            for family in text_string_to_metric_families(report.metrics):
                family.samples = [
                    sample._replace(labels={**sample.labels, "process": str(number)}) for sample in family.samples
                ]
                yield family

    def _running(self) -> dict[int, Report]:
        return {number: report for number, report in self._reports.items() if self._has_reported_lately(number)}

    def _has_reported_lately(self, number: int) -> bool:
        return time.monotonic() - self._reported_at_s[number] < RUNNING_S

    async def _keep_running(
        self, assignment: Assignment, *, first_start: asyncio.Future[BetterComputeError | None]
    ) -> None:
        """Restart a process whenever it ends. `first_start` gets None at its first report, or why it ended before."""
        loop = asyncio.get_running_loop()
        delay_s = _RESTART_S
        while True:
            began = loop.time()
            try:
                error = await self._run(assignment, first_start=first_start)
            except OSError as cause:
                error = Unavailable(f"gateway process {assignment.number} cannot be started: {cause.strerror}")
            last_report = self._reports.pop(assignment.number, None)
            if not first_start.done():  # it has never reported, so `start` fails instead of retrying
                first_start.set_result(error)
                return
            ran_steadily = loop.time() - began > _RESTART_MAX_S
            if ran_steadily:
                delay_s = _RESTART_S
            _log.error("starting a gateway process again", process=assignment.number, why=error.message, in_s=delay_s)
            if last_report is not None:
                await _expire_lease(assignment.dsn, last_report.gateway_id)
            await asyncio.sleep(delay_s)
            delay_s = min(2 * delay_s, _RESTART_MAX_S)

    async def _run(
        self, assignment: Assignment, *, first_start: asyncio.Future[BetterComputeError | None]
    ) -> BetterComputeError:
        """Run one process to its end, and return why it ended."""
        process = await asyncio.create_subprocess_exec(
            *_COMMAND,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            limit=_REPORT_BYTES_MAX,
            start_new_session=True,  # Ctrl-C must reach only the supervisor, or it would see the exit as a crash
        )
        assert process.stdin is not None
        assert process.stdout is not None
        name = f"gateway process {assignment.number}"
        try:
            if self._pid_folder is not None:
                (self._pid_folder / f"gateway-{assignment.number}.pid").write_text(f"{process.pid}\n")
            process.stdin.write(assignment.model_dump_json().encode() + b"\n")
            limit_s = _START_TIMEOUT_S
            while line := await _read_line(process.stdout, limit_s=limit_s):
                report = Report.model_validate_json(line)
                if report.needs_a_person:
                    return refuse(Reason.INVALID_CONFIG, report.failure)
                if report.failure:
                    return Unavailable(report.failure)
                self._reports[assignment.number] = report
                self._reported_at_s[assignment.number] = time.monotonic()
                limit_s = HANG_TIMEOUT_S
                if not first_start.done():
                    first_start.set_result(None)
            code = await process.wait()
            return Unavailable(f"{name} ended with " + (f"signal {-code}" if code < 0 else f"exit code {code}"))
        except TimeoutError, ValidationError:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            return Unavailable(f"{name} was killed, because it has stopped reporting")
        finally:
            await _stop(process)


async def _expire_lease(dsn: str, gateway_id: str) -> None:
    """Stop a dead process from being listed as live. If the database is down, the lease runs out by itself."""
    with contextlib.suppress(BetterComputeError, TimeoutError):
        async with asyncio.timeout(_EXPIRE_LEASE_TIMEOUT_S):
            connection = await DedicatedConnection.open(dsn, application_name="better-compute")
            try:
                await leases.expire(connection, name=gateway_id)
            finally:
                await connection.close()


async def _read_line(reader: asyncio.StreamReader, *, limit_s: int) -> bytes:
    # Seconds are counted one by one, so that a pause of the supervisor is not taken for silence of its processes.
    for _ in range(limit_s):
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(1):
                return await reader.readline()
    raise TimeoutError


async def _stop(process: asyncio.subprocess.Process) -> None:
    try:
        with contextlib.suppress(ProcessLookupError, TimeoutError):
            process.terminate()
            process.send_signal(signal.SIGCONT)  # a user may have frozen it
            async with asyncio.timeout(_STOP_S):
                await process.wait()
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        if process.stdin is not None:
            process.stdin.close()
    await process.wait()
