"""The interface between the executor and the handlers of commands. Each kind has one module here, named after it.

The module of `node.reboot` is `node_reboot`, that of `boot.prepareRamdisk` is `boot_prepare_ramdisk`. It exports
`HANDLER`, or `create_handler` for a handler that needs more of the daemon than its context offers. The executor owns
everything that must survive a crash: the journal, the command queues, deadlines and process groups. A handler acts,
reports, and checks `cancelled` between two actions. See docs/internals/extending.md, "A command kind".
"""

from __future__ import annotations

import importlib
import pkgutil
import re
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Protocol, runtime_checkable

from google.protobuf.message import Message

from bettercompute.daemon.device_settings import XidAction
from bettercompute.daemon.inventory.canonical import CanonicalSection
from bettercompute.daemon.inventory.facts import FactSettings
from bettercompute.daemon.inventory.held import InventoryCache
from bettercompute.daemon.inventory.host import HostRoot
from bettercompute.errors import Bug
from bettercompute.session.node.authority import UNRESTRICTED, CommandAuthority
from bettercompute.world import World

if TYPE_CHECKING:
    from bettercompute.daemon.access import HostUser
    from bettercompute.daemon.config import DaemonConfig
    from bettercompute.daemon.releases import Releases
    from bettercompute.protocol import messages
    from bettercompute.transport.calls import Connection


class HandlerFailed(Exception):
    """The command ends FAILED: a short stable reason code for programs and a sentence for the operator.

    A failure can also carry a `result`, serialized in the same way as for a success.
    """

    def __init__(self, reason: str, message: str, *, result: bytes = b"") -> None:
        super().__init__(f"{reason}: {message}")
        self.reason = reason
        self.message = message
        self.result = result


class HandlerCancelled(Exception):
    """The handler saw `cancelled` between two actions and stopped: the command ends CANCELLED."""


@dataclass(frozen=True, slots=True)
class ProgramOutcome:
    """How a program ended. `exit_code` is the negative signal number for one that a signal ended."""

    exit_code: int
    stdout: bytes
    stderr: bytes
    timed_out: bool = False
    truncated: bool = False  # the output exceeded `limit_bytes`; the rest was read and dropped
    stdout_dropped_bytes: int = 0
    stderr_dropped_bytes: int = 0
    left_running: tuple[str, ...] = ()  # the name of each process that outlived the program and was ended


class ProgramRunner(Protocol):
    """Starts a program in its own POSIX session, after recording its process id in the journal.

    The program gets exactly the given environment. When this returns, the program and its descendants have ended: on
    their own, at `timeout_ms`, or because the command was cancelled (which raises `HandlerCancelled`) or timed out.
    The earlier of the two timeouts holds even if the daemon dies. Raises OSError when it cannot be started.
    """

    async def __call__(
        self,
        argv: Sequence[str],
        *,
        environment: Mapping[str, str],
        timeout_ms: int,
        limit_bytes: int,
        live: bool = False,
        keep_last: bool = False,
        user: HostUser | None = None,
        directory: str = "/",
        stdin: bytes = b"",
        inherited: tuple[int, ...] = (),
        secrets: Sequence[bytes] = (),
        heeds_cancel: bool = True,
        copies: Sequence[Callable[[bytes], Awaitable[None]]] = (),
    ) -> ProgramOutcome:
        """Run to the end; the first `limit_bytes` of each output stream are kept, or the last with `keep_last`.

        - `live`: output is also streamed as the command's live output, unbounded by `limit_bytes`.
        - `user`: the default is the daemon's user. An empty `directory` is the user's home.
        - `inherited`: file descriptors that the program inherits under the same numbers.
        - `secrets`: they become `***` in all captured output.
        - `heeds_cancel`: if false, the program starts and keeps running even if the command is cancelled.
        - `copies`: two functions that get all of stdout and of stderr, with secrets masked. The program waits for them.
        """
        ...


class CancelSignal(Protocol):
    """Set when the control plane cancels the command, and never cleared. `asyncio.Event` is one."""

    def is_set(self) -> bool:
        """Return whether to stop before the next action."""
        ...

    async def wait(self) -> object:
        """Return when it is set."""
        ...


