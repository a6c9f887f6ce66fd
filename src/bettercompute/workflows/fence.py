"""Fence an offline host from its storage pools, so that its VMs can restart elsewhere, and lift that fence again.

Three rules hold at every step. A disk goes to another host only while an agent's signed fence stands. A fence is lifted
only after the host has confirmed, by the fence's number, that its guests are gone. A request without an answer may
have been carried out, so only the agent's answer ends a fence that was asked for. See docs/storage/failover.md.

A fence makes Ceph refuse the host's IP address. Each fence has a number; once a storage agent has closed a number, it
never fences with it. A look (`Request.LOOK`) asks the agent to check whether the host still has disks open (`WATCHED`);
repeated looks fence a host that seems dead. A forced fence comes from an admin who has declared the host lost. A fence
is cleared once the host has confirmed that its pooled VMs are off.

A storage agent is the daemon that carries out requests in Ceph. Approvers are people who must sign a forced fence, if
the installation requires that.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final, TypeAlias

from bettercompute.delivery.interruptions import RESTORED, Wait
from bettercompute.workflows.data import WorkflowData

__all__: list[str] = []

OFFLINE_MS = 10_000
"""How long a host is offline before it is checked. A daemon that restarts or changes its gateway is back sooner,
and causes no command. A host whose heartbeats have stopped has been silent for longer, so it is checked at once."""
CHECK_INTERVAL_MS = 5_000
FORCE_RETRY_MS = 5_000
EVICTION_MS = 65_000
"""How long guests may still answer for their IP addresses after a forced fence. After this time, their host has
learned of the fence from the gateway or from Ceph, or has lost both for long enough to disconnect its guests."""
LIFT_AFTER_MS = 120_000
"""The kernel keeps sending the last write of a killed QEMU for about 100 s, and Ceph must still refuse it."""
REBOOT_MS: Final = 15 * 60_000
"""How long a host that was asked to reboot may be offline before it is fenced automatically."""
# Look more often until then: a dead host is usually fenced by that time, and each pause adds to its guests' outage.
_FAST_UNTIL_MS: Final = 45_000
# Look less often after this: a host whose daemon is down may run its guests for weeks, and each look is a command.
_SLOW_AFTER_MS: Final = 300_000
_SLOW_LOOK_EVERY_MS: Final = 30_000

NO_OPEN_DISK_MESSAGE: Final = "it was offline, and had no disk open"
WAIT_FOR_FORCED_FENCE: Final = Wait(
    "forced", "the forced fence is asked for; with approvers, see `better-compute approvals list`"
)
_WAIT_FOR_POOL_SCAN: Final = Wait(RESTORED, "the database was restored: run `better-compute pools scan` for each pool")
_WAIT_FOR_MIGRATION: Final = Wait("migrating", "a migration or a failover from or to the host has to end first")
_WAIT_FOR_HOST_TO_CLEAR: Final = Wait("not-cleared", "the host has not confirmed yet that its pooled VMs are off")
_WAIT_FOR_LAST_WRITES: Final = Wait(
    "cleared", "the host has confirmed that its pooled VMs are off; the fence is lifted 2 min later"
)


class Stage(StrEnum):
    """How far the fence of a host has got in one pool."""

    LOOKING = "looking"
    """A request was sent, so the agent may already have set the fence."""
    FENCED = "fenced"
    LIFTING = "lifting"
    """A request was sent, so the agent may already have lifted the fence."""
    LIFTED = "lifted"


class RestartBlocker(StrEnum):
    """Why a VM that should run is not restarted. docs/reference/failures.md explains each."""

    WATCHED = "watched"
    OWN_OUTAGE = "own-outage"
    REBOOTING = "rebooting"
    MANY_OFFLINE = "many-offline"
    FENCE_LIMIT = "fence-limit"
    APPROVAL = "approval"
    DISPATCH_PAUSED = "dispatch-paused"
    RESTORED = "restored"
    NO_AGENT = "no-agent"
    AGENT_FAILS = "agent-fails"
    NO_FAILOVER = "no-failover"
    NO_CAPACITY = "no-capacity"
    MIGRATING = "migrating"
    HELD_ELSEWHERE = "held-elsewhere"
    START_FAILS = "start-fails"
    POOL_UNREACHABLE = "pool-unreachable"


class Request(StrEnum):
    """A request to a storage agent."""

    LOOK = "look"
    FORCE = "force"
    WITHDRAW = "withdraw"
    """The agent must close this fence number for good, or report that it has already fenced with it."""
    LIFT = "lift"


class Answer(StrEnum):
    """A storage agent's signed answer."""

    WATCHED = "watched"
    WAITING = "waiting"
    """The host has no disk open, but not yet for long enough to be fenced."""
    FENCED = "fenced"
    LIFTED = "lifted"
    UNKNOWN = "unknown"
    """The command has failed, timed out, or has no valid signature."""


