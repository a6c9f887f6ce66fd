"""Keep blocks and specs consistent, in the transactions that write specs. See docs/vms/null-routes.md.

Every new spec gets the blocks (null routes) of its addresses here, so requests and workflows need not handle blocks. A
spec also keeps the blocks of addresses that the instance has given up, because an attack does not end when its target
gets another address.

A spec is *adopted* if it comes from a host's report and has replaced the database's version. A `Learned` is a spec
(`entry`) that is about to be stored. A *lease* is an IPv4 address or an IPv6 prefix of an instance.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Literal

from bettercompute import telemetry
from bettercompute.models.times import rfc3339
from bettercompute.protocol import messages
from bettercompute.services.context import ServiceContext
from bettercompute.store import address_blocks, address_uses, recovery
from bettercompute.store.address_blocks import Block
from bettercompute.store.database import Transaction
from bettercompute.store.instances import Instance
from bettercompute.vms.network import blocks, floating
from bettercompute.vms.sections import Learned

__all__: list[str] = []


async def sync_blocks_with_specs(
    context: ServiceContext,
    transaction: Transaction,
    items: Sequence[Learned],
    *,
    node_id: str,
    before: Mapping[str, Instance],
    by: str,
) -> None:
    """Add blocks to new specs, and record the blocks of adopted ones. Call it before the specs are stored."""
    for item in items:
        spec = item.entry
        old = before.get(spec.instance_id)
        previous = messages.InstanceSpec() if old is None else old.entry
        if spec.state == messages.INSTANCE_STATE_DELETED:
            continue
        if item.adopted:
            await _adopt_reported_blocks(transaction, spec, previous, node_id=node_id)
        elif spec.changed_at_ms != previous.changed_at_ms:
            # An allocation is an instance's placement on one host, and a recovery gives it a new one.
            if spec.instance_id == previous.instance_id and spec.allocation_id != previous.allocation_id:
                await _block_replacement_addresses(context, transaction, spec, previous, node_id=node_id, by=by)
            found = await address_blocks.get(transaction, {*blocks.public_leases(spec), *blocks.enforced_blocks(spec)})
            blocks.set_blocks(spec, (block.message for block in found.values()))
        # Record which blocks each allocation carries, so that lifting one finds every spec that has it.
        has_changed = (spec.allocation_id, spec.blocks) != (previous.allocation_id, previous.blocks)
        if (spec.blocks or previous.blocks) and has_changed:
            await address_blocks.record_spec_blocks(transaction, spec.allocation_id, spec.blocks)


async def publish_and_audit(
    context: ServiceContext,
    transaction: Transaction,
    block: Block,
    verb: Literal["block", "unblock"],
    *,
    owner: str,
    holder: messages.InstanceSpec | None,
    node_id: str | None,
    by: str,
    why: str,
) -> None:
    """Publish the event of a block or of its end, and write the audit entry."""
    payload = {
        "prefix": str(block.prefix),
        "reason": block.reason,
        "until": rfc3339(block.until_ms),
        "owner": owner,
        "instanceId": None if holder is None else holder.instance_id,
        "instanceName": None if holder is None else holder.name,
        "by": by,
    }
    event_type = telemetry.EVENT_ADDRESS_BLOCKED if verb == "block" else telemetry.EVENT_ADDRESS_UNBLOCKED
    await context.announce(transaction, event_type, payload, node_id=node_id)
    await context.record(
        transaction,
        actor=by,
        action=f"address.{verb}",
        target=f"address/{blocks.format_prefix(block.prefix)}",
        why=why,
        details={"owner": owner, "instance_id": payload["instanceId"], "until": payload["until"]},
        node_ids=[] if node_id is None else [node_id],
    )


async def _block_replacement_addresses(
    context: ServiceContext,
    transaction: Transaction,
    spec: messages.InstanceSpec,
    previous: messages.InstanceSpec,
    *,
    node_id: str,
    by: str,
) -> None:
    """Block the new addresses that replace blocked ones in a recovery, so that a host failure lifts no block."""
    old, new = set(floating.public_leases(previous)), set(floating.public_leases(spec))
    for former in (await address_blocks.get(transaction, old - new)).values():
        for prefix in (lease for lease in new - old if lease.version == former.prefix.version):
            # `origin` is the address that was blocked directly. It is None in that address's own block.
            origin = former.origin or former.prefix
            at_ms = spec.changed_at_ms
            block = replace(former, prefix=prefix, since_ms=at_ms, changed_at_ms=at_ms, origin=origin)
            await address_blocks.put(transaction, block)
            why = f"it replaces {blocks.format_prefix(former.prefix)} in a recovery"
            await publish_and_audit(
                context, transaction, block, "block", owner=spec.owner, holder=spec, node_id=node_id, by=by, why=why
            )


async def _adopt_reported_blocks(
    transaction: Transaction, spec: messages.InstanceSpec, previous: messages.InstanceSpec, *, node_id: str
) -> None:
    """Update the stored blocks from a spec that a host has reported, to recover changes that a restore has lost.

    Root on a host can report any spec. So unless the database was just restored, a report cannot lift or change a
    block, or block the address of another host's instance.
    """
    if spec.blocks == previous.blocks:
        return
    reported_blocks = blocks.enforced_blocks(spec)
    stored_blocks = await address_blocks.get(transaction, {*reported_blocks, *blocks.enforced_blocks(previous)})
    # `doubts` are the topics that no admin has confirmed since the last database restore.
    was_just_restored = recovery.Topic.CHANGES in await recovery.doubts(transaction)
    if was_just_restored:
        for prefix, block in stored_blocks.items():
            was_lifted_after_backup = prefix not in reported_blocks and block.changed_at_ms < spec.changed_at_ms
            if was_lifted_after_backup:
                await address_blocks.delete(transaction, prefix)
    else:
        used_on_other_hosts = {
            use.prefix for use in await address_uses.lasting(transaction, [*reported_blocks]) if use.node_id != node_id
        }
        reported_blocks = {
            prefix: reported
            for prefix, reported in reported_blocks.items()
            if prefix not in stored_blocks and prefix not in used_on_other_hosts
        }
    for reported in reported_blocks.values():
        await address_blocks.put(transaction, Block.reported(reported, node_id=node_id))
