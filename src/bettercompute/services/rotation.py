"""The steps of a key rotation. Each checks the fleet, writes an audit entry and publishes a bundle atomically.

`pki.rotation` decides what a step may do. This module reads its inputs and stores its outcome. Steps are idempotent, so
they can be repeated after a crash or a lost response. See docs/operate/rotation.md.

A key's *purpose* is its role, such as the node CA or the command root. A rotation has three steps: *prepare* makes
nodes trust the next key, *switch* starts using it, and *retire* stops trusting the previous key. The *trust bundle* is
the versioned list of trusted keys that nodes receive. A node is *behind* if it lacks the bundle version or the new
certificate that a step needs. `Dependents` lists everything that blocks a step, such as nodes, gateways and tokens.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import TypedDict

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import load_der_public_key

from bettercompute.errors import Refused
from bettercompute.pki import certificates, rotation
from bettercompute.pki.identity import UNREADABLE
from bettercompute.pki.rotation import (
    NONE_BEHIND,
    Dependents,
    KeyStage,
    NodesBehind,
    Purpose,
    RotationStep,
    TrustedKey,
    in_stage,
)
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.attestors import x509pop
from bettercompute.services.installation import Installation, publish
from bettercompute.services.keys import ServiceKeys, of_certificate, of_pair
from bettercompute.store import audit
from bettercompute.store import trust as stored_trust
from bettercompute.store.audit import NewEntry
from bettercompute.store.database import Database, Transaction
from bettercompute.store.sessions import server_time_ms
from bettercompute.store.signing import Signing
from bettercompute.world import World


class _NodeFilter(TypedDict):
    excepted: Sequence[str]
    of_excepted: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class RotationResult:
    """The state of one purpose's keys after a step."""

    version: int
    """The version of the current trust bundle."""
    keys: tuple[TrustedKey, ...]
    left_behind: tuple[str, ...] = ()
    """Nodes that the step would have waited for, had the operator not excluded them (`--except`)."""


class RotationService:
    """Prepares, switches and retires keys, and publishes the resulting trust bundle."""

    def __init__(
        self,
        database: Database,
        *,
        keys: Callable[[], ServiceKeys],
        installation: Installation,
        signing: Signing | None,
        world: World,
    ) -> None:
        """Each call of `keys` reads the key folder again, because a rotation adds files while the process runs."""
        self._database = database
        self._keys = keys
        self._installation = installation
        self._signing = signing
        self._world = world

    async def prepare(
        self, *, purpose: Purpose, public_der: bytes, companion_der: bytes = b"", asked_by: str
    ) -> RotationResult:
        """Trust a new key in addition to the current one.

        The key must be in the key folder, or a stolen admin token would make nodes trust the thief's key.
        `companion_der` is the join encryption key that comes with a new join signing key.
        """
        new = _parse_new_key(purpose, public_der, companion_der, now_ms=self._world.clock.now_ms())
        if not any(new in keys for keys in self._keys().by_purpose()):
            raise _not_in_folder(purpose, new.key_sha256)

        async def next_keys(_: Transaction, keys: Sequence[TrustedKey]) -> tuple[TrustedKey, ...]:
            return rotation.prepare(keys, new)

        return await self._step(RotationStep.PREPARE, purpose, next_keys, asked_by=asked_by)

    async def switch(
        self, *, purpose: Purpose, key_sha256: str, asked_by: str, excepted: Sequence[str] = ()
    ) -> RotationResult:
        """Start using the prepared key. Refuses with CONFLICT, naming the nodes, while some lack it.

        `excepted` nodes do not block the switch. Those that lack the key are returned and audited.
        """
        self._require_private_key(purpose, key_sha256)

        async def next_keys(transaction: Transaction, keys: Sequence[TrustedKey]) -> tuple[TrustedKey, ...]:
            self._require_join_encryption_key(keys, key_sha256)
            dependents = await _switch_blockers(transaction, keys, purpose, excepted)
            return rotation.switch(keys, purpose, key_sha256=key_sha256, dependents=dependents)

        return await self._step(RotationStep.SWITCH, purpose, next_keys, asked_by=asked_by, excepted=excepted)

    async def retire(self, *, purpose: Purpose, asked_by: str, excepted: Sequence[str] = ()) -> RotationResult:
        """Stop trusting the replaced key. Refuses with CONFLICT while something depends on it."""

        async def next_keys(transaction: Transaction, keys: Sequence[TrustedKey]) -> tuple[TrustedKey, ...]:
            dependents = await _retire_blockers(transaction, keys, purpose, excepted)
            return rotation.retire(keys, purpose, dependents=dependents)

        return await self._step(RotationStep.RETIRE, purpose, next_keys, asked_by=asked_by, excepted=excepted)

    async def publish(self, transaction: Transaction) -> int:
        """Publish the trust bundle in the transaction that changed its content. Return the current version.

        The caller must have taken `store.trust.lock` before reading the data that it changed.
        """
        bundle = await publish(
            transaction, keys=self._keys(), installation=self._installation, now_ms=self._world.clock.now_ms()
        )
        return bundle.version

    async def _step(
        self,
        step: RotationStep,
        purpose: Purpose,
        next_keys: Callable[[Transaction, Sequence[TrustedKey]], Awaitable[tuple[TrustedKey, ...]]],
        *,
        asked_by: str,
        excepted: Sequence[str] = (),
    ) -> RotationResult:
        """Run one step in a transaction. `next_keys` maps the trusted keys before the step to those after it."""

        async def work(transaction: Transaction) -> RotationResult:
            await stored_trust.lock(transaction)
            before = await stored_trust.keys(transaction)
            left_behind = await _left_behind(transaction, before, step, purpose, excepted)
            new_keys = await next_keys(transaction, before)
            changed = await stored_trust.store_keys(transaction, before=before, after=new_keys, changed_by=asked_by)
            version = await self.publish(transaction)
            if changed:
                await self._record(
                    transaction, step, purpose, version=version, asked_by=asked_by, left_behind=left_behind
                )
            return RotationResult(
                version=version, keys=await stored_trust.keys(transaction), left_behind=left_behind if changed else ()
            )

        return await self._database.retrying(work)

    async def _record(
        self,
        transaction: Transaction,
        step: RotationStep,
        purpose: Purpose,
        *,
        version: int,
        asked_by: str,
        left_behind: Sequence[str],
    ) -> None:
        entry = NewEntry(
            id=self._world.ids.uuid7(),
            actor=asked_by,
            action=f"pki.{step}",
            target=f"pki/{purpose}",
            outcome="done",
            details={"trustVersion": version} | ({"leftBehind": list(left_behind)} if left_behind else {}),
        )
        await audit.record(transaction, entry)

    def _require_join_encryption_key(self, keys: Sequence[TrustedKey], key_sha256: str) -> None:
        """Refuse to switch to a join signing key without its encryption key."""
        for key in keys:
            if key.key_sha256 == key_sha256 and key.companion_der:
                available = [private_key.public_key() for private_key in self._keys().join_encryption_keys]
                if _join_key(key.companion_der) not in available:
                    raise _not_in_folder(key.purpose, key_sha256)

    def _require_private_key(self, purpose: Purpose, key_sha256: str) -> None:
        """Refuse to switch to a key that is missing from this process's key folder."""
        if purpose is Purpose.COMMAND_ROOT:
            if self._signing is not None:
                self._signing.held(key_sha256)  # raises if this process lacks the root's worker key
            return
        keys = self._keys()
        in_folder = {
            Purpose.NODE_CA: [certificates.spki_sha256(ca.certificate) for ca in keys.node_cas],
            Purpose.JOIN_SIGNING: [certificates.spki_sha256(key.public_key()) for key in keys.join_signing_keys],
            Purpose.SERVING_CA: [certificates.spki_sha256(ca) for ca in keys.serving_cas],
        }
        if key_sha256 not in in_folder[purpose]:
            raise _not_in_folder(purpose, key_sha256)


