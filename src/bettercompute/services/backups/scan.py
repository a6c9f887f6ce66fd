"""Compare a store with the database, which may have been restored. See docs/reference/after-a-restore.md.

The storage's operator can write any manifest, so only one that a node of this installation has signed is adopted.

A manifest is the file that describes a backup. To adopt a backup is to recreate its database rows from the manifest. A
chain is a full backup with its incremental backups, and has one encryption key, an age identity. A manifest holds that
key sealed, which means encrypted to the operator's recovery key. A backup is `doomed` once it is to be deleted.

A manifest's `order` is the request that the host made the backup for, and its `recipient` is the chain's public key.
A finished backup is listed as an image.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count
from typing import Final

import pyrage
from cryptography import x509

from bettercompute.delivery.commands import CommandState
from bettercompute.errors import Refused
from bettercompute.models.labels import HIDDEN_KEY, RESCANNED_KEY
from bettercompute.object_storage import Store
from bettercompute.pki import attestation, certificates, rotation
from bettercompute.pki.rotation import Purpose
from bettercompute.protocol import messages
from bettercompute.protocol.envelopes import command_update_input
from bettercompute.protocol.statuses import Code, conflict
from bettercompute.services.backups import audits, chains
from bettercompute.services.backups.stores import client_of
from bettercompute.services.context import ServiceContext
from bettercompute.services.images import copy_checks
from bettercompute.services.secrets.backups import key_name
from bettercompute.services.secrets.stored import SecretStore
from bettercompute.services.store_client import StoreClient
from bettercompute.store import backup_audits, backups, images, lost_time, stores, trust
from bettercompute.store.database import Transaction
from bettercompute.text.quoting import printable
from bettercompute.vms import entries
from bettercompute.vms.backups import backup_chains, backup_manifests
from bettercompute.vms.backups.backup_chains import AFTER_ALL_IDS
from bettercompute.vms.backups.backup_manifests import Stored
from bettercompute.vms.images import images as image_rules
from bettercompute.vms.images import licences
from bettercompute.vms.labels import TitleAndLabels
from bettercompute.workflows import copying
from bettercompute.workflows.backup_plans import ACTOR_PREFIX

__all__ = ["Findings", "scan"]

_LISTED_MAX: Final = 1_000
# A request stops after this time, even in the middle of a page.
_PAGE_MS: Final = 10_000
# A host signs within the command's lifetime, with a certificate that was valid then.
_SIGNED_WITHIN_DAYS: Final = 9
_DAY_MS: Final = 86_400_000


@dataclass(slots=True, kw_only=True)
class Findings:
    """What one page of a scan has found."""

    adopted: list[str] = field(default_factory=list)
    damaged: list[str] = field(default_factory=list)
    sealed_keys: dict[str, str] = field(default_factory=dict)
    """The encrypted keys that the database lacks, by chain id."""
    skipped: dict[str, str] = field(default_factory=dict)
    """Why a manifest was not adopted, by its backup's id."""
    next: str | None = None
    """The `after` for the next page. None: the scan is complete."""
    image_copies: list[str] = field(default_factory=list)
    """The hashes of the images whose copies the database had forgotten."""


class _KeyMissing(Exception):
    """A chain's key is unknown. `Findings.sealed_keys` has it, for the caller to unseal."""


async def scan(
    context: ServiceContext, store: Store, *, secrets: SecretStore, after: str, keys: Mapping[str, str], asked_by: str
) -> Findings:
    """Adopt the backups whose ids follow `after`, and mark those that are gone.

    `keys` has the chains' keys that the caller has unsealed, by chain id.
    """
    if not store.is_signed:
        problem = f"backup storage {store.name} has a shared password, so it must not list its files"
        raise conflict(
            Code.BACKUP_STORAGE_UNUSABLE, problem, "only S3 and backup storage with signed addresses are scanned"
        )
    database, clock = context.database, context.world.clock
    client = client_of(context, store)
    listed, has_more = await client.manifests(after=after)
    page_ids = listed[:_LISTED_MAX]
    has_next_page = bool(listed) and (has_more or len(listed) > _LISTED_MAX)
    last_id = page_ids[-1] if has_next_page else AFTER_ALL_IDS
    in_store = set(page_ids)
    rows = await backups.get_many(database, sorted(in_store))
    # A restored database may have a backup's row from before its upload ended, without the host's result. Such a backup
    # is adopted too, unless its deletion has begun.
    known = {backup_id for backup_id, row in rows.items() if row.result or row.doomed}
    unknown = in_store - known
    in_database = set(await backups.listed_between(database, store=store.name, after=after, last=last_id))
    missing_in_store = in_database - in_store
    authorities = rotation.trusted(await trust.keys(database), Purpose.NODE_CA)
    roots = [certificates.load_certificate(key.public_der) for key in authorities]
    findings = Findings(next=None if last_id == AFTER_ALL_IDS else last_id)
    page = _Page(context, client, secrets, keys, roots, asked_by, findings)
    until_ms = clock.monotonic_ms() + _PAGE_MS
    for backup_id in sorted(unknown | missing_in_store):
        if backup_id in unknown:
            await page.try_adopt(backup_id)
        else:
            await page.audit_missing(backup_id)
        if clock.monotonic_ms() > until_ms:
            findings.next = backup_id
            break
    if findings.next is None:  # this was the last page
        findings.image_copies = await copy_checks.record_forgotten_uploads(database, client)
        async with database.transaction() as transaction:
            await stores.mark_scanned(transaction, store.name)
            await context.record(transaction, actor=asked_by, action="store.scan", target=f"store/{store.name}")
    return findings


