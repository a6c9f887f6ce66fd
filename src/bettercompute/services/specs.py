"""Publish the desired state of a node. The API, the controller and the simulator all use this module."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from bettercompute.delivery.access_section import with_ticket_keys
from bettercompute.delivery.desired_state import next_generation
from bettercompute.delivery.spec_generations import SpecContext, changed_sections, compose
from bettercompute.delivery.spec_parts import replace_part
from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.context import ServiceContext
from bettercompute.services.unknown_node import no_node
from bettercompute.store import specs
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.signing import Signing, signer_of
from bettercompute.store.specs import LockedSpec


@dataclass(frozen=True, slots=True, kw_only=True)
class SpecResult:
    """The spec of a node after a request. `changed` names the sections that the request changed."""

    generation: int
    before_generation: int
    changed: tuple[str, ...]
    spec: messages.NodeSpec


async def set_spec(
    context: ServiceContext,
    *,
    node_id: str,
    edit: Callable[[messages.NodeSpec], messages.NodeSpec],
    issued_by: str,
    why: str = "",
    expected_generation: int | None = None,
    dry_run: bool = False,
) -> SpecResult:
    """Apply `edit` to the current spec and publish the result, unless nothing changed.

    Raises `Refused` for an unknown node, or if the node's generation is not `expected_generation`.
    """
    async with context.database.transaction() as transaction:
        return await set_spec_in(
            context,
            transaction,
            node_id=node_id,
            edit=edit,
            issued_by=issued_by,
            why=why,
            expected_generation=expected_generation,
            dry_run=dry_run,
        )


async def set_spec_in(
    context: ServiceContext,
    transaction: Transaction,
    *,
    node_id: str,
    edit: Callable[[messages.NodeSpec], messages.NodeSpec],
    issued_by: str,
    why: str = "",
    expected_generation: int | None = None,
    dry_run: bool = False,
) -> SpecResult:
    """Like `set_spec`, but in the caller's transaction."""
    locked = await specs.lock(transaction, node_id=node_id)
    if locked is None:
        raise await no_node(transaction, [node_id])
    before_generation = locked.generations.generation
    current = messages.NodeSpec() if locked.body is None else locked.body.full
    spec = await with_access_rules(transaction, edit(current), signing=context.signing, issuer=context.trust_domain)
    changed = changed_sections(current, spec)
    result = SpecResult(generation=before_generation, before_generation=before_generation, changed=changed, spec=spec)
    if locked.body is not None and not changed:
        return result
    if expected_generation not in {None, before_generation}:
        raise _stale_generation_error(node_id, expected=expected_generation, found=before_generation)
    if dry_run:
        return result
    generation = await publish(
        transaction,
        locked,
        spec,
        node_id=node_id,
        trust_domain=context.trust_domain,
        signing=context.signing,
        issued_by=issued_by,
        why=why,
    )
    await context.record(
        transaction,
        actor=issued_by,
        action="spec.set",
        target=f"node/{node_id}",
        why=why,
        details={"generation": generation, "before": before_generation, "changed": list(changed)},
    )
    return SpecResult(generation=generation, before_generation=before_generation, changed=changed, spec=spec)


async def publish(
    transaction: Transaction,
    locked: LockedSpec,
    spec: messages.NodeSpec,
    *,
    node_id: str,
    trust_domain: str,
    signing: Signing | None,
    issued_by: str,
    why: str,
) -> int:
    """Publish the next generation of a locked node and return its number.

    The `access` section gets the current keys for tunnel tickets, so that a replaced worker key opens no tunnel.
    """
    signer = await signer_of(signing, transaction)
    if signer is not None:
        spec = with_ticket_keys(spec, signer.key.public_key(), issuer=trust_domain)
    spec_context = SpecContext(
        node_id=node_id,
        trust_domain=trust_domain,
        generation=next_generation(locked.generations),
        issued_at_ms=locked.now_ms,
    )
    new = compose(spec, before=locked.body, of=spec_context, signer=signer)
    await specs.publish(transaction, new, node_id=node_id, issued_at_ms=locked.now_ms, issued_by=issued_by, why=why)
    return new.generation


def with_sections(current: messages.NodeSpec, sections: Mapping[str, messages.NodeSpec | None]) -> messages.NodeSpec:
    """Return a copy of `current` with some parts replaced.

    `sections` maps the name of a section or field to the spec to copy it from. None removes that part.
    """
    spec = messages.NodeSpec()
    spec.CopyFrom(current)
    for name in sorted(sections):  # a whole section before its single fields
        replace_part(spec, name, source=sections[name])
    return spec


async def with_access_rules(
    queries: Queries, spec: messages.NodeSpec, *, signing: Signing | None, issuer: str
) -> messages.NodeSpec:
    """Return the spec with the current keys for tunnel tickets in its section `access`, if it has one."""
    if signing is None:
        if spec.access.ops and not spec.access.ticket_jwks:
            raise refuse(
                Reason.BAD_REQUEST,
                "spec: access.ops has no effect here, because this installation does not sign commands: leave it out, "
                "or set `command_signing = true` in [pki] of the control plane's configuration first",
            )
        return spec
    if not spec.HasField("access"):
        return spec
    signer = await signing.signer(queries)
    return with_ticket_keys(spec, signer.key.public_key(), issuer=issuer)


def _stale_generation_error(node_id: str, *, expected: int | None, found: int) -> Refused:
    return refuse(
        Reason.CONFLICT,
        f"the spec of node {node_id} is at generation {found}, not {expected}: someone else has changed it; "
        f"`spec diff {node_id}` shows the change; then set yours again on top of generation {found}",
    )
