"""The identity of a running node. A renewal, a re-join after expiry or an operator's token replaces it.

After each replacement the session is dialed again under the new identity, and commands keep running. See
docs/install/joining.md, "Renewal and return".
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from dataclasses import dataclass

from bettercompute.daemon.identity import machine
from bettercompute.daemon.identity.store import IdentityStore, LoadedIdentity
from bettercompute.daemon.inventory.host import HostRoot
from bettercompute.daemon.renewal.rejoin import RejoinParts, rejoin
from bettercompute.daemon.renewal.renewal import CertificateRenewal, RenewalParts
from bettercompute.daemon.session.dial import Dial, DialSettings, GatewayLink
from bettercompute.daemon.session.driver import Driver
from bettercompute.daemon.session.stream import SessionStream
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.session.node import clock as session_clock
from bettercompute.session.node.inputs import RelayRefused
from bettercompute.session.node.refusals import Relayed
from bettercompute.world import World


@dataclass(frozen=True, slots=True, kw_only=True)
class IdentityParts:
    """The parts of the daemon that keep the identity valid."""

    world: World
    identities: IdentityStore
    root: Callable[[], HostRoot]
    boot_id: str
    settings: Callable[[], DialSettings]
    dial: Dial | None


class IdentityRotator:
    """Holds the identity of a `NodeRuntime`, and keeps it valid."""

    def __init__(self, identity: LoadedIdentity, parts: IdentityParts) -> None:
        self.present = identity
        """The current identity."""
        self._parts = parts
        self._rejoined_serial = ""
        """The serial of the last certificate that came from a join and not from a renewal."""
        self._driver: Driver
        self._stream: SessionStream
        self._link: GatewayLink
        self._renewal: CertificateRenewal

    async def load(self) -> LoadedIdentity:
        """Read the identity from disk again, because a renewal may have replaced it."""
        identity = await asyncio.to_thread(self._parts.identities.load)
        if identity is None:
            raise refuse(Reason.NOT_JOINED, "the identity is gone from the state folder: join this node again")
        self.present = identity
        return identity

    async def keep(self, *, driver: Driver, stream: SessionStream, link: GatewayLink) -> None:
        """Keep the identity valid until cancelled."""
        self._driver, self._stream, self._link = driver, stream, link
        parts = self._parts
        this_machine = machine.read_machine(parts.root())
        rejoin_parts = RejoinParts(
            world=parts.world,
            identities=parts.identities,
            machine=this_machine,
            hardware=lambda: machine.hardware_claims(parts.root(), boot_id=parts.boot_id),
            settings=parts.settings,
            server_time_ms=self._rejoin_time_ms,
            dial=parts.dial,
        )
        self._renewal = CertificateRenewal(
            RenewalParts(
                world=parts.world,
                link=link,
                identities=parts.identities,
                machine=this_machine,
                load_identity=self.load,
                server_time_ms=self._proof_time_ms,
                renewed=self._on_renewed,
                rejoin=lambda identity: self._rejoin(identity, rejoin_parts),
                needs_rejoin=stream.require_rejoin,
                refused=lambda reason: driver.submit(RelayRefused(Relayed.IDENTITY, reason)),
            )
        )
        link.on_learned = lambda urls: asyncio.to_thread(parts.identities.learn_gateways, urls)
        stream.on_certificate_expired = lambda: self._renewal.expired(link.serial)
        await self._renewal.run()

    def replaced(self, identity: LoadedIdentity) -> None:
        """Use another identity of the same node, obtained with an operator's token."""
        self._rejoined_serial = identity.record.certificate_serial
        self._renewal.replaced()
        self._on_renewed(identity)

    async def _rejoin(self, identity: LoadedIdentity, parts: RejoinParts) -> LoadedIdentity:
        rejoined = await rejoin(identity, parts)
        self._rejoined_serial = rejoined.record.certificate_serial
        return rejoined

    def _on_renewed(self, identity: LoadedIdentity) -> None:
        self.present, record = identity, identity.record
        rejoined = record.certificate_serial == self._rejoined_serial
        if rejoined:
            # The answer to the join has the server's time and is signed for this request, so that time can be trusted.
            self._driver.confirm_time(record.server_time_mark_ms)
        self._driver.record_event(
            "identity.rejoined" if rejoined else "certificate.renewed",
            json.dumps({"serial": record.certificate_serial}),
        )
        self._link.leave()
        if rejoined:
            self._stream.end("rejoined", "this node has joined again: dialing under its new identity")
        else:
            self._stream.end("renewed", "the certificate was renewed: dialing under the new one")
        self._stream.dial_now()

    def _proof_time_ms(self, refusal_server_time_ms: int | None) -> int:
        return session_clock.proof_time(
            self._driver.state.clock,
            refusal_server_time_ms=refusal_server_time_ms,
            now_ms=self._parts.world.clock.monotonic_ms(),
        )

    def _rejoin_time_ms(self, refusal_server_time_ms: int | None) -> int:
        clock = self._parts.world.clock
        return session_clock.pre_session_proof_time(
            self._driver.state.clock,
            refusal_server_time_ms=refusal_server_time_ms,
            wall_ms=clock.now_ms(),
            now_ms=clock.monotonic_ms(),
        )
