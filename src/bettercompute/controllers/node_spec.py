"""The node_spec controller: publishes a spec again if the daemon knows a higher generation than the database.

This happens after a restore from a backup. A daemon refuses generations below the highest one that it has applied, so
the current spec gets a higher generation. See docs/reference/after-a-restore.md, "Specs and approvers".

During a rotation of the command root, this controller also signs specs again with the new root. Otherwise nodes could
not verify them after the old root is retired. Each re-signed spec lists the new worker key for tunnel tickets. A
leak of the old worker key then opens no tunnel. See docs/operate/rotation.md.

It also signs specs that were published before signing was switched on, because nodes then accept only signed specs.
And it replaces the signatures that releases up to 0.4.0 made with an expired worker certificate.

A *spec* is a node's desired state, and its *generation* is its version number. The *command root* is the CA of the
worker keys that sign commands and specs.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Final

import structlog

from bettercompute import telemetry
from bettercompute.delivery.desired_state import NodeGenerations, next_generation, overtaken_by
from bettercompute.pki import certificates
from bettercompute.pki.rotation import KeyStage, Purpose, in_stage
from bettercompute.protocol import messages
from bettercompute.services.specs import publish
from bettercompute.store import controller_runs, machine_workflows, outbox, specs, trust
from bettercompute.store.database import Database, Transaction
from bettercompute.store.signing import Signing
from bettercompute.store.specs import LockedSpec
from bettercompute.world import World

log = structlog.get_logger("bettercompute.controllers.node_spec")

NAME: Final = "node_spec"
# Also runs when a gateway notifies it of a Hello with new information, such as a spec newer than the stored one.
INTERVAL_MS: Final = 10_000
BATCH: Final = 100
ISSUED_BY: Final = "controller/node_spec"
SIGNED_WITH_NEW_ROOT: Final = "signed again: the command root was replaced"
SIGNED_LATE: Final = "signed: command signing was switched on"
_SIGNED_AFTER_EXPIRY: Final = "signed again: the worker certificate had expired"
# How far scans for unsigned specs overlap: a spec may be committed this long after its timestamp.
COMMIT_MS_MAX: Final = 60_000


@dataclass(frozen=True, slots=True)
class Republish:
    """Publish the current spec with this generation. `above` is the generation that the daemon knows."""

    generation: int
    above: int


def decide(generations: NodeGenerations) -> Republish | None:
    """Return how to republish a node's spec. None if it never had a spec, or its generation needs no correction."""
    # The daemon's generation if it is above the database's, or else None.
    above = overtaken_by(generations)
    if generations.generation == 0 or above is None:
        return None
    return Republish(next_generation(generations), above)


