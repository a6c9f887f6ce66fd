"""Check who may run programs on nodes, and publish the keys with which nodes verify tunnel tickets.

A tunnel is a byte stream from an API client to a node, such as a shell. A node opens one only for a ticket: a token
that the control plane has signed. The node's spec is its desired state, and each version of it is a generation.

See docs/operate/access.md, "Programs on nodes", and docs/reference/threat-model.md, "Tunnels".
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import Final, Protocol

from cryptography.hazmat.primitives.asymmetric import ec

from bettercompute.delivery.access_section import open_section, with_ticket_keys
from bettercompute.protocol import messages
from bettercompute.services.context import ServiceContext
from bettercompute.services.specs import set_spec
from bettercompute.services.unknown_node import no_node
from bettercompute.session.tunnels import TunnelReason, refuse_tunnel
from bettercompute.store import controller_runs, specs, users
from bettercompute.store.api_tokens import Login

ISSUED_BY: Final = "better-compute"
"""The author that `specs history` shows for spec generations that only publish ticket keys."""
PUBLISHED_S: Final = 10.0
"""How long a node may take to accept new keys before the tunnel is refused."""
POLL_S: Final = 0.2


class Caller(Protocol):
    """The API token of a request: `api.auth.Principal`."""

    @property
    def name(self) -> str:
        """Return the name of the token."""
        ...

    @property
    def login(self) -> Login:
        """Return the account on a node that the token may run programs as."""
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class TicketSigner:
    """What `pki.tickets.sign_ticket` needs besides the request."""

    issuer: str
    key: ec.EllipticCurvePrivateKey = field(repr=False)
    now_s: int
    """The database's time, against which nodes validate tickets."""


def check_login(caller: Caller, *, root: bool) -> None:
    """Refuse with LOGIN_DENIED unless the token may run programs as the requested account: root or ordinary user."""
    needed = Login.ROOT if root else Login.USER
    if caller.login >= needed:
        return
    if owner_of(caller) is not None:
        raise refuse_tunnel(
            TunnelReason.LOGIN_DENIED,
            "the token of a customer opens tunnels to its own instances, and may neither list tunnels nor run programs "
            "on nodes: contact support",
        )
    may = "only as a node's ordinary user, not as root" if caller.login else "on no node"  # `Login.NONE` is falsy
    is_single_sign_on_user = caller.name.startswith(users.PREFIX)
    if is_single_sign_on_user:
        raise refuse_tunnel(
            TunnelReason.LOGIN_DENIED,
            f"{caller.name} may run programs {may}: an administrator can add you to a group with the login "
            f"{needed.name.lower()}; then sign in again",
        )
    raise refuse_tunnel(
        TunnelReason.LOGIN_DENIED,
        f"the token {caller.name} may run programs {may}: an administrator can create a suitable one with "
        f"`better-compute api-tokens create NAME --role operator --login {needed.name.lower()}`",
    )


def owner_of(caller: Caller) -> str | None:
    """Return the customer whose token this is. None: it is the provider's, as is every caller without `owner`."""
    owner: str | None = getattr(caller, "owner", None)
    return owner


async def ensure_ticket_keys(context: ServiceContext, *, node_id: str) -> TicketSigner:
    """Publish the ticket key to the node if it lacks it, wait until the node accepts it, and return the signer.

    Only the section `access` of the node's spec is changed. This function waits for that section alone: if another one
    fails, the spec as a whole never converges, and that is when operators most need a shell.

    Raises:
        Refused: SIGNING_OFF if the installation signs nothing; ACCESS_PENDING if the node does not accept the key in
            time; NOT_FOUND for an unknown node.
    """
    if context.signing is None:
        raise refuse_tunnel(
            TunnelReason.SIGNING_OFF,
            "this installation does not sign commands, and nodes open tunnels only for signed tickets: set "
            "`command_signing = true` in [pki] of the configuration of every api and worker process, and restart them",
        )
    signer = await context.signing.signer(context.database)
    key = signer.key.public_key()
    published_generation = 0
    if not await _has_keys(context, key, node_id=node_id):
        published = await set_spec(
            context, node_id=node_id, edit=_with_access, issued_by=ISSUED_BY, why="keys for tunnels to this node"
        )
        published_generation = published.generation
    try:
        async with asyncio.timeout(PUBLISHED_S):
            while not await _accepts_keys(context, key, node_id=node_id, published_in=published_generation):  # noqa: ASYNC110 - the gateway writes the report
                await asyncio.sleep(POLL_S)
    except TimeoutError:
        raise refuse_tunnel(
            TunnelReason.ACCESS_PENDING,
            f"node {node_id} has not accepted the keys for tunnels within {PUBLISHED_S:g} s: `better-compute specs "
            f"show {node_id}` shows the state of its section access; try again when it has converged",
        ) from None
    now_ms = await controller_runs.now_ms(context.database)
    return TicketSigner(issuer=context.trust_domain, key=signer.key, now_s=now_ms // 1000)


def _with_access(current: messages.NodeSpec) -> messages.NodeSpec:
    """Return the spec with a section `access`. `set_spec` fills in the keys."""
    if current.HasField("access"):
        return current
    spec = messages.NodeSpec()
    spec.CopyFrom(current)
    spec.access.CopyFrom(open_section())
    return spec


async def _has_keys(context: ServiceContext, key: ec.EllipticCurvePublicKey, *, node_id: str) -> bool:
    """Return whether the newest spec of the node lists the key."""
    newest = await specs.newest(context.database, node_id=node_id)
    if newest is None:
        raise await no_node(context.database, [node_id])
    return _spec_lists_key(newest.body, key, issuer=context.trust_domain)


async def _accepts_keys(
    context: ServiceContext, key: ec.EllipticCurvePublicKey, *, node_id: str, published_in: int
) -> bool:
    """Return whether the node has reported its section `access` as converged, in a generation that lists the key.

    `published_in` is the generation in which the caller has just published the key. 0: the spec had it already.
    """
    newest = await specs.newest(context.database, node_id=node_id)
    if newest is None:
        raise await no_node(context.database, [node_id])
    applied_generation = _converged_access_generation(newest.report)
    if applied_generation is None:
        return False
    if applied_generation == newest.generations.generation:
        return _spec_lists_key(newest.body, key, issuer=context.trust_domain)
    found = await specs.generation(context.database, node_id=node_id, number=applied_generation)
    if found is None:
        # Only a few generations written by the instances controller are kept, so on a busy host the reported one may
        # be deleted already. Then compare the numbers instead.
        return applied_generation >= published_in
    _, applied_body = found
    return _spec_lists_key(applied_body, key, issuer=context.trust_domain)


def _converged_access_generation(report: bytes) -> int | None:
    """Return the generation of the section `access` in a node's status report. None: it has not converged."""
    for state in messages.StatusReport.FromString(report).sections:
        if (state.section, state.convergence) == ("access", messages.SECTION_CONVERGENCE_CONVERGED):
            return state.generation
    return None


def _spec_lists_key(body: bytes, key: ec.EllipticCurvePublicKey, *, issuer: str) -> bool:
    """Return whether a stored spec has this key and issuer, so that publishing them would change nothing."""
    spec = messages.DesiredStateBody.FromString(body).full
    return spec.HasField("access") and with_ticket_keys(spec, key, issuer=issuer) == spec
