"""The interface of a runtime, which starts and stops VMs, as libvirt does.

A runtime only runs processes. Disks, taps and firewall rules belong to its caller, the host's worker. `entry` is an
instance's spec, and an *allocation* is an instance's place on one host. A *pooled* instance has its disks in Ceph.
"""

from __future__ import annotations

import socket
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Final, Literal, Protocol, runtime_checkable

from bettercompute.daemon.instances.guest.agent_faults import AgentFaults
from bettercompute.protocol import messages

__all__ = [
    "SHUTDOWN_S",
    "SHUTDOWN_S_MAX",
    "AgentRuntime",
    "CopyingRuntime",
    "Disk",
    "Guest",
    "GuestState",
    "InstanceFailed",
    "NoRoomBeside",
    "Plan",
    "PoolImage",
    "PoolPending",
    "Runtime",
    "RuntimeDown",
    "Seed",
    "Tap",
    "copies_only_stopped",
    "cpu_weight",
    "no_such_disk",
    "shutdown_s",
]

SHUTDOWN_S: Final = 60
SHUTDOWN_S_MAX: Final = 1_800
# A cgroup's CPU weight is 100 by default, and at most 10,000.
_WEIGHT_PER_VCPU, _WEIGHT_MAX = 100, 10_000


class InstanceFailed(Exception):
    """A step for one instance has failed: a short stable reason, and a sentence that names the fix."""

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(message)
        self.reason = reason
        self.message = message


class NoRoomBeside(InstanceFailed):
    """The host has space to restore a backup only if it erases the old disks first."""

    def __init__(self) -> None:
        super().__init__(
            "no-disk",
            "the host has no space for the backup beside the old disks: restore it with --erase-first, which reads the "
            "whole backup and then erases them",
        )


class PoolPending(InstanceFailed):
    """A pooled instance lacks something that a later spec brings. A step that raises it has not failed, but waits."""

    def __init__(self, message: str) -> None:
        super().__init__("pool-pending", message)


class RuntimeDown(Exception):
    """The runtime does not answer. That says nothing about its guests."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Seed:
    """The data for cloud-init besides the spec."""

    user_data: bytes = field(default=b"", repr=False)
    password_hash: str = field(default="", repr=False)
    nameservers: tuple[str, ...] = ()
    lacks_nvswitches: bool = False
    """Its GPUs are wired to NVSwitches that it does not get."""
    vendor_data: bytes = field(default=b"", repr=False)
    kept_files: bytes = field(default=b"", repr=False)
    """The files of the cloud-init drive that an imported VM had at its source, as `kept_seeds` packs them."""
    first_password: bytes = field(default=b"", repr=False)
    """The password of the Windows Administrator, until the guest's first start."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PoolImage:
    """An RBD image, with everything needed to open it. The fields come from the messages `PoolDisk` and `HostPool`."""

    disk_id: str
    """The UUID after which the image is named."""
    volume_id: str
    """The volume that it holds. Empty: it is the root disk."""
    rebuilds: int
    """The instance's `rebuilds` when the image was made. That number rises whenever the root disk is to be remade."""
    port: int
    """A volume's PCIe port in the guest, from 1 to 16. 0: it is the root disk."""
    image_id: str
    """Ceph's own id of the image, with which the names of its objects begin."""
    size_bytes: int
    ceph_pool: str
    monitors: tuple[str, ...]
    user: str
    key: bytes = field(repr=False)
    """In base64, as Ceph prints it."""
    writeback: bool = False
    shared_limits: bool = False
    """The guest's disk limits apply to all its disks in the pool together, and not to each."""

    @property
    def name(self) -> str:
        """Its name in Ceph."""
        return f"bc-{self.disk_id}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Disk:
    """A disk as the guest gets it: a file, or an image in a storage pool."""

    path: Path
    """With `image`, no file exists at this path. The paths of the firmware's files are still derived from it."""
    format: Literal["qcow2", "raw"]
    serial: str
    """Names the disk in the guest, below /dev/disk/by-id. At most 20 characters."""
    read_only: bool = False
    image: PoolImage | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Tap:
    """The host's end of a guest's NIC."""

    name: str
    mac_address: str
    """The MAC address of the guest's NIC."""
    queues: int = 1
    """More than one: the tap was made with `multi_queue`, and must be opened with that flag too."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """All that a runtime needs to start a guest."""

    entry: messages.InstanceSpec
    disks: tuple[Disk, ...]
    """The guest boots from the first."""
    tap: Tap | None
    cpu_model: str = ""
    """Empty: the host's own CPU model."""
    hyperv: bool = True
    """False: the host's KVM lacks one of the enlightenments that Windows gets."""
    balloon: bool = False
    """The guest gets a device by which it returns its free pages to the host."""
    paused: bool = False
    """The guest starts with its CPUs paused, until the worker calls the runtime's `resume`.

    Only libvirt gets such a plan, so that method is not part of `Runtime`: see `Ports.resume` in `ports.py`.
    """


