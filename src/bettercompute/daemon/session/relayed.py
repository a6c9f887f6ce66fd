"""Verify and store trust bundles and desired state, which a gateway only relays, and report them to the session."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import structlog

from bettercompute.daemon.identity.store import IdentityStore
from bettercompute.daemon.session.driver import Driver
from bettercompute.daemon.spec.reconciler import DesiredState
from bettercompute.daemon.status.conditions import Conditions
from bettercompute.errors import Refused
from bettercompute.pki.quorum import SetChange
from bettercompute.protocol import messages
from bettercompute.session.node import clock as session_clock
from bettercompute.session.node.authority import CommandAuthority
from bettercompute.session.node.inputs import RelayRefused, TrustHeld
from bettercompute.session.node.refusals import Relayed
from bettercompute.session.node.state_machine import IDENTITY_REVOKED
from bettercompute.world import Clock

log = structlog.get_logger("bcd.session")

TRUST_REFUSED = "TrustBundleRefused"
APPROVER_SET_REFUSED = "ApproverSetRefused"


class RelayedState:
    """Verifies and stores what gateways relay, and passes it to `driver`."""

    def __init__(
        self,
        driver: Driver,
        *,
        clock: Clock,
        identities: IdentityStore,
        reload_identity: Callable[[], Awaitable[object]],
        desired: DesiredState,
        conditions: Conditions,
    ) -> None:
        """`reload_identity` reads the identity from disk into memory."""
        self._driver = driver
        self._clock = clock
        self._identities = identities
        self._reload_identity = reload_identity
        self._desired = desired
        self._conditions = conditions

    async def apply_trust(self, bundle: messages.SignedTrustBundle) -> None:
        """Verify a trust bundle and put it into force."""
        try:
            accepted = await asyncio.to_thread(self._identities.take_trust, bundle.SerializeToString())
        except Refused as refusal:
            log.warning("a trust bundle was refused", why=refusal.message, reason=refusal.reason)
            self._conditions.set(TRUST_REFUSED, holds=True, reason=refusal.reason, message=refusal.message)
            self._driver.submit(RelayRefused(Relayed.TRUST_BUNDLE, refusal.reason))
            return
        if accepted is None:
            # No fault of the gateway: this node may have obtained the same bundle after it sent Hello.
            self._driver.submit(RelayRefused(Relayed.TRUST_BUNDLE, "not-newer"))
            return
        # Reload now: a new stream on the current connection does not read the identity, and would use the old bundle.
        await self._reload_identity()
        version, change = accepted.trust.version, accepted.change
        log.info("a newer trust bundle is in force", version=version, approver_set=change.value)
        rejected = change not in (SetChange.SAME, SetChange.TAKE)
        if rejected:
            self._driver.submit(RelayRefused(Relayed.APPROVER_SET, change.value))
        self._conditions.set(
            APPROVER_SET_REFUSED,
            holds=rejected,
            reason=change.value,
            message="the bundle's approver set was rejected; this node still enforces its own" if rejected else "",
        )
        # Ahead of the frames that have arrived meanwhile: they must be verified against this bundle.
        self._driver.submit_first(TrustHeld(version, CommandAuthority.of(accepted.trust.content, accepted.approvers)))

    async def apply_desired(self, desired: messages.DesiredState) -> messages.SpecRequest | None:
        """Verify a desired state and store it. Return a request for the full state if this one cannot be used."""
        self._desired.forget_refusal()
        state = self._driver.state
        now_ms = session_clock.session_time(state.clock, now_ms=self._clock.monotonic_ms())
        request = await self._desired.take(desired, roots=state.authority.command_roots, now_ms=now_ms)
        if self._desired.refused is not None:
            self._driver.submit(RelayRefused(Relayed.DESIRED_STATE, self._desired.refused[0].value))
        self.report_desired()
        return request

    def forget_refusals(self) -> None:
        """Clear the conditions about state that an earlier gateway relayed. The counts of refusals stay."""
        for name in (IDENTITY_REVOKED, TRUST_REFUSED):
            self._conditions.set(name, holds=False)
        if self._desired.refused is not None:
            self._desired.forget_refusal()
            self._set_conditions()

    def report_desired(self) -> None:
        """Pass the desired state to the session and report it."""
        self._driver.submit(self._desired.held)
        self._set_conditions()

    def _set_conditions(self) -> None:
        unsupported = [
            state.reason
            for state in self._desired.states
            if state.convergence == messages.SECTION_CONVERGENCE_UNSUPPORTED
        ]
        self._conditions.set(
            "SectionUnsupported",
            holds=bool(unsupported),
            reason=",".join(unsupported),
            message="this bcd does not support these sections of the desired state: upgrade it" if unsupported else "",
        )
        refused = self._desired.refused
        self._conditions.set(
            "SpecRefused",
            holds=refused is not None,
            reason="" if refused is None else refused[0].value,
            message="" if refused is None else f"generation {refused[1]} of the desired state was rejected",
        )
        self._conditions.changed()
