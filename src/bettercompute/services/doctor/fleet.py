"""Checks of nodes: expiring certificates, failed re-joins, wrong clocks and unstable sessions."""

from __future__ import annotations

from collections.abc import Sequence

from bettercompute import telemetry
from bettercompute.services.attestors.x509pop import grace_ms
from bettercompute.services.doctor.finding import DoctorContext, Finding, count_of, failed, ok, warning
from bettercompute.store import doctor, rollouts
from bettercompute.store.doctor import AffectedNode
from bettercompute.store.rollouts import HaltedRollout

# A node starts to renew its 24 h certificate with 8 h left. With 4 h left, renewal has been failing for 4 h.
EXPIRING_WITHIN_MS = 4 * 3_600_000
FLAPPING_WITHIN_MS = 600_000
FLAPPING_DISCONNECTS_MIN = 5

# The types of node conditions that each check looks for.
CLOCKS = ("ClockUnconfirmed", "HostClockOff")
DISKS = ("JournalFull", "JournalDiskFull")
REFUSALS = ("TrustBundleRefused", "ApproverSetRefused", "SpecRefused")


async def check_connected(context: DoctorContext) -> Finding:
    """Whether nodes are connected at all. The other checks of nodes find nothing in a fleet that is cut off."""
    nodes = await doctor.presence(context.database)
    fix = "`bcd status` on a node says why it is not connected; forget nodes that are gone for good (`nodes forget`)"
    if nodes.offline * 2 > nodes.expected:
        return failed(
            f"most nodes are offline: {nodes.offline} of {nodes.expected}",
            cure=f"see `gateways list` and the checks of gateways; {fix}",
            nodes=nodes.unreachable,
        )
    if nodes.unreachable:
        return warning(f"{count_of(nodes.unreachable)} unreachable", cure=fix, nodes=nodes.unreachable)
    return ok(f"{nodes.expected - nodes.offline} of {nodes.expected} connected")


async def check_certificates(context: DoctorContext) -> Finding:
    """Whether connected nodes renew their certificates."""
    return evaluate_certificates(await doctor.expiring(context.database, within_ms=EXPIRING_WITHIN_MS))


def evaluate_certificates(expiring: Sequence[AffectedNode]) -> Finding:
    """Judge the nodes in the last sixth of their certificate's life."""
    if not expiring:
        return ok("every connected node has renewed in time")
    return failed(
        f"{count_of(expiring)} connected with less than a sixth of the certificate's lifetime left",
        cure="their renewals fail: `the certificate was not renewed` in bcd's log says why; the API must be reachable "
        "from the gateways",
        nodes=expiring,
    )


async def check_rejoin(context: DoctorContext) -> Finding:
    """Whether offline nodes can still rejoin by themselves."""
    rejoin_grace_ms = await grace_ms(context.database)  # how long after its expiry a certificate allows a re-join
    return evaluate_rejoin(await doctor.locked_out(context.database, comes_back_ms=rejoin_grace_ms))


def evaluate_rejoin(locked_out: Sequence[AffectedNode]) -> Finding:
    """Report the offline nodes that have no certificate left to reconnect with (NeedsRejoin in `bcd status`)."""
    if not locked_out:
        return ok("every offline node can rejoin by itself")
    return warning(
        f"{count_of(locked_out)} offline with all certificates expired",
        cure="re-join each with a new token (`bcd rejoin`); forget those that are gone for good (`nodes forget`)",
        nodes=locked_out,
    )


async def check_quarantined(context: DoctorContext) -> Finding:
    """Whether identities are in quarantine."""
    return evaluate_quarantined(await doctor.quarantined(context.database))


def evaluate_quarantined(quarantined: Sequence[AffectedNode]) -> Finding:
    """Report the identities that two machines have claimed."""
    if not quarantined:
        return ok("no identity is in quarantine")
    return failed(
        f"{count_of(quarantined)} in quarantine: two machines claim the same identity",
        cure="find the real machine, stop the other, re-join the real one (`bcd rejoin`)",
        nodes=quarantined,
    )