class GuestState(StrEnum):
    """Whether a guest runs, or why it does not."""

    RUNNING = "running"
    SHUT_DOWN = "shut-down"
    """It turned itself off, or obeyed the power button of `stop`."""
    CRASHED = "crashed"
    OFF = "off"
    """Something on the host has ended it, or the runtime has forgotten the reason."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Guest:
    """What a runtime sees of a guest."""

    state: GuestState
    cpu_ms: int = 0
    """CPU time since its last start."""
    read_bytes: int = 0
    """Read from its disks since its last start. A runtime need not report it at every poll."""
    written_bytes: int = 0
    stalled: bool = False
    """It is paused until the host's disk has space for its write."""
    paused: bool = False
    """It is paused for another reason. Only libvirt reports that."""
    machine_type: str = ""
    """QEMU's machine type, with its version."""
    layout: int | None = None
    """The version of the virtual hardware with which it was booted. 0: an earlier release of bcd has booted it."""
    needs: messages.GuestNeeds | None = None
    """What it needs of the host to which it migrates live."""
    faults: AgentFaults = field(default_factory=AgentFaults)
    """What its guest agent has failed to do: to freeze or thaw file systems, or to set the clock."""


class Runtime(Protocol):
    """Runs guests, each named by its allocation id. Every method may be repeated.

    The methods raise `InstanceFailed` or `RuntimeDown`.
    """

    async def start(self, plan: Plan) -> None:
        """Start the guest, unless it runs."""
        ...

    async def stop(self, allocation_id: str, *, force: bool) -> None:
        """Press the power button and return. With `force`, cut the power, and leave nothing of the guest behind."""
        ...

    async def limit(self, plan: Plan) -> None:
        """Apply the plan's limits to the running guest."""
        ...

    async def look(self) -> Mapping[str, Guest]:
        """Return the guests that `start` has made, and no others. One that is missing does not run."""
        ...

    async def watch(self, changed: Callable[[], None]) -> None:
        """Call `changed` whenever the result of `look` may have changed, until cancelled. It is only a hint."""
        ...

    async def open_console(self, allocation_id: str, name: Literal["serial", "vnc"]) -> socket.socket:
        """Connect to a running guest's serial or VNC console, and return the non-blocking socket."""
        ...

    async def read_log(self, allocation_id: str, *, last_bytes: int) -> bytes:
        """Return the end of what the guest has written to its serial line."""
        ...


@runtime_checkable
class CopyingRuntime(Protocol):
    """A runtime that can copy the disk of a running guest. Other runtimes back up only stopped guests."""

    async def copy(
        self, allocation_id: str, disk: Disk, target: Path, progress: Callable[[int], Awaitable[None]]
    ) -> None:
        """Create `target`, a qcow2 file with the disk as it is at this moment. `progress` takes a percentage."""
        ...

    async def end_copy(self, allocation_id: str) -> None:
        """Abort what `copy` has begun, also in an earlier process. It is no error if nothing is being copied."""
        ...


@runtime_checkable
class AgentRuntime(Protocol):
    """A runtime that reaches the agent in a guest."""

    async def set_password(self, allocation_id: str, *, user: str, password: str) -> None:
        """Set a user's password in the running guest. It must reach no log, argument list or message."""
        ...


def cpu_weight(vcpus: int) -> int:
    """Return a guest's cgroup CPU weight, which is proportional to its vCPUs."""
    return min(vcpus * _WEIGHT_PER_VCPU, _WEIGHT_MAX)


def has_secure_boot(entry: messages.InstanceSpec) -> bool:
    """Return whether the guest boots with Secure Boot. A rescue system need not be signed."""
    return entry.secure_boot and not entry.HasField("rescue_image")


def can_report_free_pages(entry: messages.InstanceSpec) -> bool:
    """Return whether a balloon could return free pages to the host.

    Windows reports no free pages, VFIO pins all memory, and huge pages stay reserved.
    """
    from bettercompute.vms.guest.guest_options import WINDOWS  # imported late, for the memory of an idle bcd

    return entry.os != WINDOWS and not entry.device_ids and not entry.placement.huge_page_bytes


def has_tpm(entry: messages.InstanceSpec) -> bool:
    """Return whether the guest boots with its TPM. A rescue system gets none, as it could only change or lock it."""
    return entry.tpm and not entry.HasField("rescue_image")


def shutdown_s(entry: messages.InstanceSpec) -> int:
    """Return how long a guest may take to shut down before its power is cut."""
    return min(entry.shutdown_timeout_ms // 1000 or SHUTDOWN_S, SHUTDOWN_S_MAX)


def no_such_disk(volume_id: str) -> InstanceFailed:
    """Return the failure of a copy whose disk was never made. An empty `volume_id` is the root disk."""
    what = f"the volume {volume_id[:64]}" if volume_id else "the instance's disk"
    return InstanceFailed("not-made", f"the host has not made {what}: start the instance once, and try again")


def tpm_not_encrypted_error() -> InstanceFailed:
    """Return the failure of a copy that would expose a TPM's keys to readers of the backup storage."""
    fix = "use backup storage with a recovery key"
    return InstanceFailed("not-encrypted", f"the instance has a TPM, and this copy would not be encrypted: {fix}")


def copies_only_stopped() -> InstanceFailed:
    """Return the failure of a runtime that cannot copy the disk of a running guest."""
    return InstanceFailed(
        "not-stopped", "the host's runtime cannot copy the disk of a running guest: stop the instance"
    )


def is_obeyed(entry: messages.InstanceSpec) -> bool:
    """Return whether the host acts on a spec: it must ask for a VM, and have the time of its last change."""
    asks_for_vm = bool(entry.runtime)  # other specs only name an IP address for the metadata service
    has_timestamp = entry.changed_at_ms > 0  # the host needs it to tell which of two specs is the later one
    return asks_for_vm and has_timestamp
