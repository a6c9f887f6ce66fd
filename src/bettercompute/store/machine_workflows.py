"""Store the workflows that inspect, deploy and wipe physical machines, in the `data` column of `workflows`.

A *site agent* is the node that boots a site's machines over the network. A *lease* tells it to boot one machine into
the *ramdisk*, a temporary system that joins as a node and does the work. A *check* is a hardware test. A *credential*
is the join token of a deployed system. A *superseded* workflow may not be retried.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields
from typing import Any, Final, TypeVar

from bettercompute.delivery.desired_state import NodeGenerations, overtaken_by
from bettercompute.metal.boot_options import BootOptions
from bettercompute.metal.checks import Check
from bettercompute.metal.leases import LEASED_STEPS, Lease
from bettercompute.metal.step_types import Progress, Step
from bettercompute.protocol import messages
from bettercompute.store import json_columns
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.rollouts import StoredRollout

__all__ = [
    "REMOVED",
    "RESTORED",
    "Change",
    "Failure",
    "LatestWorkflow",
    "MachineWorkflow",
    "RunningMachine",
    "SiteAgent",
    "Target",
    "agents",
    "failures",
    "get",
    "is_credential",
    "last_in_ramdisk",
    "latest",
    "leases",
    "new_data",
    "progress_data",
    "progress_in",
    "revoke_credentials",
    "running",
    "supersede",
    "supersede_after_restore",
    "update",
    "was_restored",
]

REMOVED: Final = "the machine was removed, or has another MAC address by now"
RESTORED: Final = (
    "the database was restored from a backup, and the machine may be in use by now: look at it, and begin again"
)

_Record = TypeVar("_Record", "Target", Progress, BootOptions)


@dataclass(frozen=True, slots=True, kw_only=True)
class Target:
    """The machine and its disks, as they were when the rollout began."""

    mac_address: str
    ramdisk_id: str
    node_id: str
    """The id of the machine's current or future node. A node that joined by hand may not have the machine's name."""
    has_node: bool = False
    """`node_id` already existed as this machine's node when the rollout began."""
    disks: Sequence[Mapping[str, Any]] = ()
    """The fields of each `DiskTarget`."""
    all_disks: bool = False
    held: Mapping[str, str] = field(default_factory=dict)
    """The ids of the commands that wait for approvers' signatures, by kind, or by name for switch port requests."""
    bmc: bool = False
    """The machine has a BMC that the workflow can use."""
    rented: bool = False
    wipe_level: str = ""
    """The wipe level for this machine. It equals the rollout's level, unless the machine needs another."""
    completes: bool = False
    """This wipe erases only the disks that earlier wipes have left. The machine must have been off since those."""
    boot_options: Mapping[str, Any] = field(default_factory=dict)
    """The fields of its `BootOptions`."""
    port_requests: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    """The fields of each `PortRequest`, by its name."""
    whole_drives: Mapping[str, int] = field(default_factory=dict)
    """The NVMe drives that are erased whole: by serial, the minimum capacity that each must have afterwards."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MachineWorkflow:
    """The work on one machine."""

    workflow_id: str
    name: str
    agent_id: str
    target: Target
    network_config: str = ""
    """Left out of `running`, because it may be large."""
    superseded_by: str = ""
    """A message that says why it may not be retried. Empty: it is not superseded."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RunningMachine:
    """A running workflow, with its command and with the machine's nodes."""

    workflow: MachineWorkflow
    progress: Progress
    message: str
    command_id: str | None
    command_kind: str | None
    command_state: int | None
    command_reason: str | None
    command_message: str | None
    command_sent: bool
    """The command has been dispatched to its node."""
    attestation: str | None
    """The state of the signature on the command's result, such as `verified` or `forged`."""
    command_result: bytes | None
    """Set only for a site agent's command, or for a check."""
    removed: bool
    """No machine has its name and MAC address any more."""
    rented: bool = False
    """The machine has a tenant now."""
    system_id: str | None
    """The system that runs on the machine: its ramdisk or its installed node, whichever has connected last.

    Both may seem connected, because the older session may not have timed out yet.
    """
    system_connected: bool | None
    system_is_new: bool | None
    """That system got its identity after the workflow began, which requires the machine's agent to vouch for it."""
    system_predates_command: bool | None
    """That system's session began before the workflow's command finished. None: no such system or finished command."""
    boot_id: str | None
    capabilities: Sequence[str] | None
    old_node_connected: bool
    """The node that the machine had before this workflow, or its tenant's node, is connected."""
    joined: bool
    """The deployed system has joined with this workflow's credential, and is connected."""
    command_progress: bytes | None = None
    console_id: str | None = None
    """The `bmc.console` of a check, which runs beside the workflow's command."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SiteAgent:
    """A site agent with its last report."""

    connected: bool
    report: messages.StatusReport
    restored: bool
    """The agent has boot leases that the database has lost in a restore."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Change:
    """The changes that a step stores for a workflow that continues."""

    workflow_id: str
    data: Mapping[str, Any]
    """These keys are replaced."""
    command_id: str | None
    message: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class LatestWorkflow:
    """A machine's current or most recent workflow."""

    workflow_id: str
    rollout_id: str
    type: str
    state: str
    step: str
    """The step in which it is or has ended. Empty: it has not started."""
    step_started_at_ms: int | None
    boots: int
    """How often the site agent has served the ramdisk to the machine."""
    boot_step: str
    """What the machine fetched last from the site agent."""
    reason: str
    message: str
    disks: Sequence[str]
    """Their serials, or the WWNs of those without one."""
    differences: Sequence[str]
    """How the hardware differs from the last inspection."""
    wipes: bool = False
    """The workflow has a wipe level, so it erases disks."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Failure:
    """Why the work on a machine has failed."""

    name: str
    reason: str
    message: str


def new_data(
    target: Target, *, network_config: str, ramdisk_sha256: bytes, image_sha256: bytes, stay: bool
) -> dict[str, Any]:
    """Return `data` for a new workflow. `stay`: the machine stays in the ramdisk, for operators to run programs."""
    lease = {"ramdisk_sha256": ramdisk_sha256.hex(), "image_sha256": image_sha256.hex(), "stay": stay}
    lease |= target.boot_options
    return {"target": asdict(target), "network_config": network_config, "lease": lease}


def progress_data(progress: Progress, *, deadline_ms: int) -> dict[str, Any]:
    """Return the keys of `data` that a step changes."""
    return {"progress": asdict(progress), "deadline_ms": deadline_ms}


def progress_in(stored: Mapping[str, Any] | None) -> Progress | None:
    """Return the progress that a workflow has stored. None: it has not started."""
    if not stored:
        return None
    # Each check is stored as a JSON array. The slice drops the fields that a newer release has appended to it.
    checks = tuple(Check(*check[: len(Check._fields)]) for check in stored.get("checks", ()))
    decoded = {"step": Step(stored["step"]), "differences": tuple(stored["differences"]), "checks": checks}
    return _from_known_fields(Progress, {**stored, **decoded})


async def get(queries: Queries, *, workflow_ids: Sequence[str]) -> dict[str, MachineWorkflow]:
    """Return these workflows by id."""
    rows = await queries.fetch("machine_workflows.orders", workflow_ids=list(workflow_ids))
    return {row["workflow_id"]: _workflow(dict(row), json_columns.decode(row["data"])) for row in rows}


async def running(transaction: Transaction, *, rollout_id: str) -> list[RunningMachine]:
    """Return the running workflows of a locked rollout, by machine."""
    found = []
    for row in await transaction.fetch("machine_workflows.running", rollout_id=rollout_id):
        data = json_columns.decode(row["data"])
        values = dict(row) | {"workflow": _workflow(dict(row), data), "progress": progress_in(data["progress"])}
        found.append(RunningMachine(**{name: values[name] for name in RunningMachine.__dataclass_fields__}))
    return found


async def failures(queries: Queries, *, rollout_id: str, except_names: Sequence[str] = ()) -> list[Failure]:
    """Return the failed workflows of a rollout, by machine."""
    rows = await queries.fetch("machine_workflows.failures", rollout_id=rollout_id, except_names=list(except_names))
    return [Failure(**dict(row)) for row in rows]


async def agents(queries: Queries, *, agent_ids: Sequence[str]) -> dict[str, SiteAgent]:
    """Return those of these site agents that exist."""
    found = {}
    for row in await queries.fetch("machine_workflows.agents", agent_ids=list(agent_ids)):
        report = messages.StatusReport.FromString(row["report"] or b"")
        generations = NodeGenerations(
            generation=row["spec_generation"],
            observed_generation=row["observed_generation"],
            applied_generation=row["applied_generation"],
        )
        found[row["node_id"]] = SiteAgent(connected=row["connected"], report=report, restored=was_restored(generations))
    return found


def was_restored(agent: NodeGenerations) -> bool:
    """Return whether a site agent has had specs that the database has lost."""
    is_known = agent.generation > 0  # a forgotten agent begins at 0 again, which is no sign of a restore
    return is_known and overtaken_by(agent) is not None  # it reports a higher generation than the database has


async def update(transaction: Transaction, rollout: StoredRollout, changes: Sequence[Change]) -> None:
    """Store the steps that workflows of a locked rollout have taken."""
    if changes:
        await transaction.execute(
            "machine_workflows.update",
            workflow_ids=[change.workflow_id for change in changes],
            datas=[json_columns.encode(change.data) for change in changes],
            command_ids=[change.command_id for change in changes],
            messages=[change.message for change in changes],
            revision=rollout.revision + 1,
        )


async def leases(transaction: Transaction, *, agent_id: str) -> list[Lease]:
    """Return the leases that an agent must have. The caller has locked the agent's spec."""
    found = []
    for row in await transaction.fetch("machine_workflows.leases", agent_id=agent_id, steps=list(LEASED_STEPS)):
        stored = json_columns.decode(row["lease"])
        found.append(
            Lease(
                workflow_id=row["workflow_id"],
                mac_address=row["mac_address"],
                not_after_ms=row["not_after_ms"],
                ramdisk_sha256=bytes.fromhex(stored["ramdisk_sha256"]),
                image_sha256=bytes.fromhex(stored["image_sha256"]),
                stay=stored["stay"],
                options=_from_known_fields(BootOptions, stored),
            )
        )
    return found