class NodeSpecController:
    """Republishes and re-signs specs. It finds the nodes through an index that is almost always empty."""

    name = NAME
    interval_ms = INTERVAL_MS

    def __init__(self, database: Database, *, world: World, signing: Signing | None = None) -> None:
        self._database = database
        self._signing = signing
        self._world = world
        # The paging cursor: the last node id of the previous page.
        self._after = ""
        self._signed_until_ms = 0
        """Specs that were published before this time have a signature."""
        # The scan for signatures with an expired certificate runs once in each process.
        self._expiry_scan_after = ""
        self._is_expiry_scan_done = False

    async def reconcile(self) -> bool:
        """Republish the specs of one page of nodes whose daemon knows a higher generation, then do the re-signing.

        Return whether there may be more. Nodes that cannot be corrected are skipped.
        """
        page = await specs.overtaken(self._database, after=self._after, page_size=BATCH)
        for node_id in page:
            await self._database.retrying(partial(self._republish_if_overtaken, node_id=node_id))
        has_more = len(page) == BATCH
        self._after = page[-1] if has_more else ""
        if self._signing is not None:
            has_more |= await self._sign_unsigned()
            has_more |= await self._sign_with_new_root()
            has_more |= await self._sign_expired(self._signing)
        return has_more

    async def _sign_unsigned(self) -> bool:
        """Sign one page of specs that have no signature. Return whether there may be more.

        The first pass scans all specs. Later passes scan only newer ones, which a process that does not sign yet may
        have published.
        """
        now_ms = await controller_runs.now_ms(self._database)
        page = await specs.unsigned(self._database, since_ms=self._signed_until_ms, page_size=BATCH)
        for node_id in page:
            await self._database.retrying(partial(self._sign, node_id=node_id, why=SIGNED_LATE))
        if page:
            log.info("signed specs from before command signing", nodes=len(page))
        if len(page) == BATCH:
            return True
        self._signed_until_ms = now_ms - COMMIT_MS_MAX
        return False

    async def _sign_with_new_root(self) -> bool:
        """Re-sign one page of specs that were signed under a replaced root. Return whether there may be more.

        No cursor is needed, because re-signed specs no longer match the query.
        """
        keys = await trust.keys(self._database)
        previous_roots = [key.key_sha256 for key in in_stage(keys, Purpose.COMMAND_ROOT, KeyStage.PREVIOUS)]
        if not previous_roots:
            return False
        page = await trust.specs_signed_under(self._database, keys=previous_roots, after="", page_size=BATCH)
        for node_id in page:
            await self._database.retrying(partial(self._sign, node_id=node_id, why=SIGNED_WITH_NEW_ROOT))
        if page:
            log.info("signed specs with the new command root", nodes=len(page))
        return len(page) == BATCH

    async def _sign_expired(self, signing: Signing) -> bool:
        """Re-sign the specs of one page that were signed with an expired certificate. True: there may be more."""
        if self._is_expiry_scan_done:
            return False
        page = await specs.signatures(self._database, after=self._expiry_scan_after, page_size=BATCH)
        for node_id, signature, signed_at_ms in page:
            chain_der = tuple(messages.Signature.FromString(signature).certificate_chain)
            if _has_expired(chain_der, at_ms=signed_at_ms):
                signer = await signing.signer(self._database)
                # Signing again with the same expired certificate would not help.
                if signer.chain_der != chain_der:
                    await self._database.retrying(partial(self._sign, node_id=node_id, why=_SIGNED_AFTER_EXPIRY))
        if len(page) == BATCH:
            self._expiry_scan_after, _signature, _signed_at_ms = page[-1]
            return True
        self._is_expiry_scan_done = True
        return False

    async def _sign(self, transaction: Transaction, *, node_id: str, why: str) -> None:
        locked = await specs.lock(transaction, node_id=node_id)
        if locked is not None and locked.body is not None:
            await self._publish(transaction, locked, node_id=node_id, why=why)

    async def _republish_if_overtaken(self, transaction: Transaction, *, node_id: str) -> None:
        locked = await specs.lock(transaction, node_id=node_id)
        planned = None if locked is None else decide(locked.generations)
        if locked is None or locked.body is None or planned is None:
            return
        # If the node is a site agent, it may have finished workflows that the restored database lists as unfinished.
        await machine_workflows.supersede_after_restore(transaction, agent_id=node_id)
        why = f"the daemon knows generation {planned.above}, the database had {locked.generations.generation}"
        generation = await self._publish(transaction, locked, node_id=node_id, why=why)
        details = {"nodeId": node_id, "generation": generation, "above": planned.above}
        await outbox.publish(
            transaction,
            [
                outbox.NewEvent(
                    id=self._world.ids.uuid7(),
                    type=telemetry.EVENT_NODE_SPEC_OVERTAKEN,
                    node_id=node_id,
                    payload=details,
                )
            ],
        )
        log.warning("a daemon knows a higher generation than the database: was it restored?", **details)

    async def _publish(self, transaction: Transaction, locked: LockedSpec, *, node_id: str, why: str) -> int:
        """Publish the current spec with a higher generation."""
        assert locked.body is not None, "the caller has checked this"
        return await publish(
            transaction,
            locked,
            locked.body.full,
            node_id=node_id,
            trust_domain=locked.body.trust_domain,
            signing=self._signing,
            issued_by=ISSUED_BY,
            why=why,
        )


def _has_expired(chain_der: tuple[bytes, ...], *, at_ms: int) -> bool:
    return any(certificates.not_after_ms(certificates.load_certificate(der)) < at_ms for der in chain_der)