@dataclass(frozen=True, kw_only=True)
class FenceData(WorkflowData):
    """What the workflow remembers. Its stages are rows of their own, because specs and keys depend on them."""

    why: str = ""
    forced_by: str = ""
    """The admin who has declared the host lost."""
    forced_pool: str = ""
    forced_command_id: str = ""
    """A forced fence that is under way. Approvers may take hours, so the looks go on beside it."""
    force_failed_at_ms: int = 0
    evicts: bool = False
    """The host was connected when it was declared lost, so it is fenced even while it is connected."""
    next_forced_by: str = ""
    """The admin who declared the host lost while this fence was being lifted. That begins the next fence."""
    next_why: str = ""
    """The reason for that declaration."""
    failed_agents: Mapping[str, str] = field(default_factory=dict)
    """The last agent that has failed, by pool. Requests go to the pool's next agent."""
    pool: str = ""
    """This and the next four fields describe the last request to an agent."""
    request: str = ""
    command_id: str = ""
    asked_at_ms: int = 0
    answer: str = ""
    withdrawn_pools: Sequence[str] = ()
    """The pools in which the agent has closed the number without having fenced."""
    fenced_pools: Sequence[str] = ()
    fenced_at_ms: int | None = None
    cleared_at_ms: int | None = None
    restarted: Mapping[str, str] = field(default_factory=dict)
    """The new host of each VM that has left, by instance id."""
    waiting: Mapping[str, str] = field(default_factory=dict)
    """Why a VM has not left, by instance id."""
    brakes: Mapping[str, str] = field(default_factory=dict)
    """The reasons of `waiting`, as `RestartBlocker` values."""
    reserved_hosts: Sequence[str] = ()
    """The hosts whose free capacity is kept for the running VMs that wait."""


@dataclass(frozen=True, slots=True)
class LastAgentRequest:
    """The last request to a storage agent.

    At most one is under way per host. A forced fence counts as the last request only once it has ended.
    """

    pool: str
    request: Request
    answer: Answer | None = None
    """None: it is under way."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Facts:
    """All inputs that decide the next step."""

    stages: Sequence[tuple[str, Stage]]
    """The name and the stage of each pool in which the fence is not lifted."""
    asked: LastAgentRequest | None = None
    asked_ms_ago: int = 0
    age_ms: int = 0
    """The time since the workflow started."""
    is_wanted: bool = True
    """The host is offline, and a pool has failover or an admin has declared the host lost."""
    is_automatic: bool = True
    """A pool has failover or is fenced already, so looks may fence the host."""
    is_forced: bool = False
    """An admin has declared the host lost."""
    is_forcing: bool = False
    """The forced fence is under way, or has just failed."""
    has_withdrawn: bool = False
    """The fence's number was closed in some pool without fencing, because the host had returned."""
    doubt: Wait | None = None
    """Why the host may well be alive. See `find_reason_to_delay_fence`."""
    is_restored: bool = False
    """The database was restored, and a pool has not been scanned since."""
    is_migrating: bool = False
    """A migration or a failover from or to the host is under way."""
    cleared_ms_ago: int | None = None
    """The time since the host confirmed the number of each fence. None: it has not."""


@dataclass(frozen=True, slots=True)
class SendAgentRequest:
    """Send a request in place of any that is under way, except that a look and a forced fence run side by side.

    `Request.LIFT` also makes all stages `LIFTING`.
    """

    pool: str
    request: Request


