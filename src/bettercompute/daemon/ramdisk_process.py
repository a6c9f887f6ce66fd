"""The process of `bcd ramdisk`: it joins with what the site agent has sent, serves as a node, and leaves.

The site agent boots a machine from the network and gives it a *boot file*. That file has a join token and an
*assertion*: the agent's signed, short-lived statement that it has booted this machine. A *departure* is a recorded
request to leave the ramdisk, by a reboot, kexec or power-off.
"""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
import time
from dataclasses import replace
from pathlib import Path
from typing import Final, NoReturn

import structlog

from bettercompute.daemon import config as configuration
from bettercompute.daemon import logs
from bettercompute.daemon.agent import Agent
from bettercompute.daemon.identity.evidence import DISCOVERY
from bettercompute.daemon.identity.store import IdentityStore
from bettercompute.daemon.inventory.host import HostRoot
from bettercompute.daemon.maintenance import JoinRequest, join_with
from bettercompute.daemon.node import CurrentConfig, NodeParts
from bettercompute.daemon.ramdisk.leaving import Departure, leave, noted_departure
from bettercompute.daemon.ramdisk.machine import Machine
from bettercompute.daemon.ramdisk.settings import write_settings
from bettercompute.daemon.ramdisk.work import RamdiskWork
from bettercompute.daemon.state_folder import file_system_of, prepare_folder
from bettercompute.daemon.status.systemd import SystemdNotifier
from bettercompute.errors import BetterComputeError, Refused
from bettercompute.metal.boot_file import BOOT_FILE, BootFile
from bettercompute.pki.identity import ROLE_RAMDISK
from bettercompute.protocol import messages
from bettercompute.protocol.frames import decode_message
from bettercompute.protocol.limits import MAX_JOIN_BYTES
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.system import environment, system_world

__all__ = ["run_ramdisk"]

log = structlog.get_logger("bcd")

_IN_MEMORY: Final = frozenset({"rootfs", "tmpfs", "ramfs"})
_DEPARTURE_POLL_S: Final = 0.1
# How long the console shows why a join has failed.
_READING_TIME_S: Final = 60.0


def run_ramdisk(pretend_root: Path | None) -> None:
    """Serve until the machine leaves its ramdisk or a signal ends the process. Refuse to run on an ordinary host."""
    machine = _real_machine() if pretend_root is None else _simulated_machine(pretend_root.resolve())
    config_path = write_settings(machine.boot, root=machine.root.folder)
    config = configuration.load(config_path)
    logs.set_up(config.log)
    prepare_folder(config.state_dir)
    parts = NodeParts(
        world=system_world(),
        config=CurrentConfig(config),
        environment=environment(),
        identities=IdentityStore(config.state_dir, first_approvers=machine.boot.approvers),
        notifier=SystemdNotifier({}),
        root=lambda: machine.root,
        ramdisk=RamdiskWork(machine),
    )
    if parts.identities.load() is None:
        if not machine.pretend:
            _correct_clock(machine.boot, now_ms=parts.world.clock.now_ms())
        try:
            asyncio.run(_join(parts, machine))
        except BetterComputeError as error:
            # A retry would use the same assertion, and nobody can log in. A new boot brings a new assertion or,
            # without a lease, the system on the disk.
            log.warning("this ramdisk cannot join, so the machine restarts", why=error.message)
            time.sleep(0 if machine.pretend else _READING_TIME_S)
            leave(machine, messages.LEAVE_METHOD_FIRMWARE)
            return
    if (departure := asyncio.run(_serve(parts, config_path))) is not None:
        leave(machine, departure.method)


def _real_machine() -> Machine:
    root = HostRoot.live()
    if file_system_of(root.folder, Path("/proc/self/mountinfo")) not in _IN_MEMORY:
        raise _no_ramdisk("this system does not run from memory")
    return Machine(root=root, boot=_boot_file(root.folder), pretend=False)


def _simulated_machine(folder: Path) -> Machine:
    def no_nvml() -> NoReturn:
        raise ImportError("a simulated machine has no GPUs")

    live = HostRoot.live()
    if folder == live.folder:
        raise refuse(Reason.BAD_REQUEST, "--root / is this host: name the folder of a simulated machine")
    root = HostRoot(folder, replace(live.calls, nvml=no_nvml, ipv4_addresses=tuple))  # no GPUs and no IP addresses
    return Machine(root=root, boot=_boot_file(folder), pretend=True)


def _boot_file(root: Path) -> BootFile:
    try:
        return BootFile.decode((root / BOOT_FILE).read_bytes())
    except FileNotFoundError, NotADirectoryError:
        raise _no_ramdisk(f"{root / BOOT_FILE} does not exist") from None


def _no_ramdisk(evidence: str) -> Refused:
    return refuse(
        Reason.INVALID_CONFIG,
        f"`bcd ramdisk` overwrites disks, so it runs only where a site agent has booted it, and {evidence}: on an "
        "installed system run `bcd node`",
    )


def _correct_clock(boot: BootFile, *, now_ms: int) -> None:
    """Set the clock to the site agent's time if it is far off, as a new server's often is.

    With a wrong clock, no certificate would be valid.
    """
    signed = decode_message(messages.site.SignedDiscoveryAssertion, boot.assertion, limit=MAX_JOIN_BYTES)
    assertion = decode_message(messages.site.DiscoveryAssertion, signed.body, limit=MAX_JOIN_BYTES)
    # The assertion was made shortly before the kernel started.
    earliest_s = assertion.issued_at_ms / 1000 + time.clock_gettime(time.CLOCK_BOOTTIME)
    validity_s = (assertion.not_after_ms - assertion.issued_at_ms) / 1000
    if earliest_s - 60 <= now_ms / 1000 <= earliest_s + validity_s:
        return
    log.warning("the clock is wrong: taking the site agent's time", wrong_by_s=round(now_ms / 1000 - earliest_s))
    time.clock_settime(time.CLOCK_REALTIME, earliest_s)
    with contextlib.suppress(OSError):  # for the system that is deployed
        subprocess.run(("hwclock", "--systohc", "--utc"), check=False)


async def _join(parts: NodeParts, machine: Machine) -> None:
    request = JoinRequest(
        config=parts.config.value,
        token=machine.boot.join_string,
        role=ROLE_RAMDISK,
        node_id="",
        attestor=DISCOVERY,
        evidence=machine.boot.assertion,
        rejoin=False,
        environment=parts.environment,
        world=parts.world,
    )
    await join_with(parts.identities, request, root=machine.root)


async def _serve(parts: NodeParts, config_path: Path) -> Departure | None:
    """Run the node. Return the departure that has ended it, or None after a signal."""
    agent = Agent(parts, config_path=config_path)

    async def depart() -> Departure:
        while True:
            await asyncio.sleep(_DEPARTURE_POLL_S)
            departure = noted_departure(parts.config.value.state_dir)
            # Stay until the gateway has acknowledged the result of the command that requested the departure.
            if departure is not None and agent.node is not None and agent.node.is_settled(departure.command_id):
                agent.stop.set()
                return departure

    departing = asyncio.create_task(depart())
    try:
        await agent.run()
        return departing.result() if departing.done() else None
    finally:
        departing.cancel()
