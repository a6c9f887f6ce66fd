"""`gpu.reset`: reset GPUs with nvidia-smi, and check with NVML that they respond again.

Nothing is reset unless every named GPU exists and, without `force`, is unused and not booked. NVLink-connected GPUs
are reset in one call, because many machines refuse to reset only one of them. NVML is closed before each reset, because
the daemon itself would otherwise keep the GPU in use. A cancel takes effect between two calls.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from bettercompute.daemon.handlers import (
    GpuHost,
    Handler,
    HandlerCancelled,
    HandlerContext,
    HandlerDependencies,
    HandlerFailed,
    ProgramRunner,
    ResetScope,
)
from bettercompute.daemon.handlers._nvml import (
    LoadNvml,
    describe_processes,
    handle_of,
    load_live,
    open_nvml,
    processes_of,
    run_nvml,
)
from bettercompute.daemon.inventory.gpus import MAX_GPUS, MAX_NVLINKS
from bettercompute.daemon.inventory.host import HostRoot
from bettercompute.daemon.inventory.open_files import open_files
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import KINDS, encode_result

# Resetting takes seconds; a GPU that exceeds this timeout is hung.
RESET_TIMEOUT_MS = 120_000
MESSAGE_MAX_CHARS = 1_024
_ENVIRONMENT = {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "LANG": "C.UTF-8"}
_OUTPUT_BYTES = 16 << 10


@dataclass(frozen=True, slots=True)
class ResetGroup:
    """GPUs connected by NVLink, directly or through switches."""

    named: list[str]
    """The GPUs to reset."""
    peers: list[str]
    """The other GPUs of the group, which the command does not name."""


class GpuReset:
    """Handles `gpu.reset` with the NVML that `load` returns; tests pass a recorded one.

    `devices` returns the part of bcd that manages GPU bookings and services, or None if the node has no such part.
    """

    kind = "gpu.reset"

    def __init__(self, load: LoadNvml = load_live, devices: Callable[[], GpuHost | None] = lambda: None) -> None:
        self._load = load
        self._devices = devices

    async def run(self, context: HandlerContext) -> bytes:
        """Reset the GPUs. Return the serialized `GpuResetResult` if every one was reset and responds again."""
        payload = context.payload
        assert isinstance(payload, messages.GpuResetPayload), "the kind table names the payload"
        uuids = list(dict.fromkeys(payload.gpu_uuids))
        if not 0 < len(uuids) <= MAX_GPUS:
            raise HandlerFailed("invalid-payload", f"name from 1 to {MAX_GPUS} GPUs in gpu_uuids")
        result = messages.GpuResetResult()
        is_any_outcome_unknown = False
        groups = await run_nvml(partial(self._plan_resets, uuids, force=payload.force))
        async with self._prepare_host(uuids, force=payload.force) as persistence_mode_off:
            for group in groups:
                if context.cancelled.is_set():
                    raise HandlerCancelled
                await context.progress(f"resetting {', '.join(group.named)}", 100 * len(result.gpus) // len(uuids))
                async with persistence_mode_off(group.named):
                    was_reset, message = await self._reset(context, group)
                if was_reset and (host := self._devices()) is not None:
                    await host.note_reset(group.named)  # clears the faults that a reset fixes
                if was_reset is None:  # nvidia-smi hung, or the GPUs do not answer
                    is_any_outcome_unknown = True
                result.gpus.extend(
                    messages.GpuResetOutcome(uuid=uuid, reset=bool(was_reset), message=message) for uuid in group.named
                )
        _check_all_reset(result.gpus, is_any_outcome_unknown=is_any_outcome_unknown, requested_count=len(uuids))
        return encode_result(KINDS[self.kind], result)

    def _prepare_host(self, uuids: Sequence[str], *, force: bool) -> contextlib.AbstractAsyncContextManager[ResetScope]:
        """Pause the services that keep GPUs open. The yielded scope turns persistence mode off for one reset."""
        if (host := self._devices()) is None:
            return contextlib.nullcontext(lambda _: contextlib.nullcontext())
        return host.ready_for_reset(uuids, force=force)

    def _plan_resets(self, uuids: Sequence[str], *, force: bool) -> list[ResetGroup]:
        """Group the GPUs, one group per nvidia-smi call. Refuse GPUs that are missing or in use."""
        with open_nvml(self._load) as nvml:
            for uuid in uuids:
                pids = _listed_pids(nvml, uuid)
                if pids and not force:
                    raise HandlerFailed(
                        "gpu-in-use", f"{uuid} is used by process {describe_processes(pids)}: stop it first"
                    )
            return group_by_nvlink(_nvlink_addresses(nvml), uuids)

    async def _reset(self, context: HandlerContext, group: ResetGroup) -> tuple[bool | None, str]:
        """Return whether the GPUs were reset and answer again (None: not known), and the message of nvidia-smi."""
        succeeded, message = await run_reset(context.run_program, group.named, live=True)
        has_hung = succeeded is None  # the reset may have happened all the same
        if not succeeded and not has_hung:
            with contextlib.suppress(HandlerFailed):  # then report only nvidia-smi's message
                message = "; ".join([message, *await run_nvml(partial(self._likely_blockers, group))])
            return False, message
        try:
            await run_nvml(partial(self._require_answer, group.named))
        except HandlerFailed as error:
            return None, f"{message}; it does not answer after the reset: {error.message}"
        if has_hung:
            return None, f"{message}; it answers, so run the command again"
        return True, message

    def _require_answer(self, uuids: Sequence[str]) -> None:
        with open_nvml(self._load) as nvml:
            for uuid in uuids:
                processes_of(nvml, handle_of(nvml, uuid))

    def _likely_blockers(self, group: ResetGroup) -> list[str]:
        """Return the likely causes of a failed reset: the driver resets no GPU that a process has open."""
        causes = []
        with open_nvml(self._load) as nvml:
            for uuid in group.named:
                pids = _listed_pids(nvml, uuid) | pids_with_device_open(nvml, handle_of(nvml, uuid))
                if pids:
                    causes.append(f"{uuid} is used by process {describe_processes(pids)}: stop it first")
        if group.peers:
            causes.append(
                f"NVLink connects it to {', '.join(group.peers)}: include them if they must be reset together"
            )
        return causes


HANDLER: Handler = GpuReset()


def create_handler(dependencies: HandlerDependencies) -> Handler:
    """Return the handler that knows of the node's bookings and monitors."""
    return GpuReset(devices=dependencies.devices)