def _not_in_folder(purpose: Purpose, key_sha256: str) -> Refused:
    with_private_keys = {Purpose.JOIN_SIGNING: "join-*-next.*", Purpose.NODE_CA: "node-ca-next.*"}
    files = with_private_keys.get(purpose, f"{purpose}-next.pem")
    problem = f"the api's key folder does not hold the {purpose} {key_sha256[:16]}"
    return refuse(Reason.CONFLICT, f"{problem}: copy {files} there, and repeat this stage")


async def _switch_blockers(
    transaction: Transaction, keys: Sequence[TrustedKey], purpose: Purpose, excepted: Sequence[str]
) -> Dependents:
    """Return the nodes and gateways that do not trust the prepared key yet."""
    prepared = in_stage(keys, purpose, KeyStage.NEXT)
    if not prepared:
        return Dependents()
    gateways = NONE_BEHIND
    if purpose is Purpose.NODE_CA:
        gateways = await stored_trust.gateways_without_node_ca(transaction, key=prepared[0].key_sha256)
    return Dependents(
        behind=await _blocking_nodes(transaction, keys, RotationStep.SWITCH, purpose, excepted), gateways=gateways
    )


async def _retire_blockers(
    transaction: Transaction, keys: Sequence[TrustedKey], purpose: Purpose, excepted: Sequence[str]
) -> Dependents:
    """Return what still depends on the replaced key."""
    now_ms = await server_time_ms(transaction)
    replaced = in_stage(keys, purpose, KeyStage.PREVIOUS)
    if not replaced:
        return Dependents(now_ms=now_ms)
    previous_sha256s = [key.key_sha256 for key in replaced]
    if purpose is Purpose.COMMAND_ROOT:
        open_commands, specs = await stored_trust.signed_under(transaction, keys=previous_sha256s)
        return Dependents(open_commands=open_commands, specs=specs, now_ms=now_ms)
    gateways = tokens = NONE_BEHIND
    if purpose is Purpose.SERVING_CA:
        gateways = await stored_trust.gateways_serving_under(transaction, keys=previous_sha256s)
    if purpose in (Purpose.SERVING_CA, Purpose.JOIN_SIGNING):
        # Unexpired join tokens that pin only the old key block its retirement. A token pins every serving CA that is
        # trusted when it is made, so the bundle version decides. It pins only the current join keys, so for those the
        # time of the switch decides.
        version = _first_version_with_current_key(keys, purpose) if purpose is Purpose.SERVING_CA else 0
        tokens = await stored_trust.tokens_before(transaction, version=version, moment_ms=_switched_at_ms(replaced))
    behind = await _blocking_nodes(transaction, keys, RotationStep.RETIRE, purpose, excepted)
    return Dependents(behind=behind, gateways=gateways, tokens=tokens, now_ms=now_ms)


