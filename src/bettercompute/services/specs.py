"""Publish the desired state of a node. The API, the controller and the simulator all use this module.

A node's desired state is its *spec*, which consists of *sections* such as `host` and `access`. Each published version
is a numbered *generation*. It may come with a *patch*, which holds only the changes since the previous generation.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Final

from bettercompute.delivery.access_section import with_ticket_keys
from bettercompute.delivery.desired_state import next_generation
from bettercompute.delivery.spec_generations import NewGeneration, SpecContext, changed_sections, compose, spec_sha256
from bettercompute.delivery.spec_parts import HOSTED_SECTIONS, replace_part
from bettercompute.errors import Refused
from bettercompute.pki.intent import IntentSigner
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services import audit_content
from bettercompute.services.context import ServiceContext
from bettercompute.services.unknown_node import no_node
from bettercompute.store import audit, specs
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.signing import Signing, signer_of
from bettercompute.store.specs import LockedSpec

CONTROLLER: Final = specs.CONTROLLER
# A patch costs a second signature. For many nodes at once, that is worth it only if their specs are this large.
_BULK_PATCH_FROM_BYTES: Final = 4_096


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

    Raises `Refused` for an unknown node, or if somebody has set its spec since `expected_generation`.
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
    results = await set_specs_in(
        context,
        transaction,
        {node_id: edit},
        issued_by=issued_by,
        why=why,
        expected_generation=expected_generation,
        dry_run=dry_run,
    )
    return results[node_id]


async def set_specs_in(
    context: ServiceContext,
    transaction: Transaction,
    edits: Mapping[str, Callable[[messages.NodeSpec], messages.NodeSpec]],
    *,
    issued_by: str,
    why: str = "",
    expected_generation: int | None = None,
    dry_run: bool = False,
) -> dict[str, SpecResult]:
    """Like `set_spec_in`, with an edit for each of many nodes. A refusal for one node publishes nothing.

    The number of statements does not depend on the number of nodes.
    """
    locked_specs = await specs.lock_many(transaction, node_ids=list(edits))
    if unknown := sorted(edits.keys() - locked_specs.keys()):
        raise await no_node(transaction, unknown)
    signer = None  # loaded at its first use, and then shared by all nodes
    results: dict[str, SpecResult] = {}
    generations: dict[str, NewGeneration] = {}
    audit_values: dict[str, object] = {}
    # Most nodes of a fleet have equal specs, and describing a change for the audit log costs as much as signing it.
    # So the descriptions are cached by the hashes of the old and the new spec.
    audit_values_by_hashes: dict[tuple[bytes, bytes], object] = {}
    for node_id, locked in locked_specs.items():
        before_generation = locked.generations.generation
        current = messages.NodeSpec() if locked.body is None else locked.body.full
        spec = edits[node_id](current)
        if context.signing is None:
            _check_unsigned_access(spec)
        elif spec.HasField("access"):  # it lists the keys whose tunnel tickets the node accepts
            signer = signer or await context.signing.signer(transaction)
            spec = with_ticket_keys(spec, signer.key.public_key(), issuer=context.trust_domain)
        changed = changed_sections(current, spec)
        generation = before_generation
        is_first_spec = locked.body is None
        if is_first_spec or changed:
            if expected_generation is not None and expected_generation != before_generation:
                await _check_not_set_since(transaction, node_id, expected=expected_generation)
            check_written_by_hand(spec, changed)
            # The check above refuses writing the section `site`. This one refuses removing it while it is needed.
            if "site" in changed and _has_boot_entries(current):
                raise _site_refused()
            if not dry_run:
                signer = signer or await signer_of(context.signing, transaction)
                new = _compose(
                    locked, spec, node_id=node_id, trust_domain=context.trust_domain, signer=signer, bulk=len(edits) > 1
                )
                generations[node_id] = new
                generation = new.generation
                hashes = (spec_sha256(current), new.spec_sha256)
                if hashes not in audit_values_by_hashes:
                    audit_values_by_hashes[hashes] = audit_content.of_spec_change(current, spec)
                audit_values[node_id] = audit_values_by_hashes[hashes]
        results[node_id] = SpecResult(
            generation=generation, before_generation=before_generation, changed=changed, spec=spec
        )
    await _check_hosted_sections(transaction, results)
    if generations:
        now_ms = next(iter(locked_specs.values())).now_ms
        await specs.publish_many(transaction, generations, issued_at_ms=now_ms, issued_by=issued_by, why=why)
        details = {
            f"node/{node_id}": _audit_details(result, values=audit_values[node_id])
            for node_id, result in results.items()
            if node_id in generations
        }
        await audit.record_each(
            transaction, details, actor=issued_by, action="spec.set", why=why, draw_id=context.world.ids.uuid7
        )
    return results


def _audit_details(result: SpecResult, *, values: object) -> dict[str, object]:
    return {
        "generation": result.generation,
        "before": result.before_generation,
        "changed": list(result.changed),
        "values": values,
    }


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
    new = _compose(locked, spec, node_id=node_id, trust_domain=trust_domain, signer=signer)
    await specs.publish(transaction, new, node_id=node_id, issued_at_ms=locked.now_ms, issued_by=issued_by, why=why)
    return new.generation


def _compose(
    locked: LockedSpec,
    spec: messages.NodeSpec,
    *,
    node_id: str,
    trust_domain: str,
    signer: IntentSigner | None,
    bulk: bool = False,
) -> NewGeneration:
    spec_context = SpecContext(
        node_id=node_id,
        trust_domain=trust_domain,
        generation=next_generation(locked.generations),
        issued_at_ms=locked.now_ms,
    )
    patch_from_bytes = _BULK_PATCH_FROM_BYTES if bulk else 0
    try:
        return compose(spec, before=locked.body, of=spec_context, signer=signer, patch_from_bytes=patch_from_bytes)
    except Refused as refused:
        message = f"the spec of node {node_id}: {refused.message}"
        raise Refused(message, status=refused.status, reason=refused.reason) from None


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
        _check_unsigned_access(spec)
        return spec
    if not spec.HasField("access"):
        return spec
    signer = await signing.signer(queries)
    return with_ticket_keys(spec, signer.key.public_key(), issuer=issuer)


def _check_unsigned_access(spec: messages.NodeSpec) -> None:
    """Refuse access rules without keys for tunnel tickets. An installation that does not sign has no key to add."""
    if spec.access.ops and not spec.access.ticket_jwks:
        raise refuse(
            Reason.BAD_REQUEST,
            "spec: access.ops has no effect here, because this installation does not sign commands: leave it out, "
            "or set `command_signing = true` in [pki] of the control plane's configuration first",
        )


async def _check_hosted_sections(queries: Queries, results: Mapping[str, SpecResult]) -> None:
    changing = [node_id for node_id, result in results.items() if set(result.changed) & set(HOSTED_SECTIONS)]
    if changing and (hosts := await specs.hosts(queries, node_ids=changing)):
        raise refuse(
            Reason.CONFLICT,
            f"node {hosts[0]} hosts instances or bookings, so the control plane writes its sections instances and "
            "devices: leave them out, and use `better-compute instances` and `better-compute bookings`",
        )


def check_written_by_hand(spec: messages.NodeSpec, changed: Collection[str]) -> None:
    """Refuse a hand-written spec with entries that only the control plane may write.

    The node would obey them, so any operator could run guests and reset GPUs on nodes that are not enabled for that.
    """
    if "site" in changed and spec.HasField("site"):
        raise _site_refused()
    if "devices" in changed and spec.devices.cleared:
        raise refuse(
            Reason.BAD_REQUEST, "spec: only the control plane clears faults: use `better-compute capacity enable --gpu`"
        )
    if "devices" in changed and any(entry.changed_at_ms for entry in spec.devices.assignments):
        raise refuse(
            Reason.BAD_REQUEST,
            "spec: only the control plane writes devices with `changed_at_ms`: use `better-compute bookings create`",
        )
    if "instances" in changed and spec.instances.blocks:
        problem = "spec: only the control plane writes null routes"
        raise refuse(Reason.BAD_REQUEST, problem, fix="use `better-compute addresses block`")
    if "instances" in changed and any(entry.changed_at_ms for entry in spec.instances.instances):
        raise refuse(
            Reason.BAD_REQUEST,
            "spec: only the control plane writes instances with `changed_at_ms`: use `better-compute instances create`",
        )


def _has_boot_entries(spec: messages.NodeSpec) -> bool:
    """Return whether the section `site` has boot entries that workflows rely on. If not, it may be removed."""
    section = messages.site.SiteSpec()
    spec.site.Unpack(section)
    # With its `token_ref`, the site agent requests a join string for each boot of the machine.
    return any(entry.token_ref for entry in section.boot_entries)


def _site_refused() -> Refused:
    return refuse(
        Reason.BAD_REQUEST,
        "spec: only the control plane writes the section site, which boots machines: leave it out, and use "
        "`better-compute machines inspect`, `deploy` or `wipe`",
    )


async def _check_not_set_since(queries: Queries, node_id: str, *, expected: int) -> None:
    """Refuse if anyone but the controller has published a generation after `expected`.

    The controller's generations are no conflict, because they undo no operator's work.
    """
    newest = await specs.newest(queries, node_id=node_id)
    assert newest is not None, "its row is locked"
    current = newest.generations.generation
    # `set_generation` is the last generation that the controller did not publish.
    if newest.set_generation <= expected <= current:
        return
    raise refuse(
        Reason.CONFLICT,
        f"the spec of node {node_id} is at generation {current}, not {expected}: someone else has changed it; "
        f"`specs diff {node_id}` shows the change; then set yours again on top of generation {current}",
    )
