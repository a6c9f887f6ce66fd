"""JoinService: give a machine a node identity, and renew its certificate.

A gateway relays the request, but can neither read the token nor alter the answer. The machine's evidence (a join token
or another proof) is examined first. Then one transaction consumes it atomically, and records the node, its session row,
its certificate, the outbox event and the audit entry. Any refusal rolls all of it back. See docs/install/joining.md.

An *attestor* checks one kind of evidence. Redeeming evidence gives a `Grant` (the node may join), a `Deferral` (try
again), or the identity that an earlier attempt was issued. `sealed_to` is the public key to which the node encrypted
its token.
"""

from __future__ import annotations

import base64
from collections.abc import Mapping, Sequence

from cryptography.hazmat.primitives.asymmetric import ec

from bettercompute.pki import join_token
from bettercompute.pki.identity import check_node_id, node_id_of_host, role_of
from bettercompute.pki.lenient_certificates import AnyCertificate
from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_NAME_CHARS
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services import identities, renew
from bettercompute.services.attestors import cloud_iid, discovery, machine, provisioned, tpm, x509pop
from bettercompute.services.attestors.challenges import Challenges
from bettercompute.services.attestors.cloud_iid import CloudAttestor, CloudSigners
from bettercompute.services.attestors.discovery import DiscoveryAttestor
from bettercompute.services.attestors.join_token import JoinTokenAttestor
from bettercompute.services.attestors.port import Attestor, Deferral, Grant, JoinContext
from bettercompute.services.attestors.provisioned import ProvisionedAttestor
from bettercompute.services.attestors.tpm import TpmAttestor
from bettercompute.services.attestors.x509pop import X509PopAttestor
from bettercompute.services.gateways import urls_for_nodes
from bettercompute.services.installation import Installation, required_trust
from bettercompute.services.issuing import IssuedIdentity, Issuer, Request, check_request
from bettercompute.services.keys import KeySource
from bettercompute.store import audit, nodes
from bettercompute.store import trust as stored_trust
from bettercompute.store.audit import NewEntry
from bettercompute.store.database import Database, Transaction
from bettercompute.store.errors import Conflict
from bettercompute.store.nodes import JoinedNode
from bettercompute.store.sessions import server_time_ms
from bettercompute.world import World

DRAWN_ID_BYTES = 10  # a random node id has 80 bits: no collision is expected among a million nodes
# The length of the random suffix for a host name that is taken. Collisions are rare even among a thousand hosts with
# one name, and are retried.
SUFFIX_CHARACTERS = 5
SUFFIX_BYTES = 5