@dataclass(frozen=True, slots=True)
class _Page:
    """The work on one page of a scan."""

    context: ServiceContext
    client: StoreClient
    secrets: SecretStore
    keys: Mapping[str, str]
    roots: Sequence[x509.Certificate]
    asked_by: str
    findings: Findings

    async def try_adopt(self, backup_id: str) -> None:
        """Adopt a backup, or note in the findings why that is not possible."""
        try:
            await self._adopt(backup_id, depth=0)
        except _KeyMissing:
            pass  # `findings.sealed_keys` already reports it
        except Refused as refused:
            self.findings.skipped[backup_id] = refused.message

    async def audit_missing(self, backup_id: str) -> None:
        """Rewrite the lost manifest of a known backup, or mark the backup as damaged if its files are gone too."""
        database = self.context.database
        if (backup := await backups.get(database, backup_id)) is None or backup.image is None:
            return
        # An audit checks that the files exist. Start one from the first file, and take its first step here.
        await backup_audits.request(database, [backup_id], is_due=True)
        await audits.advance_audits(self.context, self.client, [replace(backup, audited_parts=0)])
        if (audited := await backups.get(database, backup_id)) is not None and audited.damage:
            names = await backups.dependants(database, backup_id)
            self.findings.damaged += [name for name in names if name not in self.findings.damaged]

    async def _adopt(self, backup_id: str, *, depth: int) -> None:
        """Adopt a backup after its parents. `depth` is 0 for the listed backup, 1 for its parent, and so on."""
        database = self.context.database
        known = await backups.get(database, backup_id)
        if known is not None and known.result and not known.doomed and known.store == self.client.store.name:
            return
        name = self.client.store.manifest_name(backup_id)
        # A backup that is being deleted, or that the database has in other storage, counts as missing here.
        counts_as_missing = known is not None and (known.doomed or known.store != self.client.store.name)
        content = None if counts_as_missing else await self.client.read(name, bytes_max=backup_manifests.BYTES_MAX)
        if content is None or depth > backup_chains.INCREMENTS_MAX:
            raise _skipped("a backup that it needs is gone" if depth else "it has just been deleted")
        stored = backup_manifests.read(content)
        manifest = self._verified(stored, backup_id)
        if manifest.incremental:
            await self._adopt(manifest.order.parent_id, depth=depth + 1)
        self.findings.adopted.append(
            await database.retrying(partial(self._store_backup_and_image, stored=stored, manifest=manifest))
        )

    def _verified(self, stored: Stored, backup_id: str) -> messages.BackupManifest:
        """Return the manifest, or refuse one that is unsigned, another backup's, or has invalid values."""
        claimed = stored.manifest
        order = claimed.order
        result = messages.InstanceSnapshotResult.FromString(stored.result)
        signature = messages.Signature.FromString(stored.signature)
        signed_bytes = command_update_input(
            command_id=stored.command_id, state=CommandState.SUCCEEDED, result=stored.result
        )
        now_ms = self.context.world.clock.now_ms()
        find_signer = partial(
            attestation.signer_certificate,
            signature,
            signed_bytes,
            node_id=stored.node_id,
            roots=self.roots,
            trust_domain=self.context.trust_domain,
        )
        has_plausible_time = 0 < order.asked_at_ms <= now_ms + _DAY_MS
        # The time of signing is unknown, so try the certificate once for each day on which the host may have signed.
        times_ms = (min(order.asked_at_ms + days * _DAY_MS, now_ms) for days in range(_SIGNED_WITHIN_DAYS))
        if not has_plausible_time or not any(find_signer(now_ms=at_ms) for at_ms in times_ms):
            raise _skipped("no node of this installation has signed it")
        disks = {key: entries.checked_disk(size) for key, size in backup_chains.disks_of(claimed).items()}
        manifest = chains.manifest_in(result, order, disks)
        if manifest is None or order.backup_id != backup_id or order.firmware not in ("bios", "uefi"):
            raise _skipped("its manifest is not that of this backup")
        image_rules.check_name(order.image)
        entries.check_stored_owner(order.owner)
        licences.check_names(order.licences)
        return manifest

    async def _store_backup_and_image(
        self, transaction: Transaction, *, stored: Stored, manifest: messages.BackupManifest
    ) -> str:
        """Store the backup's row and its image, and return the image's name. A taken name gets a number."""
        # Copy the order, so that the signed manifest stays unchanged.
        order = messages.BackupOrder.FromString(manifest.order.SerializeToString())
        if not manifest.incremental:  # the host may have made a full backup although the order names a parent
            order.parent_id = ""
        store, node_id = self.client.store.name, stored.node_id
        await backups.add(
            transaction, order, store=store, node_id=node_id, workflow_id="", command_id=stored.command_id
        )
        if (row := await backups.lock(transaction, order.backup_id)) is not None and row.image is not None:
            return row.image  # another scan was quicker
        if manifest.recipient and not manifest.incremental:
            await self._store_chain_key(transaction, stored, manifest)
        await backups.set_result(transaction, manifest, result=stored.result, signature=stored.signature)
        result = messages.InstanceSnapshotResult.FromString(stored.result)
        # List the backup as an image, which has the URL, size and hash of each disk.
        disk_copies = copying.streamed(manifest, sha256=result.sha256.hex())
        manual_creator = printable(order.by_customer.asked_by) or self.asked_by
        created_by = ACTOR_PREFIX + order.plan if order.plan else manual_creator
        image_named = partial(chains.image_of, copies=disk_copies, order=order, created_by=created_by)
        name = order.image
        numbers = count(2)
        while not await images.insert(transaction, _with_title_and_labels(image_named(name), order)):
            name = f"{order.image[:56]}-{next(numbers)}"
        await images.backdate(transaction, name, created_at_ms=order.asked_at_ms)
        await lost_time.bill_backup_from_creation(transaction, name)
        # Link the backup to the image, so that it is kept as long as the image exists.
        if not await backups.give_to_image(transaction, order.backup_id, image=name):
            raise _skipped("it is being deleted")
        return name

    async def _store_chain_key(
        self, transaction: Transaction, stored: Stored, manifest: messages.BackupManifest
    ) -> None:
        """Store the key of the chain that this full backup begins. Raise `_KeyMissing` if it must be unsealed first."""
        chain_id = manifest.order.backup_id
        identity = (
            self.keys.get(chain_id) or (await self.secrets.value(transaction, name=key_name(chain_id)) or b"").decode()
        )
        if not identity:
            self.findings.sealed_keys[chain_id] = stored.sealed_key
            raise _KeyMissing
        # The sealed key is not signed, so check it against the signed recipient. Otherwise the storage's operator could
        # substitute a key, and read the chain's next incremental backups.
        try:
            is_right = str(pyrage.x25519.Identity.from_str(identity).to_public()) == manifest.recipient
        except pyrage.IdentityError:
            is_right = False
        if not is_right:
            raise _skipped("the key in its manifest is not the one that its host has signed")
        await self.secrets.put_internal(transaction, name=key_name(chain_id), value=identity.encode())
        await backups.set_sealed_key(transaction, chain_id, stored.sealed_key)


def _with_title_and_labels(image: images.NewImage, order: messages.BackupOrder) -> images.NewImage:
    """Restore the title and labels of a customer's backup, by which Terraform finds it."""
    by_customer = order.by_customer
    labels = {key: value for key, _, value in (label.partition("=") for label in by_customer.labels)}
    checked = TitleAndLabels(title=by_customer.title, labels=labels)
    # The database may also have lost the customer's token that made the backup. Without `HIDDEN_KEY`, the OpenStack API
    # would then hide the image as a backup that the provider made. `RESCANNED_KEY` warns that later tags are lost.
    marks = {HIDDEN_KEY: "false", RESCANNED_KEY: "true"} if by_customer.title else {}
    return replace(image, title=checked.title, labels=marks | labels, origin_name=printable(by_customer.origin_name))


def _skipped(why: str) -> Refused:
    return conflict(Code.BACKUP_STORAGE_UNUSABLE, why)
