"""`/v1/pki`: the trust bundle, the version that each node holds, and the steps of key rotation.

The *trust bundle* is the signed, versioned list of the control plane's keys that nodes trust. The *approver set* lists
the people whose signatures a node requires for sensitive changes, and its *epoch* is its version number.

A rotation has three steps: *prepare* adds a new key to the bundle, *switch* starts using it, and *retire* removes the
old key. The command line generates new keys on the server that stores the private keys, and sends only the public
parts here. See docs/operate/rotation.md.
"""

from __future__ import annotations

from typing import Annotated

from fastapi import APIRouter, Path, Query
from pydantic import Field

from bettercompute.api import callers
from bettercompute.api.context import Context
from bettercompute.api.paging import PAGE_ROWS, AfterNode, Limit, Page, next_cursor
from bettercompute.models.fields import Body, Id
from bettercompute.models.model import Model, OneOf, Time
from bettercompute.models.times import rfc3339
from bettercompute.pki.rotation import EXCEPTED_MAX, KeyStage, Purpose, TrustedKey
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.rotation import RotationResult
from bettercompute.store import approvers as stored_approvers
from bettercompute.store import trust as stored_trust

CERTIFICATE_CHARACTERS_MAX = 16 * 1024
Hex = Annotated[str, Field(pattern=r"^([0-9a-f]{2})*$", max_length=CERTIFICATE_CHARACTERS_MAX)]
ExceptNodes = Annotated[list[Id], Field(max_length=EXCEPTED_MAX)]
KeySha256 = Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]
_Purpose = Annotated[Purpose, Path(description="Which key is rotated.")]

router = APIRouter(prefix="/v1/pki", tags=["pki"])


class KeyShape(Model):
    """A key that is or was trusted. Only `current` is in use; `retired` is no longer trusted."""

    purpose: Annotated[str, OneOf(Purpose)]
    """What the key signs."""
    key_sha256: str
    """The digest of the public key, in hex."""
    stage: Annotated[str, OneOf(KeyStage)]
    """Where the key is in its rotation."""
    first_version: int
    """The first trust version that lists it; 0: none does."""
    changed_at: Time | None
    """When it entered this stage."""


class HoldersShape(Model):
    """How many nodes hold a trust version."""

    version: int
    """The version of a trust bundle. 0: none."""
    connected: int
    """How many of these nodes have a session."""
    nodes: int
    """How many nodes last reported this version."""


class TrustShape(Model):
    """The current trust bundle, its keys, and how many nodes hold each version."""

    version: int
    """It rises with each bundle that is published."""
    published_at: Time | None
    """When this version was signed."""
    bundle_bytes: int
    """The size of the signed bundle."""
    approver_set_epoch: int
    """The epoch of the approver set in force. 0: there is none."""
    keys: list[KeyShape]
    """Every key that is or was trusted."""
    holders: list[HoldersShape]
    """One item for each version that some node holds."""


class NodeTrustShape(Model):
    """The trust state that a node last reported."""

    node_id: str
    """The node that reported it."""
    connected: bool
    """Whether it has a session now."""
    trust_version: int
    """The version of its trust bundle. 0: it has none."""
    behind: bool
    """The node lacks the current trust bundle."""
    approver_set_epoch: int | None
    """The epoch of the approver set that it enforces. Null: it has reported none."""
    approver_set_sha256: str | None
    """The digest of that set, in hex. Null: it has reported none."""
    quorum_behind: bool
    """The node does not enforce the current approver set. `pki approvers` says what to do."""


class PrepareRequest(Body):
    """The public half of the new key, in hex: a certificate in DER; for join-signing a SubjectPublicKeyInfo in DER."""

    public_der: Hex
    """The certificate or the public key, as DER in hex."""
    companion_der: Hex = ""
    """The join-encryption key that goes with a join-signing key."""


class SwitchRequest(Body):
    """The prepared key to switch to. Every node that needs the key must have it, apart from `except_nodes`."""

    key_sha256: KeySha256
    """The digest of the prepared key, as `/v1/pki/trust` lists it."""
    except_nodes: ExceptNodes = Field(default_factory=list)
    """Nodes that need not have the key. They will need a new join token."""


class RetireRequest(Body):
    """Nodes to leave behind although they depend on the replaced key. They will need a new join token."""

    except_nodes: ExceptNodes = Field(default_factory=list)
    """Nodes that do not block the step."""