class JoinService:
    """Joins and renews nodes. Implements the gateway's interface `GatewayServices`."""

    def __init__(
        self,
        database: Database,
        *,
        keys: KeySource,
        installation: Installation,
        world: World,
        tpm_manufacturers: Sequence[AnyCertificate] = (),
        cloud_signers: CloudSigners = lambda _: (),
        tpm_require_certificate: bool = True,
    ) -> None:
        self._database = database
        self._keys = keys
        self._world = world
        self._issuer = Issuer(keys, installation, world)
        self._attestors: Mapping[str, Attestor] = {
            join_token.JOIN_TOKEN: JoinTokenAttestor(keys, world.clock),
            x509pop.NAME: X509PopAttestor(self._issuer),
            provisioned.NAME: ProvisionedAttestor(Challenges(provisioned.NAME, keys, world)),
            discovery.NAME: DiscoveryAttestor(Challenges(discovery.NAME, keys, world), self._issuer),
            tpm.NAME: TpmAttestor(Challenges(tpm.NAME, keys, world), tpm_manufacturers, tpm_require_certificate),
            cloud_iid.NAME: CloudAttestor(Challenges(cloud_iid.NAME, keys, world), cloud_signers),
        }
        self._attestor_names = ", ".join(self._attestors)

    async def join(self, request: messages.JoinRequest, *, source: str) -> messages.JoinResponse:
        """Give a node its identity, or refuse and say why. `source` is the caller's address."""
        attestor = self._attestor(request.attestor)
        role = role_of(request.role)
        if role is None:
            raise refuse(
                Reason.BAD_REQUEST, f"role {request.role} is not known here: ask for node, site, storage or ramdisk"
            )
        if request.node_id:
            check_node_id(request.node_id)
        hardware = machine.claims_to_store(machine.claims_of(request))
        csr = check_request(request.csr)
        evidence = attestor.examine(request, csr, role=role)
        sealed_to = evidence.sealed_to

        async def work(transaction: Transaction) -> bytes:
            await self._keys.refresh(transaction)
            self._check_join_key_not_retired(sealed_to)
            now_ms = await server_time_ms(transaction)
            trust = await required_trust(transaction)
            preferred_id = request.node_id or node_id_of_host(request.hardware.hostname)
            # The attestor may grant this id if the evidence names no node.
            unused_node_id = await self._free_node_id(transaction, preferred_id)
            context = JoinContext(now_ms=now_ms, drawn_node_id=unused_node_id, source=source)
            outcome = await evidence.redeem(transaction, context)
            if isinstance(outcome, Deferral):
                return _deferral_body(outcome, csr, now_ms=now_ms)
            if isinstance(outcome, Grant):
                outcome = await self._admit(
                    transaction, outcome, csr, context=context, attestor=request.attestor, hardware=hardware
                )
            signed_trust = self._issuer.trust_for(trust.signed_bundle, sealed_to=sealed_to)
            urls = await urls_for_nodes(transaction, self._issuer.installation.gateway_urls)
            return self._issuer.response_body(outcome, csr, signed_trust=signed_trust, now_ms=now_ms, gateway_urls=urls)

        body = await self._database.retrying(work)
        return messages.JoinResponse(body=body, signature=self._issuer.sign(body, sealed_to=sealed_to))

    async def renew(self, request: messages.RenewRequest, *, peer_chain: Sequence[bytes]) -> messages.RenewResponse:
        """Give a node its next certificate, or refuse and say why. `peer_chain` is what TLS verified, or empty."""
        csr = check_request(request.csr)

        async def work(transaction: Transaction) -> bytes:
            await self._keys.refresh(transaction)
            now_ms = await server_time_ms(transaction)
            proven = renew.check_renewal(request, csr, peer_chain=peer_chain, issuer=self._issuer, now_ms=now_ms)
            issued = await renew.renew(transaction, proven, issuer=self._issuer, now_ms=now_ms)
            trust = await required_trust(transaction)
            urls = await urls_for_nodes(transaction, self._issuer.installation.gateway_urls)
            return self._issuer.response_body(
                issued, csr, signed_trust=trust.signed_bundle, now_ms=now_ms, gateway_urls=urls
            )

        body = await self._database.retrying(work)
        return messages.RenewResponse(body=body, signature=self._issuer.sign(body))

    async def trust_bundle(self) -> tuple[int, bytes] | None:
        """Return the version and the bytes of the latest trust bundle."""
        bundle = await stored_trust.current(self._database)
        return None if bundle is None else (bundle.version, bundle.signed_bundle)

    def _check_join_key_not_retired(self, sealed_to: ec.EllipticCurvePublicKey | None) -> None:
        """Refuse a token that pins retired join keys: its holder could not verify our answer."""
        trusted_keys = [key.public_key() for key in self._keys.held().join_encryption_keys]
        if sealed_to is not None and sealed_to not in trusted_keys:
            raise refuse(Reason.TOKEN_REVOKED, "the join keys that this token pins were retired: make another token")

    def _attestor(self, name: str) -> Attestor:
        attestor = self._attestors.get(name)
        if attestor is not None:
            return attestor
        raise refuse(
            Reason.ATTESTOR_UNKNOWN,
            f"attestor {name[:MAX_NAME_CHARS]!a} is not known here: join by {self._attestor_names}",
        )

    async def _admit(
        self,
        transaction: Transaction,
        grant: Grant,
        csr: Request,
        *,
        context: JoinContext,
        attestor: str,
        hardware: Mapping[str, object],
    ) -> IssuedIdentity:
        node = JoinedNode(
            node_id=grant.node_id,
            site=grant.site,
            role=grant.role,
            tenant_controlled=grant.tenant_controlled,
            attestor=attestor,
            hardware_claims=hardware,
        )
        await identities.check_replacement(
            transaction, node_id=grant.node_id, granted_by=grant.granted_by, role=grant.role
        )
        issued = await self._issuer.admit(
            transaction,
            node,
            csr,
            now_ms=context.now_ms,
            source=context.source,
            allowed_kinds=grant.allowed_kinds,
            attestation_key_sha256=grant.attestation_key_sha256,
        )
        got_unused_id = grant.node_id == context.drawn_node_id
        has_rejoined = issued.identity_generation > 1
        if got_unused_id and has_rejoined:
            # The id was free when it was chosen, but a concurrent join took it. Do not replace that node.
            raise Conflict(f"node id {grant.node_id} was taken just now: try again")
        if grant.labels:
            await nodes.change_labels(transaction, node_id=grant.node_id, source=nodes.OPERATOR, wanted=grant.labels)
        await self._record(transaction, grant, issued, attestor=attestor, source=context.source)
        return issued

    async def _record(
        self, transaction: Transaction, grant: Grant, issued: IssuedIdentity, *, attestor: str, source: str
    ) -> None:
        details = {
            "attestor": attestor,
            "role": grant.role,
            "site": grant.site,
            "serial": issued.serial,
            "identityGeneration": issued.identity_generation,
            "source": source,
            **({"labels": dict(grant.labels)} if grant.labels else {}),
        }
        entry = NewEntry(
            id=self._world.ids.uuid7(),
            actor=grant.granted_by,
            action="node.join",
            target=f"node/{grant.node_id}",
            outcome="done",
            details=details,
        )
        await audit.record(transaction, entry)

    async def _free_node_id(self, transaction: Transaction, wanted: str) -> str:
        """Return an unused node id: `wanted`, with a random suffix if it is taken, or a random id if it is empty."""
        if not wanted:
            return f"n-{self._random_text(DRAWN_ID_BYTES)}"
        if not await nodes.existing(transaction, node_ids=[wanted]):
            return wanted
        return f"{wanted}-{self._random_text(SUFFIX_BYTES)[:SUFFIX_CHARACTERS]}"

    def _random_text(self, size_bytes: int) -> str:
        return base64.b32encode(self._world.ids.random_bytes(size_bytes)).decode().lower()


def _deferral_body(deferral: Deferral, csr: Request, *, now_ms: int) -> bytes:
    """Return the serialized JoinResponseBody for a deferral."""
    body = messages.JoinResponseBody(
        deferral=messages.JoinDeferral(
            retry_after_seconds=deferral.retry_after_s,
            challenge=deferral.challenge,
            reason=deferral.reason,
            message=deferral.message,
        ),
        server_time_ms=now_ms,
        csr_sha256=csr.sha256,
    )
    return body.SerializeToString(deterministic=True)