async def check_clocks(context: DoctorContext) -> Finding:
    """Whether nodes could confirm the control plane's time."""
    return evaluate_clocks(await doctor.conditions(context.database, types=CLOCKS))


def evaluate_clocks(unconfirmed: Sequence[AffectedNode]) -> Finding:
    """Judge the nodes whose clock is far from the control plane's."""
    if not unconfirmed:
        return ok("every node's clock agrees with the control plane's")
    return warning(
        f"{count_of(unconfirmed)} with a host clock more than an hour from the control plane's",
        cure="set the clocks of these hosts (chrony); if they are right, see db.clock and gateways.clocks. A node with "
        "a wrong clock may accept a false time from a gateway, and is then locked out until `bcd clock reset`",
        nodes=unconfirmed,
    )


async def check_unsettled(context: DoctorContext) -> Finding:
    """Whether sessions are flapping, for example because nodes reject their gateway's time."""
    return evaluate_unsettled(
        await doctor.flapping(
            context.database,
            within_ms=FLAPPING_WITHIN_MS,
            ends_min=FLAPPING_DISCONNECTS_MIN,
            event_type=telemetry.EVENT_NODE_DISCONNECTED,
        )
    )


def evaluate_unsettled(unsettled: Sequence[AffectedNode]) -> Finding:
    """Report the nodes whose sessions end often."""
    minutes = FLAPPING_WITHIN_MS // 60_000
    if not unsettled:
        return ok(f"no node has lost {FLAPPING_DISCONNECTS_MIN} sessions within {minutes} min")
    return warning(
        f"{count_of(unsettled)} lost at least {FLAPPING_DISCONNECTS_MIN} sessions within {minutes} min",
        cure="`bcd status` on the node says why: a rejected server time (server-time-backwards: `bcd clock reset`, "
        "once db.clock is green), another machine with its identity, a network that cuts connections",
        nodes=unsettled,
    )


async def check_disks(context: DoctorContext) -> Finding:
    """Whether nodes have space for their journals."""
    return evaluate_disks(await doctor.conditions(context.database, types=DISKS))


def evaluate_disks(full: Sequence[AffectedNode]) -> Finding:
    """Report the nodes that refuse new commands because their journal has no space."""
    if not full:
        return ok("every node has space for its journal")
    return failed(
        f"{count_of(full)} without space for the journal: they refuse new commands",
        cure="free some space on the file system of bcd's state folder",
        nodes=full,
    )


async def check_refusals(context: DoctorContext) -> Finding:
    """Whether nodes accept what the control plane signs."""
    return evaluate_refusals(await doctor.conditions(context.database, types=REFUSALS))


def evaluate_refusals(refusing: Sequence[AffectedNode]) -> Finding:
    """Report the nodes that refused a spec, a trust bundle or an approver set, and so keep an older one."""
    if not refusing:
        return ok("no node refuses a spec, a trust bundle or an approver set")
    return failed(
        f"{count_of(refusing)} refused a signed spec, trust bundle or approver set",
        cure="`nodes show` has the reason: another installation's keys, a version that went back after a restore, a "
        "gateway that alters what it relays",
        nodes=refusing,
    )


async def check_rollouts(context: DoctorContext) -> Finding:
    """Whether a rollout has halted and needs an operator."""
    return evaluate_rollouts(await rollouts.halted(context.database))


def evaluate_rollouts(halted: Sequence[HaltedRollout]) -> Finding:
    """Report the newest of the halted rollouts."""
    if not halted:
        return ok("no rollout has halted")
    newest = halted[0]
    more = f", and {len(halted) - 1} more" if len(halted) > 1 else ""
    return warning(
        f"rollout {newest.rollout_id} has halted ({newest.message}){more}",
        cure=f"see `better-compute rollouts nodes {newest.rollout_id} --state failed`, then resume or cancel it",
    )
