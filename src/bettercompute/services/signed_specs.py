"""The spec that entitles a node to secrets and tokens.

The signature is verified: a row in the database proves nothing.
"""

from __future__ import annotations

from bettercompute.pki import intent, trust
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.store import specs
from bettercompute.store import trust as stored_trust
from bettercompute.store.database import Queries


async def verified_spec(queries: Queries, *, node_id: str, now_ms: int) -> messages.NodeSpec:
    """Return a node's newest spec. Raises `Refused` unless it was signed for this node."""
    signed = await specs.signed(queries, node_id=node_id)
    bundle = await stored_trust.current(queries)
    roots = () if bundle is None else trust.read_own(bundle.signed_bundle).content.command_roots
    if signed is None or signed.signature is None or not roots:
        raise refuse(Reason.BAD_PROOF, "it is missing or unsigned")
    body = messages.DesiredStateBody.FromString(signed.body)
    desired = messages.DesiredState(body=signed.body, signature=messages.Signature.FromString(signed.signature))
    intent.check_desired_state(desired, body, roots=roots, now_ms=now_ms)
    if body.node_id != node_id:
        raise refuse(Reason.BAD_PROOF, "it was signed for another node")
    return body.full