class HandlerConfig(Protocol):
    """The part of the daemon's configuration that handlers read."""

    @property
    def facts(self) -> FactSettings:
        """The `[inventory]` table."""
        ...

    @property
    def value(self) -> DaemonConfig:
        """The whole file, as it was last read."""
        ...


class HandlerContext(Protocol):
    """One delivery of one command, as its handler sees it.

    Do not extend it for a new kind. A handler that needs more gets it from `HandlerDependencies`.
    """

    @property
    def command_id(self) -> str:
        """The command's id."""
        ...

    @property
    def kind(self) -> str:
        """The command's kind, which is the handler's."""
        ...

    @property
    def attempt(self) -> int:
        """The delivery attempt, from 1."""
        ...

    @property
    def timeout_ms(self) -> int:
        """How long it may run."""
        ...

    @property
    def payload(self) -> Message:
        """The decoded payload, of the class that `protocol.kinds` names for this kind."""
        ...

    @property
    def world(self) -> World:
        """Clocks, random numbers and ids."""
        ...

    @property
    def state_dir(self) -> Path:
        """The daemon's own folder."""
        ...

    @property
    def config(self) -> HandlerConfig:
        """The daemon's configuration."""
        ...

    @property
    def cancelled(self) -> CancelSignal:
        """Set when the command should stop between two actions."""
        ...

    @property
    def run_program(self) -> ProgramRunner:
        """Starts programs that do not outlive the daemon."""
        ...

    async def progress(self, message: str, percent: int | None = None) -> None:
        """Report the current stage to the operator. It may be dropped on a slow connection."""
        ...

    async def output(self, data: bytes) -> None:
        """Add to the live output, of which the last 64 KiB are kept."""
        ...

    def keep_result(self, result: bytes) -> None:
        """Set the result that the command has if it is cancelled or times out."""
        ...

    async def secret(self, ref: str) -> bytes:
        """Return the value of a secret that the payload refers to, in a field whose name ends in `_ref`.

        Raises `HandlerFailed` if the control plane does not provide it. Pass the value to `run_program` as one of its
        `secrets`, and write it nowhere else.
        """
        ...

    def unrepeatable_running(self) -> Sequence[str]:
        """Return the other running commands that must not run twice. A reboot would leave their outcome unknown."""
        ...

    def held_sections(self) -> Mapping[str, CanonicalSection]:
        """Return `HandlerDependencies.inventory.sections`, for handlers written for the first release."""
        ...

    async def send_sections(self, changed: Mapping[str, CanonicalSection]) -> None:
        """Call `HandlerDependencies.inventory.hold`, for handlers written for the first release."""
        ...


class Handler(Protocol):
    """Runs the commands of one kind. One instance runs all of them, possibly several at once."""

    @property
    def kind(self) -> str:
        """The kind's name in `protocol.kinds`."""
        ...

    async def run(self, context: HandlerContext) -> bytes:
        """Run the command and return the serialized result; raises `HandlerFailed` or `HandlerCancelled`."""
        ...


class InvocableDriver(Protocol):
    """A configured driver: `drivers.link.DriverLink`."""

    async def invoke(self, payload: messages.DriverInvokePayload, context: HandlerContext) -> str:
        """Run a method and return its output as JSON; raises `HandlerFailed` or `HandlerCancelled`."""
        ...