class RotatedShape(Model):
    """The state of the keys after a step, and the trust version that publishes it."""

    trust_version: int
    """The version of the bundle that has these keys."""
    keys: list[KeyShape]
    """The keys of this purpose."""
    left_behind: list[str]
    """The nodes in `except_nodes` that would have blocked the step."""


@router.get("/trust")
async def get_trust(context: Context, _: callers.Viewer) -> TrustShape:
    """Return the trust bundle, and how many nodes hold each version."""
    bundle = await stored_trust.current(context.database)
    if bundle is None:
        raise refuse(Reason.NOT_FOUND, "no trust bundle is published yet: the control plane is starting")
    approvers = await stored_approvers.current(context.database)
    return TrustShape(
        version=bundle.version,
        published_at=rfc3339(bundle.created_at_ms),
        bundle_bytes=len(bundle.signed_bundle),
        approver_set_epoch=0 if approvers is None else approvers.approvers.epoch,
        keys=[_key_shape(key) for key in await stored_trust.keys(context.database)],
        holders=[
            HoldersShape(version=holders.version, connected=holders.connected, nodes=holders.nodes)
            for holders in await stored_trust.holders(context.database)
        ],
    )


@router.get("/trust/nodes")
async def list_holders(
    context: Context,
    _: callers.Viewer,
    after: AfterNode = None,
    limit: Limit = PAGE_ROWS,
    behind: Annotated[bool, Query(description="Only nodes that lack the current trust bundle.")] = False,
) -> Page[NodeTrustShape]:
    """List nodes with the trust version and the approver set that they hold."""
    bundle = await stored_trust.current(context.database)
    version = 0 if bundle is None else bundle.version
    current_set = await stored_approvers.current(context.database)
    # An approver set is identified by its epoch and its digest. (0, b"") stands for none, here and on a node.
    current_set_id = (0, b"") if current_set is None else (current_set.approvers.epoch, current_set.approvers.sha256)
    page = await stored_trust.nodes(
        context.database, after=after or "", page_size=limit, version=version, behind_only=behind
    )
    items = [
        NodeTrustShape(
            node_id=node.node_id,
            connected=node.connected,
            trust_version=node.trust_version,
            behind=node.trust_version < version,
            approver_set_epoch=node.approver_set_epoch,
            approver_set_sha256=None if node.approver_set_sha256 is None else node.approver_set_sha256.hex(),
            quorum_behind=(node.approver_set_epoch or 0, node.approver_set_sha256 or b"") != current_set_id,
        )
        for node in page
    ]
    return Page(items=items, next=next_cursor(page, limit, lambda last: last.node_id))


@router.post("/keys/{purpose}/prepare")
async def prepare(
    purpose: _Purpose,
    request: PrepareRequest,
    context: Context,
    caller: callers.Admin,
) -> RotatedShape:
    """Trust a new key in addition to the current one. It must be in the API's key folder."""
    rotated = await context.trust.prepare(
        purpose=purpose,
        public_der=bytes.fromhex(request.public_der),
        companion_der=bytes.fromhex(request.companion_der),
        asked_by=caller.name,
    )
    return _rotated_shape(rotated, purpose)


@router.post("/keys/{purpose}/switch")
async def switch(
    purpose: _Purpose,
    request: SwitchRequest,
    context: Context,
    caller: callers.Admin,
) -> RotatedShape:
    """Use the prepared key. Refused while some nodes do not trust it yet; the refusal names them."""
    rotated = await context.trust.switch(
        purpose=purpose, key_sha256=request.key_sha256, asked_by=caller.name, excepted=request.except_nodes
    )
    return _rotated_shape(rotated, purpose)


@router.post("/keys/{purpose}/retire")
async def retire(
    purpose: _Purpose,
    request: RetireRequest,
    context: Context,
    caller: callers.Admin,
) -> RotatedShape:
    """Stop trusting the replaced key. Refused while anything still depends on it; the refusal says what."""
    rotated = await context.trust.retire(purpose=purpose, asked_by=caller.name, excepted=request.except_nodes)
    return _rotated_shape(rotated, purpose)


def _rotated_shape(rotated: RotationResult, purpose: Purpose) -> RotatedShape:
    keys = [_key_shape(key) for key in rotated.keys if key.purpose is purpose]
    return RotatedShape(trust_version=rotated.version, keys=keys, left_behind=list(rotated.left_behind))


def _key_shape(key: TrustedKey) -> KeyShape:
    return KeyShape(
        purpose=key.purpose,
        key_sha256=key.key_sha256,
        stage=key.stage,
        first_version=key.first_version,
        changed_at=rfc3339(key.changed_at_ms),
    )