def _check_all_reset(
    gpus: Sequence[messages.GpuResetOutcome], *, is_any_outcome_unknown: bool, requested_count: int
) -> None:
    """Fail unless every GPU was reset. The GPUs of a group share a message, so each message is shown once."""
    failure_messages = [gpu.message for gpu in gpus if not gpu.reset]
    if not failure_messages:
        return
    uuids_by_message = {message: [gpu.uuid for gpu in gpus if gpu.message == message] for message in failure_messages}
    count = sum(map(len, uuids_by_message.values()))
    details = "; ".join(f"{', '.join(uuids)}: {message}" for message, uuids in uuids_by_message.items())
    what = "may not have been reset" if is_any_outcome_unknown else "were not reset"
    raise HandlerFailed("reset-failed", f"{count} of {requested_count} {what}: {details}")


async def run_reset(
    run_program: ProgramRunner, gpus: Sequence[str], *, path: str = "", live: bool = False
) -> tuple[bool | None, str]:
    """Reset GPUs, named by UUID or PCI address. Return whether it succeeded (None: it hung), and its output.

    `path` replaces the default PATH. With `live`, the output is also streamed as the command's live output.
    """
    try:
        outcome = await run_program(
            ["nvidia-smi", "--gpu-reset", f"--id={','.join(gpus)}"],
            environment={**_ENVIRONMENT, "PATH": path or _ENVIRONMENT["PATH"]},
            timeout_ms=RESET_TIMEOUT_MS,
            limit_bytes=_OUTPUT_BYTES,
            live=live,
        )
    except OSError as error:
        raise HandlerFailed("no-nvidia-smi", f"nvidia-smi cannot be started: {error.strerror}") from None
    if outcome.timed_out:
        return None, f"nvidia-smi timed out after {RESET_TIMEOUT_MS} ms"
    output = (outcome.stdout + outcome.stderr).decode(errors="replace").replace("\0", " ").strip()
    message = output[-MESSAGE_MAX_CHARS:]
    return (False, message or f"exit code {outcome.exit_code}") if outcome.exit_code else (True, message)