async def supersede(transaction: Transaction, *, names: Sequence[str], types: Sequence[str], message: str) -> None:
    """Keep older workflows of these types from being retried on these machines."""
    await transaction.execute(
        "machine_workflows.supersede", names=list(names), types=list(types), superseded_by=message
    )


async def supersede_after_restore(transaction: Transaction, *, agent_id: str) -> None:
    """Supersede an agent's unfinished workflows after a database restore, because they may have finished since."""
    await transaction.execute("machine_workflows.supersede_agent", agent_id=agent_id, superseded_by=RESTORED)


async def latest(queries: Queries, *, names: Sequence[str]) -> dict[str, LatestWorkflow]:
    """Return the latest workflow of each of these machines that has one."""
    found = {}
    for row in await queries.fetch("machine_workflows.latest", names=list(names)):
        data = json_columns.decode(row["data"])
        progress = None if row["state"] == "waiting" else progress_in(data.get("progress"))
        found[row["subject"]] = LatestWorkflow(
            **{name: row[name] for name in ("workflow_id", "rollout_id", "type", "state", "reason", "message")},
            step=progress.step if progress else "",
            step_started_at_ms=progress.since_ms if progress else None,
            boots=progress.boots if progress else 0,
            boot_step=progress.boot_step if progress else "",
            disks=[disk["serial"] or disk["wwn"] for disk in data["target"]["disks"]],
            differences=progress.differences if progress else (),
            wipes=bool(data["target"].get("wipe_level")),
        )
    return found


