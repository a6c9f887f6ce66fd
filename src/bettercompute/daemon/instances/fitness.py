"""Track a host's missing requirements, and report them as node conditions.

A verdict is the result of one check. Its `closes` names what the host cannot take while the problem lasts, and is empty
for a mere warning. An examination only inspects the host. A trial, which `capacity check` requests, also boots a test
guest. A verdict without a `reason` has passed, and the `lack` of any other is the missing requirement.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Sequence
from typing import Final, Protocol, runtime_checkable

import structlog

from bettercompute.daemon.instances.disks.disk_usage import DiskUsage
from bettercompute.daemon.instances.examination import Verdict, judge_space
from bettercompute.daemon.instances.runtime import InstanceFailed, RuntimeDown
from bettercompute.daemon.status.conditions import Conditions
from bettercompute.daemon.tasks import wait_for_event
from bettercompute.protocol import messages
from bettercompute.vms import lacks

__all__ = ["Examinable", "Fitness"]

_log = structlog.get_logger("bcd.instances")

_EXAMINE_S: Final = 60.0
# Check more often while an operator fixes the host, or libvirt is still starting after a boot.
_EXAMINE_UNFIT_S: Final = 10.0
_SIMULATED_CPU_MODELS: Final = ("Nehalem", "Skylake-Server")
# These values of `closes` do not make a host unfit: most hosts never get a guest that needs Secure Boot or a TPM, and
# migrations are closed only for an intended shutdown.
_CLOSES_OF_FIT_HOST: Final = ("", lacks.SECURE_BOOT, lacks.TPM, lacks.MIGRATIONS)
_NOT_EXAMINED: Final = Verdict(
    name="host", reason=lacks.NOT_EXAMINED, message="bcd is still looking at the host", closes=lacks.INSTANCES
)


@runtime_checkable
class Examinable(Protocol):
    """A host that can check its requirements. For any other host, only the disk space is checked."""

    @property
    def is_real(self) -> bool:
        """False: it only simulates guests, and its other methods are not called."""
        ...

    async def examine(self) -> list[Verdict]:
        """Check the host's requirements without changing it."""
        ...

    async def try_out(self, examined: Sequence[Verdict], *, sold_page_bytes: Collection[int]) -> list[Verdict]:
        """Boot a test guest and test its network. `sold_page_bytes` are the huge page sizes that instances use."""
        ...

    async def clear_trial(self) -> None:
        """Remove what an interrupted `try_out` has left. Raises `InstanceFailed` or `RuntimeDown`."""
        ...


