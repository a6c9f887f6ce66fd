"""`doctor`: run the checks in order, each with its own timeout.

A check that cannot run is itself a finding: the part that it queries is down. See docs/operate/operations.md, "Is
everything well?".
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass

import structlog

from bettercompute.errors import BetterComputeError
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.doctor import (
    backups,
    bookings,
    capacity,
    customers,
    database,
    dispatch,
    failover,
    fleet,
    gateways,
    gpu_prices,
    host,
    images,
    ledger,
    mac_addresses,
    machines,
    pools,
    trust,
    webhooks,
)
from bettercompute.services.doctor.finding import Check, DoctorContext, Finding, failed

log = structlog.get_logger("bettercompute.services.doctor")

CHECK_S = 10.0
"""The timeout of one check."""

CHECKS: tuple[Check, ...] = (
    Check("db.migrations", database.check_migrations),
    Check("db.clock", database.check_clock),
    Check("db.notify-queue", database.check_notify_queue),
    Check("db.outbox", database.check_outbox),
    Check("db.recovery", database.check_recovery),
    Check("db.standbys", database.check_standbys),
    Check("db.backup", database.check_backup),
    Check("db.continuous-backup", database.check_continuous_backup),
    Check("worker.controllers", database.check_controllers),
    Check("host.disk", host.check_disk),
    Check("gateways.leases", gateways.check_leases),
    Check("gateways.clocks", gateways.check_clocks),
    Check("gateways.revocation-feed", gateways.check_revocation_feed),
    Check("gateways.certificates", gateways.check_certificates),
    Check("gateways.addresses", gateways.check_addresses),
    Check("pki.authorities", trust.check_authorities),
    Check("pki.trust-version", trust.check_trust_version),
    Check("pki.quorum-lag", trust.check_quorum_lag),
    Check("nodes.connected", fleet.check_connected),
    Check("nodes.certificates", fleet.check_certificates),
    Check("nodes.rejoin", fleet.check_rejoin),
    Check("nodes.quarantined", fleet.check_quarantined),
    Check("nodes.clocks", fleet.check_clocks),
    Check("nodes.unsettled", fleet.check_unsettled),
    Check("nodes.disks", fleet.check_disks),
    Check("nodes.refusals", fleet.check_refusals),
    Check("dispatch.paused", dispatch.check_paused),
    Check("rollouts.halted", fleet.check_rollouts),
    Check("hosts.connected", capacity.check_away),
    Check("hosts.reported", capacity.check_reported),
    Check("hosts.runtime", capacity.check_runtime),
    Check("hosts.fit", capacity.check_fit),
    Check("hosts.secure-boot", capacity.check_secure_boot),
    Check("hosts.space", capacity.check_space),
    Check("hosts.memory", capacity.check_memory),
    Check("hosts.forwarding", capacity.check_forwarding),
    Check("hosts.room", capacity.check_room),
    Check("hosts.arrivals", capacity.check_arrivals),
    Check("hosts.in-step", capacity.check_in_step),
    Check("hosts.drains", backups.check_drains),
    Check("pools.fences", failover.check_fences),
    Check("pools.spare", failover.check_failover_capacity),
    Check("instances.failed", capacity.check_failed),
    Check("instances.guest-agents", capacity.check_guest_agents),
    Check("instances.lost", capacity.check_lost),
    Check("instances.stuck", capacity.check_stuck),
    Check("instances.imports", capacity.check_imports),
    Check("instances.mac-addresses", mac_addresses.check),
    Check("instances.backups", backups.check_backups),
    Check("instances.moves", backups.check_moves),
    Check("instances.left-over", backups.check_left_over),
    Check("images.usable", images.check_images),
    Check("backups.overdue", backups.check_overdue),
    Check("backups.unplanned", backups.check_unplanned),
    Check("backups.restorable", backups.check_restorable),
    Check("backups.damaged", backups.check_damaged),
    Check("backups.verified", backups.check_verified),
    Check("store.backups", backups.check_stored),
    Check("store.buckets", backups.check_buckets),
    Check("store.deletions", backups.check_deletions),
    Check("store.protection", backups.check_protection),
    Check("pools.agents", pools.check_agents),
    Check("pools.space", pools.check_space),
    Check("pools.keys", pools.check_keys),
    Check("pools.check", pools.check_last_check),
    Check("gpus.health", bookings.check_health),
    Check("gpus.setup", bookings.check_setup),
    Check("gpus.clean", bookings.check_clean),
    Check("gpus.prices", gpu_prices.check),
    Check("bookings.at-risk", bookings.check_at_risk),
    Check("bookings.vms", bookings.check_blocked_vms),
    Check("bookings.stuck", bookings.check_stuck),
    Check("bookings.unused", bookings.check_billed_after_rollback),
    Check("ledger", ledger.check),
    Check("customers.limits", customers.check_limits),
    Check("customers.paid-changes", customers.check_paid_changes),
    Check("customers.uninvoiced", ledger.check_uninvoiced),
    Check("plans.traffic", ledger.check_traffic),
    Check("machines.agents", machines.check_agents),
    Check("machines.failed", machines.check_failed),
    Check("webhooks.delivery", webhooks.check_delivery),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckResult:
    """A check and its finding."""

    name: str
    finding: Finding
    took_ms: int


class DoctorService:
    """Runs the checks for one caller at a time, so that they cannot overload the database."""

    def __init__(self, context: DoctorContext, *, checks: Sequence[Check] = CHECKS) -> None:
        self._context = context
        self._checks = checks
        self._lock = asyncio.Lock()

    async def examine(self, names: Sequence[str] = ()) -> list[CheckResult]:
        """Run all checks, or only the named ones.

        A name may also be a group, which is the part before the dot, such as `db`. An unknown name is refused with
        BAD_REQUEST.
        """
        accepted_names = {check.name: {check.name, check.name.partition(".")[0]} for check in self._checks}
        unknown = sorted(set(names).difference(*accepted_names.values()))
        if unknown:
            known = ", ".join(check.name for check in self._checks)
            raise refuse(Reason.BAD_REQUEST, f"no check {unknown[0]}; there are {known}")
        chosen = [check for check in self._checks if not names or accepted_names[check.name].intersection(names)]
        async with self._lock:
            return [await self._run_check(check) for check in chosen]

    async def _run_check(self, check: Check) -> CheckResult:
        clock = self._context.world.clock
        began_ms = clock.monotonic_ms()
        try:
            async with asyncio.timeout(CHECK_S):
                finding = await check.run(self._context)
        except TimeoutError:
            finding = failed(
                f"the check did not finish within {CHECK_S:g} s",
                cure="check whether the database is overloaded or unreachable",
            )
        except BetterComputeError as error:
            finding = failed(f"the check could not run: {error.message}", cure="see whether the database answers")
        except Exception as error:
            # One broken check must not hide the others.
            log.exception("check failed", check=check.name)
            finding = failed(
                f"the check crashed: {type(error).__name__}: {error}", cure="report this bug: the API's log has details"
            )
        return CheckResult(name=check.name, finding=finding, took_ms=clock.monotonic_ms() - began_ms)
