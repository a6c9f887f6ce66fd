"""Checks of nodes: expiring certificates, failed re-joins, wrong clocks and unstable sessions."""

from __future__ import annotations

from collections.abc import Sequence

from bettercompute import telemetry
from bettercompute.services.attestors.x509pop import EXPIRED_MAX_MS
from bettercompute.services.doctor.finding import DoctorContext, Finding, count_of, failed, ok, warning
from bettercompute.store import doctor, rollouts
from bettercompute.store.doctor import NamedCount
from bettercompute.store.rollouts import HaltedRollout

# A node renews at two thirds of 24 h. One with less than a sixth left has tried for four hours.
EXPIRING_WITHIN_MS = 4 * 3_600_000
UNSETTLED_WITHIN_MS = 600_000
UNSETTLED_ENDS_MIN = 5

CLOCKS = ("ClockUnconfirmed", "HostClockOff")
DISKS = ("JournalFull", "JournalDiskFull")
REFUSALS = ("TrustBundleRefused", "ApproverSetRefused", "SpecRefused")


async def check_certificates(around: DoctorContext) -> Finding:
    """Whether connected nodes renew their certificates."""
    return judge_certificates(await doctor.expiring(around.database, within_ms=EXPIRING_WITHIN_MS))


def judge_certificates(expiring: Sequence[NamedCount]) -> Finding:
    """Judge the nodes in the last sixth of their certificate's life."""
    if not expiring:
        return ok("every connected node has renewed in time")
    return failed(
        f"{count_of(expiring)} connected with less than a sixth of the certificate's lifetime left",
        cure="their renewals fail: `the certificate was not renewed` in bcd's log says why; the API must be reachable "
        "from the gateways",
        nodes=expiring,
    )


async def check_rejoin(around: DoctorContext) -> Finding:
    """Whether offline nodes can still rejoin by themselves."""
    return judge_rejoin(await doctor.locked_out(around.database, comes_back_ms=EXPIRED_MAX_MS))


def judge_rejoin(locked_out: Sequence[NamedCount]) -> Finding:
    """Judge the nodes whose `bcd status` says NeedsRejoin, as far as it is known here."""
    if not locked_out:
        return ok("every offline node can rejoin by itself")
    return warning(
        f"{count_of(locked_out)} offline with all certificates expired",
        cure="re-join each with a new token (`bcd rejoin`); forget those that are gone for good (`nodes forget`)",
        nodes=locked_out,
    )


async def check_quarantined(around: DoctorContext) -> Finding:
    """Whether identities are in quarantine."""
    return judge_quarantined(await doctor.quarantined(around.database))


def judge_quarantined(quarantined: Sequence[NamedCount]) -> Finding:
    """Report the identities that two machines have claimed."""
    if not quarantined:
        return ok("no identity is in quarantine")
    return failed(
        f"{count_of(quarantined)} in quarantine: two machines claim the same identity",
        cure="find the real machine, stop the other, re-join the real one (`bcd rejoin`)",
        nodes=quarantined,
    )


async def check_clocks(around: DoctorContext) -> Finding:
    """Whether nodes could confirm the control plane's time."""
    return judge_clocks(await doctor.conditions(around.database, types=CLOCKS))


def judge_clocks(unconfirmed: Sequence[NamedCount]) -> Finding:
    """Judge the nodes whose clock is far from the control plane's."""
    if not unconfirmed:
        return ok("every node's clock agrees with the control plane's")
    return warning(
        f"{count_of(unconfirmed)} with a host clock more than an hour from the control plane's",
        cure="set the clocks of these hosts (chrony): a node accepts a false gateway time that matches its clock, "
        "which locks the node out until `bcd clock reset`; or, if theirs are right, see db.clock and gateways.clocks",
        nodes=unconfirmed,
    )


async def check_unsettled(around: DoctorContext) -> Finding:
    """Whether sessions keep ending because nodes reject what their gateway sends, above all its time."""
    return judge_unsettled(
        await doctor.unsettled(
            around.database,
            within_ms=UNSETTLED_WITHIN_MS,
            ends_min=UNSETTLED_ENDS_MIN,
            event_type=telemetry.EVENT_NODE_DISCONNECTED,
        )
    )


def judge_unsettled(unsettled: Sequence[NamedCount]) -> Finding:
    """Report the nodes whose sessions end often."""
    minutes = UNSETTLED_WITHIN_MS // 60_000
    if not unsettled:
        return ok(f"no node has lost {UNSETTLED_ENDS_MIN} sessions within {minutes} min")
    return warning(
        f"{count_of(unsettled)} lost at least {UNSETTLED_ENDS_MIN} sessions within {minutes} min",
        cure="`bcd status` on the node says why: a rejected server time (server-time-backwards: `bcd clock reset`, "
        "once db.clock is green), another machine with its identity, a network that cuts connections",
        nodes=unsettled,
    )


async def check_disks(around: DoctorContext) -> Finding:
    """Whether nodes have room for their journals."""
    return judge_disks(await doctor.conditions(around.database, types=DISKS))


def judge_disks(full: Sequence[NamedCount]) -> Finding:
    """Report the nodes that accept no new work."""
    if not full:
        return ok("every node has room for its journal")
    return failed(
        f"{count_of(full)} without room for the journal: they refuse new commands",
        cure="make room on the file system of bcd's state folder",
        nodes=full,
    )


async def check_refusals(around: DoctorContext) -> Finding:
    """Whether nodes accept what the control plane signs."""
    return judge_refusals(await doctor.conditions(around.database, types=REFUSALS))


def judge_refusals(refusing: Sequence[NamedCount]) -> Finding:
    """Report the nodes that keep an older spec, trust bundle or approver set."""
    if not refusing:
        return ok("no node refuses a spec, a trust bundle or an approver set")
    return failed(
        f"{count_of(refusing)} refused a signed spec, trust bundle or approver set",
        cure="`nodes show` has the reason: another installation's keys, a version that went back after a restore, a "
        "gateway that alters what it relays",
        nodes=refusing,
    )


async def check_rollouts(around: DoctorContext) -> Finding:
    """Whether a rollout waits for a person."""
    return judge_rollouts(await rollouts.halted(around.database))


def judge_rollouts(halted: Sequence[HaltedRollout]) -> Finding:
    """Report the newest of the halted rollouts."""
    if not halted:
        return ok("no rollout has halted")
    newest = halted[0]
    more = f", and {len(halted) - 1} more" if len(halted) > 1 else ""
    return warning(
        f"rollout {newest.rollout_id} has halted ({newest.message}){more}",
        cure=f"see `better-compute rollouts nodes {newest.rollout_id} --state failed`, then resume or cancel it",
    )