@dataclass(frozen=True, slots=True)
class SetFenced:
    """Record the fence, disable the host, and release its disks in that pool."""

    pool: str


@dataclass(frozen=True, slots=True)
class SetLifted:
    """Record that this number fences no more. VMs that are still on the host get new keys."""

    pool: str


@dataclass(frozen=True, slots=True)
class Reopen:
    """Take a new number in each pool in which the last was withdrawn, because the host is offline again."""


@dataclass(frozen=True, slots=True)
class Finish:
    """Nothing is fenced, and no request under way can change that."""


Step: TypeAlias = SendAgentRequest | SetFenced | SetLifted | Reopen | Finish | Wait | None
"""None: wait for the agent, or for the next look."""


def next_step(facts: Facts) -> Step:
    """Return the next step."""
    if facts.is_restored:
        return _WAIT_FOR_POOL_SCAN
    last_request, stages = facts.asked, dict(facts.stages)
    # First record the agent's last answer.
    if last_request is not None and (stage := stages.get(last_request.pool)) is not None:
        if last_request.answer is Answer.FENCED and stage is Stage.LOOKING:
            return SetFenced(last_request.pool)
        if last_request.answer is Answer.LIFTED:
            was_fenced = stage is not Stage.LOOKING  # otherwise this answers a withdrawal
            return _WAIT_FOR_MIGRATION if facts.is_migrating and was_fenced else SetLifted(last_request.pool)
    # The host came back, so the fence was withdrawn, and now it is offline again. A closed number cannot fence.
    if facts.has_withdrawn and facts.is_wanted and facts.cleared_ms_ago is None:
        return Reopen()
    if not stages:
        return Finish()
    # Ceph refuses an IP address in all pools of its cluster, so no pool's fence is lifted while another may be set.
    looking = [pool for pool, stage in facts.stages if stage is Stage.LOOKING]
    step = _step_towards_fencing(facts, looking) if looking else _step_towards_lifting(facts)
    if isinstance(step, SendAgentRequest) and not _is_due(facts, step):
        return None
    return step


def may_restart(stage: Stage | None, *, is_restored: bool, is_migrating: bool, is_held_elsewhere: bool) -> bool:
    """Return whether a VM may restart elsewhere without its host's confirmation.

    `stage` is the stage of the fence in the VM's pool.
    """
    return stage is Stage.FENCED and not (is_restored or is_migrating or is_held_elsewhere)


def needs_time_to_isolate_guests(data: FenceData, *, now_ms: int, offline_since_ms: int | None, isolates: bool) -> bool:
    """Return whether a fenced host needs more time to take its guests off the network.

    That applies only to a forced fence. Before an automatic one, the looks have already taken that long.

    `isolates`: the host reports that it takes its guests off the network by itself once it has lost both Ceph and
    its gateway.
    """
    may_be_forced = data.forced_by or data.force_failed_at_ms  # a request that failed may still have set the fence
    if not may_be_forced or data.cleared_at_ms is not None:
        return False
    # A host of 0.4.0 may take a minute to notice that it is offline, and counts only from then.
    noticed_at_ms = 0 if isolates or offline_since_ms is None else offline_since_ms + EVICTION_MS
    eviction_began_at_ms = max(data.fenced_at_ms or now_ms, noticed_at_ms)
    return now_ms - eviction_began_at_ms < EVICTION_MS


def restart_blocker_of(reason: str) -> RestartBlocker | None:
    """Return the `RestartBlocker` for the reason why a fence waits. None: the fence is making progress."""
    if reason in (
        "",
        Answer.WAITING,
        Answer.FENCED,
        Answer.LIFTED,
        _WAIT_FOR_HOST_TO_CLEAR.reason,
        _WAIT_FOR_LAST_WRITES.reason,
    ):
        return None
    if reason == WAIT_FOR_FORCED_FENCE.reason:
        return RestartBlocker.APPROVAL
    return RestartBlocker(reason) if reason in set(RestartBlocker) else RestartBlocker.AGENT_FAILS