class Fitness:
    """Examines in a task of its own, so that a libvirt which hangs delays neither reports nor guests."""

    def __init__(
        self,
        conditions: Conditions,
        *,
        may_host: Callable[[], bool],
        is_enabled: Callable[[], bool],
        changed: Callable[[], None],
    ) -> None:
        """Conditions are set only for an enabled host, because many nodes have virsh and are not meant to run guests.

        `may_host` says that nothing forbids this node to host instances, and `is_enabled` that it is meant to.
        """
        self._conditions = conditions
        self._may_host = may_host
        self._is_enabled = is_enabled
        self._changed = changed
        self._host: Examinable | None = None  # None: the host is simulated, or is not `Examinable`
        self._examined: Sequence[Verdict] = ()
        self._space = Verdict(name="space")
        self._memory: Sequence[Verdict] = ()
        self._host_status = (False, False)  # the last results of `may_host` and `is_enabled`
        self._examination_requested = asyncio.Event()
        self._trial_lock = asyncio.Lock()

    @property
    def lacks(self) -> list[messages.HostLack]:
        """The requirements that the host is missing now."""
        return [verdict.lack for verdict in (*self._examined, self._space, *self._memory) if verdict.reason]

    @property
    def cpu_models(self) -> Sequence[str]:
        """The CPU models that the host can give to guests."""
        found = [model for verdict in self._examined for model in verdict.cpu_models]
        return _SIMULATED_CPU_MODELS if self._host is None else found

    @property
    def emulator(self) -> messages.HostEmulator | None:
        """The features of the host's QEMU. A simulated host has all of them."""
        found = (verdict.emulator for verdict in self._examined if verdict.emulator is not None)
        return messages.HostEmulator() if self._host is None else next(found, None)

    @property
    def is_full(self) -> bool:
        """Whether the disks' file system is full."""
        return self._space.reason == lacks.DISK_FULL

    def follow(self, hosting: object, *, is_same: bool = False) -> None:
        """Schedule a check of `hosting`, the object that now runs this host's instances.

        The host takes no VMs until that check, unless `is_same` says that the last verdicts apply, as after a reload.
        """
        keeps_verdicts = is_same and self._host is not None
        self._host = hosting if isinstance(hosting, Examinable) and hosting.is_real else None
        if self._host is None:
            self._record_verdicts((), Verdict(name="space"))
        elif not keeps_verdicts:
            self._record_verdicts((_NOT_EXAMINED,), Verdict(name="space"))
        self._examination_requested.set()

    def standing_changed(self) -> None:
        """Check again if the node has become a host, or has ceased to be one."""
        status = (self._may_host(), self._is_enabled())
        if self._host_status != status:
            self._host_status = status
            self._set_conditions()
            self._examination_requested.set()

    def measured(self, storage: messages.VolumeStorage, usage: DiskUsage | None = None) -> None:
        """Record a measurement of the disk space."""
        self._record_verdicts(self._examined, judge_space(storage, before=self._space.reason, usage=usage))

    def record_memory_verdicts(self, verdicts: Sequence[Verdict]) -> None:
        """Record the verdicts on memory overcommit."""
        before = self.lacks
        self._memory = verdicts
        if self.lacks != before:
            self._set_conditions()
            self._changed()

    async def run(self) -> None:
        """Check until cancelled. A node that is not enabled is checked only until it passes, so libvirt can idle."""
        while True:
            self._examination_requested.clear()
            if (host := self._host) is not None:
                await self._clear_trial(host)
                has_passed = not any(verdict.closes for verdict in self._examined)
                if self._may_host() and (self._is_enabled() or not has_passed):
                    await self._examine(host)
            is_unfit = self._is_enabled() and any(verdict.closes == lacks.INSTANCES for verdict in self._examined)
            await wait_for_event(self._examination_requested, timeout_s=_EXAMINE_UNFIT_S if is_unfit else _EXAMINE_S)

    async def check(self, *, sold_page_bytes: Collection[int]) -> list[Verdict]:
        """Examine the host now, and run a trial."""
        if (host := self._host) is None:
            why = "this host only simulates guests"
            return [self._space, *self._memory, Verdict(name="guest", reason="pretended", message=why, skipped=True)]
        async with self._trial_lock:
            examined = [*await self._examine(host), self._space]
            return [*examined, *self._memory, *await host.try_out(examined, sold_page_bytes=sold_page_bytes)]

    async def _examine(self, host: Examinable) -> list[Verdict]:
        try:
            examined = await host.examine()
        except OSError as error:
            message = f"bcd cannot look at the host ({error}): see the host's journal"
            examined = [Verdict(name="host", reason="host-error", message=message, closes=lacks.INSTANCES)]
        if host is self._host:  # `follow` may have replaced the host during the examination
            self._record_verdicts(examined, self._space)
        return examined

    async def _clear_trial(self, host: Examinable) -> None:
        async with self._trial_lock:
            try:
                await host.clear_trial()
            except (InstanceFailed, RuntimeDown, OSError) as error:
                _log.warning("the guest of an interrupted check could not be removed yet", why=str(error))

    def _record_verdicts(self, examined: Sequence[Verdict], space: Verdict) -> None:
        before = (self.lacks, self.cpu_models, self.emulator)
        self._examined, self._space = examined, space
        if (self.lacks, self.cpu_models, self.emulator) != before:
            self._set_conditions()
            self._changed()

    def _set_conditions(self) -> None:
        examined = (*self._examined, *self._memory)
        unfit = [verdict for verdict in examined if _makes_unfit(verdict)]
        unfit.sort(key=lambda verdict: verdict.closes != lacks.INSTANCES)  # first those that keep all instances out
        self._set_condition(lacks.HOST_UNFIT, unfit)
        self._set_condition(lacks.HOST_DISK_LOW, _with_reason(lacks.DISK_LOW, (self._space, *self._examined)))
        self._set_condition(lacks.HOST_DISK_FULL, [self._space] if self.is_full else [])
        self._set_condition(lacks.HOST_MEMORY_LOW, _with_reason(lacks.MEMORY_LOW, examined))
        self._set_condition(lacks.HOST_OLD_CERTIFICATES, _with_reason(lacks.OLD_CERTIFICATES, self._examined))

    def _set_condition(self, name: str, causes: Sequence[Verdict]) -> None:
        may_host, is_enabled = self._host_status
        self._conditions.set(
            name,
            holds=bool(causes) and may_host and is_enabled,
            reason=causes[0].reason if causes else "",
            message="; ".join(verdict.lack.message for verdict in causes),
        )


def _makes_unfit(verdict: Verdict) -> bool:
    return verdict.closes not in _CLOSES_OF_FIT_HOST and verdict is not _NOT_EXAMINED


def _with_reason(reason: str, verdicts: Sequence[Verdict]) -> list[Verdict]:
    return [verdict for verdict in verdicts if verdict.reason == reason]