async def _left_behind(
    transaction: Transaction,
    keys: Sequence[TrustedKey],
    step: RotationStep,
    purpose: Purpose,
    excepted: Sequence[str],
) -> tuple[str, ...]:
    """Return the excepted nodes that would otherwise have blocked the step."""
    if not excepted:
        return ()
    return (await _blocking_nodes(transaction, keys, step, purpose, excepted, of_excepted=True)).names


async def _blocking_nodes(
    transaction: Transaction,
    keys: Sequence[TrustedKey],
    step: RotationStep,
    purpose: Purpose,
    excepted: Sequence[str],
    *,
    of_excepted: bool = False,
) -> NodesBehind:
    """Return the nodes that block a step. Nodes in `excepted` are left out; `of_excepted` returns only those."""
    node_filter: _NodeFilter = {"excepted": excepted, "of_excepted": of_excepted}
    # A node can still rejoin for this long after its certificate has expired.
    grace_ms = await x509pop.grace_ms(transaction)
    if step is RotationStep.SWITCH:
        prepared = in_stage(keys, purpose, KeyStage.NEXT)
        if not prepared:
            return NONE_BEHIND
        version = prepared[0].first_version
        # An offline node gets a new command root when it connects. Without the other keys it could not connect.
        if not rotation.waits_for_absent(purpose):
            return await stored_trust.connected_behind(transaction, version=version, **node_filter)
        return await stored_trust.returning_behind(transaction, version=version, grace_ms=grace_ms, **node_filter)
    # The step is to retire the replaced key.
    replaced = in_stage(keys, purpose, KeyStage.PREVIOUS)
    if not replaced or purpose is Purpose.COMMAND_ROOT:  # commands and specs depend on a command root, and no node does
        return NONE_BEHIND
    if purpose is Purpose.NODE_CA:  # the old CA has issued the certificates from before the switch
        return await stored_trust.issued_before(
            transaction, moment_ms=_switched_at_ms(replaced), grace_ms=grace_ms, **node_filter
        )
    # For a serving CA or a join key, wait for each node that may still return and lacks the current key.
    version = _first_version_with_current_key(keys, purpose)
    return await stored_trust.returning_behind(transaction, version=version, grace_ms=grace_ms, **node_filter)


def _first_version_with_current_key(keys: Sequence[TrustedKey], purpose: Purpose) -> int:
    """Return the first version of the trust bundle that contained the current key."""
    return max(key.first_version for key in in_stage(keys, purpose, KeyStage.CURRENT))


def _switched_at_ms(replaced: Sequence[TrustedKey]) -> int:
    return max(key.changed_at_ms for key in replaced)


def _parse_new_key(purpose: Purpose, public_der: bytes, companion_der: bytes, *, now_ms: int) -> TrustedKey:
    """Return a new key in its stored form. Refuses with BAD_REQUEST if it is invalid or of the wrong kind."""
    if purpose is Purpose.JOIN_SIGNING:
        return of_pair(_join_key(public_der), _join_key(companion_der))
    try:
        certificate = certificates.load_certificate(public_der)
        constraints = certificate.extensions.get_extension_for_class(x509.BasicConstraints).value
    except (Refused, *UNREADABLE) as error:
        raise refuse(Reason.BAD_REQUEST, f"the new {purpose} is not a CA certificate in DER") from error
    if not constraints.ca or not certificates.is_p256(certificate.public_key()):
        raise refuse(Reason.BAD_REQUEST, f"the new {purpose} is not a CA on P-256")
    if not certificates.not_before_ms(certificate) <= now_ms < certificates.not_after_ms(certificate):
        raise refuse(Reason.BAD_REQUEST, f"the new {purpose} is not valid now: make a new one")
    return of_certificate(purpose, certificate)


def _join_key(spki_der: bytes) -> ec.EllipticCurvePublicKey:
    try:
        key = load_der_public_key(spki_der)
    except UNREADABLE as error:
        raise refuse(Reason.BAD_REQUEST, "a new join key is not a SubjectPublicKeyInfo in DER") from error
    if not isinstance(key, ec.EllipticCurvePublicKey) or not certificates.is_p256(key):
        raise refuse(Reason.BAD_REQUEST, "a new join key is not on P-256")
    return key