def find_reason_to_delay_fence(
    *, is_in_grace: bool, rebooting_ms: int | None, pools: Sequence[tuple[str, int, int]]
) -> Wait | None:
    """Return why an offline host is not fenced yet.

    `is_in_grace`: the control plane has just come back from an outage. `rebooting_ms` is the time since the host was
    asked to reboot. `pools` has each pool's name, its number of offline hosts and its number of hosts.
    """
    if is_in_grace:
        return Wait(RestartBlocker.OWN_OUTAGE, "the control plane was down, so hosts get 5 minutes to connect again")
    if rebooting_ms is not None and rebooting_ms < REBOOT_MS:
        return Wait(RestartBlocker.REBOOTING, "the host was asked to reboot, and gets 15 minutes for that")
    for name, offline, hosts in pools:
        if offline > 1 and offline * 3 > hosts:  # several, and more than a third
            problem = f"{offline} of the {hosts} hosts of pool {name} are offline, which suggests a network failure"
            return Wait(
                RestartBlocker.MANY_OFFLINE, f"{problem}: `better-compute capacity lost` fences a host that is dead"
            )
    return None


def _step_towards_fencing(facts: Facts, looking: Sequence[str]) -> SendAgentRequest | Wait:
    """Return the step while the pools `looking` are not fenced yet: withdraw, force, wait, or look again."""
    # Finish a withdrawal even if the fence is wanted again, or approvers would sign a number that is about to close.
    is_withdrawing = facts.asked == LastAgentRequest(looking[0], Request.WITHDRAW, answer=None)  # no answer yet
    if not facts.is_wanted or is_withdrawing:
        return SendAgentRequest(looking[0], Request.WITHDRAW)
    if facts.is_forced and not facts.is_forcing:
        return SendAgentRequest(looking[0], Request.FORCE)
    may_look = facts.is_automatic and facts.doubt is None
    if facts.is_forcing and not may_look:
        return WAIT_FOR_FORCED_FENCE
    if facts.doubt is not None:
        return facts.doubt
    last_request = facts.asked
    if last_request is None or last_request.pool not in looking:
        return SendAgentRequest(looking[0], Request.LOOK)
    # Go on to the next pool only after a `WAITING` answer. If a guest is alive in this pool, a second look in
    # another pool could fence the host and cut that guest off too.
    if last_request.answer is not Answer.WAITING:
        return SendAgentRequest(last_request.pool, Request.LOOK)
    next_index = (looking.index(last_request.pool) + 1) % len(looking)
    return SendAgentRequest(looking[next_index], Request.LOOK)


def _step_towards_lifting(facts: Facts) -> SendAgentRequest | Wait:
    """Lift the first pool's fence once the host has confirmed that its VMs are off, and their last writes are over."""
    pool, stage = facts.stages[0]
    if stage is Stage.FENCED:  # otherwise it is `LIFTING`: these checks have passed, and the request is only repeated
        if facts.cleared_ms_ago is None:
            return _WAIT_FOR_HOST_TO_CLEAR
        if facts.cleared_ms_ago < LIFT_AFTER_MS:
            return _WAIT_FOR_LAST_WRITES
        if facts.is_migrating:
            return _WAIT_FOR_MIGRATION
    return SendAgentRequest(pool, Request.LIFT)


def _is_due(facts: Facts, step: SendAgentRequest) -> bool:
    """Return whether to send a request now. A new kind of request is sent at once, and a repeated one after a pause."""
    last_request = facts.asked
    if last_request is None or last_request.request is not step.request:
        return True
    if last_request.answer in (Answer.FENCED, Answer.LIFTED) and last_request.pool != step.pool:
        return True  # one pool is done, so go on with the next
    if facts.age_ms < _FAST_UNTIL_MS and last_request.answer in (Answer.WATCHED, Answer.WAITING):
        return facts.asked_ms_ago >= CHECK_INTERVAL_MS // 5
    if last_request.answer is None:  # it is still under way
        return False
    is_slow = facts.age_ms > _SLOW_AFTER_MS and last_request.answer is not Answer.WAITING
    pause_ms = _SLOW_LOOK_EVERY_MS if is_slow else CHECK_INTERVAL_MS
    return facts.asked_ms_ago >= pause_ms