async def last_in_ramdisk(queries: Queries, *, name: str) -> str:
    """Return the type of the last workflow that reached a machine's disks. Empty: the state of the disks is unknown."""
    row = await queries.fetch_one("machine_workflows.last_in_ramdisk", name=name)
    # `conclusive`: it succeeded, and did not leave the machine in the ramdisk, where a person may change the disks.
    return str(row["type"]) if row is not None and row["conclusive"] else ""


async def is_credential(queries: Queries, secret_sha256: bytes) -> bool:
    """Return whether a join token has this digest."""
    return await queries.fetch_one("machine_workflows.is_credential", secret_sha256=secret_sha256) is not None


async def revoke_credentials(transaction: Transaction, *, name: str, revoked_by: str) -> None:
    """Revoke the unused credentials of a machine's earlier deployments."""
    await transaction.execute("machine_workflows.revoke_credentials", name=name, revoked_by=revoked_by)


def _workflow(row: Mapping[str, Any], data: Mapping[str, Any]) -> MachineWorkflow:
    return MachineWorkflow(
        workflow_id=row["workflow_id"],
        name=row["subject"],
        agent_id=row["agent_id"],
        target=_from_known_fields(Target, data["target"]),
        network_config=data.get("network_config", ""),
        superseded_by=row["superseded_by"],
    )


def _from_known_fields(record: type[_Record], stored: Mapping[str, Any]) -> _Record:
    """Return a record without the fields that a newer release has added."""
    known_names = [record_field.name for record_field in fields(record)]
    return record(**{name: stored[name] for name in known_names if name in stored})