def group_by_nvlink(ends: Mapping[str, frozenset[str]], named: Sequence[str]) -> list[ResetGroup]:
    """Group the named GPUs that NVLink joins, directly or through other GPUs.

    `ends` maps each GPU's UUID to its own PCI address and those of its NVLink peers.
    """
    # Two GPUs are joined if they share an address: that of one of them, or of a switch that both are linked to.
    # A named GPU that `ends` lacks gets its UUID as its only address, and so forms a group of its own.
    ungrouped = {**{uuid: frozenset({uuid}) for uuid in named}, **ends}
    groups = []
    for uuid in named:
        if uuid not in ungrouped:
            continue
        group, reached = [uuid], ungrouped.pop(uuid)
        while neighbours := [other for other, addresses in ungrouped.items() if addresses & reached]:
            for other in neighbours:
                reached |= ungrouped.pop(other)
            group += neighbours
        peers = [gpu for gpu in group if gpu not in named]
        groups.append(ResetGroup(named=[gpu for gpu in named if gpu in group], peers=peers))
    return groups


def _listed_pids(nvml: Any, uuid: str) -> set[int]:
    """Return the pids that NVML lists for a GPU.

    NVML cannot list them for a GPU that requires a reset, so that GPU counts as unused. This is safe, because the
    driver refuses to reset a GPU that is in use.
    """
    try:
        return set(processes_of(nvml, handle_of(nvml, uuid)).memory_bytes)
    except nvml.NVMLError as error:
        if error.value != nvml.NVML_ERROR_RESET_REQUIRED:
            raise
        return set()


def _nvlink_addresses(nvml: Any) -> dict[str, frozenset[str]]:
    """Map each GPU's UUID to its own PCI address and those of its NVLink peers (GPUs or switches)."""
    found = {}
    for index in range(min(nvml.nvmlDeviceGetCount(), MAX_GPUS)):
        try:
            handle = nvml.nvmlDeviceGetHandleByIndex(index)
            uuid, ends = nvml.nvmlDeviceGetUUID(handle), {nvml.nvmlDeviceGetPciInfo(handle).busId}
        except nvml.NVMLError:
            continue  # it fell off the bus
        for link in range(MAX_NVLINKS):
            try:
                if nvml.nvmlDeviceGetNvLinkState(handle, link) == nvml.NVML_FEATURE_ENABLED:
                    ends.add(nvml.nvmlDeviceGetNvLinkRemotePciInfo(handle, link).busId)
            except nvml.NVMLError:
                break  # it has no more links, or none at all
        found[uuid] = frozenset(ends)
    return found


def pids_with_device_open(nvml: Any, handle: Any, *, root: Path = Path("/")) -> set[int]:
    """Return the processes that have the GPU's device file open. Even an idle one prevents a reset."""
    try:
        device = str(root / f"dev/nvidia{nvml.nvmlDeviceGetMinorNumber(handle)}")
    except nvml.NVMLError:
        return set()
    return {pid for pid, _ in open_files(HostRoot.live(), [device])}