class InstanceHost(Protocol):
    """The daemon's part for instances: `instances.part.InstancesPart`."""

    async def snapshot(
        self,
        payload: messages.InstanceSnapshotPayload,
        *,
        authorization: bytes,
        progress: Callable[[str, int | None], Awaitable[None]],
    ) -> messages.InstanceSnapshotResult:
        """Upload a plain copy of a disk; raises `HandlerFailed`, like the other methods."""
        ...

    async def back_up(
        self,
        payload: messages.InstanceSnapshotPayload,
        *,
        secret: Callable[[str], Awaitable[bytes]],
        progress: Callable[[str, int | None], Awaitable[None]],
    ) -> messages.InstanceSnapshotResult:
        """Stream all disks of an instance into the store."""
        ...

    async def verify(
        self,
        payload: messages.InstanceVerifyPayload,
        *,
        secret: Callable[[str], Awaitable[bytes]],
        progress: Callable[[str, int | None], Awaitable[None]],
    ) -> messages.InstanceVerifyResult:
        """Say whether a backup can be restored."""
        ...

    async def probe(self, allocation_id: str) -> messages.InstanceProbeResult:
        """Probe at which IP addresses a guest answers. During an import, probe the source VM."""
        ...

    async def set_password(self, allocation_id: str, *, user: str, password: str) -> None:
        """Let the guest agent set a user's password."""
        ...


@runtime_checkable
class CheckedHost(Protocol):
    """An `InstanceHost` that has a self-test."""

    @property
    def hosts(self) -> bool:
        """Whether the node can host instances, which needs a runtime such as libvirt."""
        ...

    async def check(self) -> list[messages.HostCheck]:
        """Inspect and test the host; raises `HandlerFailed`."""
        ...


ResetScope = Callable[[Collection[str]], AbstractAsyncContextManager[None]]
"""Takes the UUIDs of GPUs that are reset together. Within the block their persistence mode is off."""


class GpuHost(Protocol):
    """The daemon's part for GPUs: `devices.part.DevicesPart`. Its methods raise `HandlerFailed`."""

    async def check(self) -> list[messages.HostCheck]:
        """Check every GPU's health, and test a handover and reset on a free one."""
        ...

    async def condemn(self, problems: Mapping[str, str], *, action: XidAction = XidAction.OUTAGE) -> None:
        """Take GPUs out of service that have failed a test. `problems` maps PCI addresses to the test's messages."""
        ...

    def note_dcgm_setting(self, text: str) -> None:
        """Warn about a setting that DCGM's last run has rejected. An empty text clears the warning."""
        ...

    def ready_for_reset(self, uuids: Collection[str], *, force: bool) -> AbstractAsyncContextManager[ResetScope]:
        """Let a command reset GPUs within the block. It must wrap each reset in the yielded `ResetScope`."""
        ...

    async def note_reset(self, uuids: Collection[str]) -> None:
        """Clear the faults that a reset of these GPUs fixes."""
        ...


class Ramdisk(Protocol):
    """The machine of `bcd ramdisk`: `ramdisk.work.RamdiskWork`. Its methods raise what handlers raise."""

    @property
    def workflow_id(self) -> str:
        """The workflow that has booted it."""
        ...

    async def wipe(self, context: HandlerContext, payload: messages.DiskWipePayload) -> messages.DiskWipeResult:
        """Wipe disks."""
        ...

    async def deploy(self, context: HandlerContext, payload: messages.DeployImagePayload) -> messages.DeployImageResult:
        """Write an image."""
        ...

    async def leave(self, context: HandlerContext, payload: messages.BootKexecPayload) -> messages.BootKexecResult:
        """Prepare to leave the ramdisk."""
        ...


class BmcCommands(Protocol):
    """`site.bmc.control.BmcControl`. Its methods fill `result` even on a failure, and raise as handlers do."""

    async def status(
        self, context: HandlerContext, payload: messages.site.BmcStatusPayload, result: messages.site.BmcStatusResult
    ) -> None:
        """Read the power state."""
        ...

    async def power(
        self, context: HandlerContext, payload: messages.site.BmcPowerPayload, result: messages.site.BmcPowerResult
    ) -> None:
        """Change the machine's power state."""
        ...

    async def clean_up(
        self,
        context: HandlerContext,
        payload: messages.site.BootCleanUpPayload,
        result: messages.site.BootCleanUpResult,
    ) -> None:
        """Clear the boot override."""
        ...

    async def rotate(
        self, context: HandlerContext, payload: messages.site.BmcRotatePayload, result: messages.site.BmcRotateResult
    ) -> None:
        """Change the password."""
        ...

    async def console(
        self, context: HandlerContext, payload: messages.site.BmcConsolePayload, result: messages.site.BmcConsoleResult
    ) -> None:
        """Show the serial console."""
        ...


class SiteAgent(Protocol):
    """The daemon's part for machines that boot from the network: `site.part.SitePart`."""

    @property
    def bmcs(self) -> BmcCommands:
        """The machines' BMCs."""
        ...

    async def prepare(
        self, payload: messages.site.BootPrepareRamdiskPayload, *, progress: Callable[[str], Awaitable[None]]
    ) -> messages.site.BootPrepareRamdiskResult:
        """Fetch and verify a ramdisk and an image; raises `HandlerFailed`."""
        ...


class StorageCommands(Protocol):
    """The daemon's part for a Ceph cluster: `storage.part.StoragePart`."""

    async def run(self, context: HandlerContext) -> Message:
        """Return the result of a command of any `storage` kind; raises what handlers raise."""
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class HandlerDependencies:
    """The parts of the daemon that a handler can be constructed with.

    A module's `create_handler` passes on those that its handler needs.
    """

    world: World
    config: HandlerConfig
    state_dir: Path
    root: Callable[[], HostRoot]
    """The host's file system, as the collectors of the inventory read it."""
    inventory: InventoryCache
    authority: Callable[[], CommandAuthority] = lambda: UNRESTRICTED
    """Returns the current keys against which commands and approvals are verified."""
    releases: Releases | None = None
    """None: this daemon cannot replace its own program."""
    pinned_version: Callable[[], str] = lambda: ""
    """The version that the spec pins this node to, or an empty string."""
    connection: Callable[[], Connection | None] = lambda: None
    """The connection to the gateway."""
    drivers: Callable[[], Mapping[str, InvocableDriver]] = dict
    """The configured drivers, by name."""
    other_work: Callable[[], Sequence[str]] = tuple
    """Names the open tunnels and the units that run a program. A restart of the daemon would cut them off."""
    allow_spec_values: Callable[..., Awaitable[None]] | None = None
    """Stores values of the spec as approved. None: this daemon holds no spec."""
    instances: Callable[[], InstanceHost | None] = lambda: None
    """Returns None on a node without a runtime."""
    site: Callable[[], SiteAgent | None] = lambda: None
    """Returns None unless this is a site agent with `[boot]`."""
    ramdisk: Ramdisk | None = None
    """None: this daemon is no ramdisk."""
    devices: Callable[[], GpuHost | None] = lambda: None
    """Returns None on a node without GPUs."""
    storage: Callable[[], StorageCommands | None] = lambda: None
    """Returns None unless this is a storage agent."""
    survey: Callable[[], Awaitable[Any]] | None = None
    """Records the host's hardware before a recorded check, and returns a `_recorded.RecordingStep`."""
    find_unfinished_reboot: Callable[[], Awaitable[messages.HostCheck | None]] | None = None
    """Returns a warning if the machine is about to shut down, or is still booting."""


def load_handlers(dependencies: HandlerDependencies) -> Mapping[str, Handler]:
    """Return a handler for every kind that this daemon carries out; any other kind is rejected UNSUPPORTED."""
    handlers: dict[str, Handler] = {}
    for name, module in handler_modules():
        create: Callable[[HandlerDependencies], Handler] | None = getattr(module, "create_handler", None)
        handler: Handler = module.HANDLER if create is None else create(dependencies)
        if module_name(handler.kind) != name:
            raise Bug(f"handlers/{name}.py exports a handler of kind {handler.kind!r}")
        handlers[handler.kind] = handler
    return MappingProxyType(handlers)


def module_name(kind: str) -> str:
    """Return the name of the module that handles a kind."""
    return re.sub(r"\.|(?=[A-Z])", "_", kind).lower()


def handler_modules() -> Iterator[tuple[str, Any]]:
    """Import each handler's module, and yield its name and the module."""
    for module_info in pkgutil.iter_modules(__path__):
        if not module_info.name.startswith("_"):  # private modules hold shared code, not handlers
            yield module_info.name, importlib.import_module(f"{__name__}.{module_info.name}")
