"""Give a host the access to a backup that it needs: the key of its chain, and the URLs of its files.

It also gives the URLs of the copies of OS images that are kept in backup storage. The caller, `broker.py`, derives
from the host's signed command or spec what the host is entitled to. See `BackupAccess`, and
docs/internals/backup-format.md.

A *chain* is a full backup with its incremental backups. It has the id of the full backup, and one age key pair: the
*recipient* is the public key and the *identity* the private key. A backup's files are numbered, and each is stored in
numbered *parts*. A *store* is backup storage. An *order* is the part of a command that tells a host to make a backup. A
*template* is a full backup from which other instances are created. A `ref` is the secret reference that the host
requests. The *recovery key* is a second age recipient, to which both the backup and its chain's identity are encrypted.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Collection
from typing import Final, NamedTuple

import pyrage

from bettercompute.object_storage import Store, StoreKind
from bettercompute.protocol import messages
from bettercompute.protocol.references import BACKUP_PREFIX, IMAGE_PREFIX
from bettercompute.services.secrets.errors import NoSecret, SecretError
from bettercompute.services.secrets.references import OWN_PREFIX
from bettercompute.services.secrets.stored import SecretStore
from bettercompute.services.store_addresses import Signer
from bettercompute.store import backups, image_copies, secrets
from bettercompute.store.backups import Backup
from bettercompute.store.database import Database, Queries, Transaction
from bettercompute.vms.backups.backup_chains import (
    ADDRESSES_AT_ONCE,
    ID_FORM,
    PART_BYTES,
    UEFI,
    list_small_file_formats,
    max_file_size_factor,
)

__all__ = ["BackupSecrets", "forget_key", "key_name"]

# After the prefix: `BACKUP_ID/recipient`, `BACKUP_ID/chain`, or `BACKUP_ID/FILE_NUMBER/FIRST_PART[/MD5]`.
_REF: Final = re.compile(
    rf"{re.escape(BACKUP_PREFIX)}({ID_FORM})/(?:(recipient|chain)|([0-9]{{1,2}})/([0-9]{{1,8}})(?:/([0-9a-f]{{32}}))?)",
    re.ASCII,
)
# After the prefix: `IMAGE_SHA256/COPY_NUMBER/FIRST_PART`.
_IMAGE_REF: Final = re.compile(rf"{re.escape(IMAGE_PREFIX)}([0-9a-f]{{64}})/([0-9]{{1,2}})/([0-9]{{1,8}})", re.ASCII)
# A stored file can be larger than its disk, for example by its qcow2 tables. So a host may upload twice the size.
_SIZE_MARGIN_FACTOR: Final = 2


class _BackupRef(NamedTuple):
    """A parsed reference. Absent values are 0 or empty."""

    backup_id: str
    keyword: str
    """`recipient` or `chain`. Empty: the reference names parts of a file."""
    file_number: int
    first_part: int
    md5: bytes
    """Of the first part."""


def key_name(chain_id: str) -> str:
    """Return the name of the secret that holds a chain's age identity."""
    return f"{OWN_PREFIX}backup.{chain_id}"


async def forget_key(transaction: Transaction, chain_id: str) -> None:
    """Delete the key of a chain whose files are gone."""
    await secrets.delete(transaction, name=key_name(chain_id))


class BackupSecrets:
    """Answers the references below `BACKUP_PREFIX`. `signer_of` takes the name of a store."""

    def __init__(
        self, database: Database, *, keys: SecretStore, signer_of: Callable[[str], Awaitable[tuple[Store, Signer]]]
    ) -> None:
        self._database = database
        self._keys = keys
        self._signer_of = signer_of

    async def for_writer(self, ref: str, order: messages.BackupOrder) -> messages.BackupAccess:
        """Answer a host that is making a backup. It never gets the private key (the age identity)."""
        backup_id, keyword, file_number, first_part, md5 = _parse(ref)
        # The host may get the public key of its backup's chain, and the URLs of that backup's parts.
        is_encrypted = bool(order.recovery_key)
        # An incremental backup joins the chain `order.chain_id`. A host that cannot make one makes a full backup,
        # which begins a new chain under its own id.
        is_own_chain = backup_id in (order.backup_id, order.chain_id)
        if keyword == "recipient" and is_encrypted and is_own_chain:
            return messages.BackupAccess(recipient=await self._recipient(backup_id, recovery_key=order.recovery_key))
        if keyword or backup_id != order.backup_id:
            raise _not_bound()
        backup = await backups.get(self._database, backup_id)
        # A backup with a `result` is finished, and a `doomed` one is about to be deleted.
        if backup is None or backup.result or backup.doomed or not _is_within_order(order, file_number, first_part):
            raise _not_bound()
        # A reference with an MD5 asks for the upload URL of that one part. Any other asks for a batch of URLs.
        parts_max = first_part + (1 if md5 else ADDRESSES_AT_ONCE)
        await backups.grant_parts(self._database, backup_id, number=file_number, count=parts_max)
        if md5:
            store, signer = await self._signer_of(backup.store)
            url = signer.address("PUT", store.part_name(backup_id, file_number, first_part), md5=md5)
            return messages.BackupAccess(put_urls=[url])
        return await self._part_urls(backup, file_number, first_part, writable=True)

    async def for_reader(self, ref: str, entitled: Collection[str], *, verifies: bool = False) -> messages.BackupAccess:
        """Answer a host that is to restore or verify the backups whose ids are in `entitled`.

        It asks either for a backup's key and manifests (`chain`), or for the URLs of a file's parts (no keyword).
        """
        backup_id, keyword, file_number, first_part, _ = _parse(ref)
        for entitled_id in entitled:
            chain = await backups.lineage(self._database, entitled_id)
            if not chain:  # the backup is not known
                continue
            entitled_backup = chain[-1]
            # A host that creates an instance from a template gets only the files that `_files_of_template` names.
            is_template = entitled_backup.is_template and not verifies
            if keyword == "chain" and backup_id == entitled_id:
                return await self._chain_access(backup_id, chain, is_template=is_template)
            if not keyword and (backup := _find_readable(chain, backup_id, file_number, is_template=is_template)):
                return await self._part_urls(backup, file_number, first_part, writable=False)
        raise _not_bound()

    async def for_image(self, ref: str, entitled: Collection[bytes]) -> messages.BackupAccess:
        """Answer a host that downloads a copy of an image. `entitled` has the hashes of its instance's images."""
        if (found := _IMAGE_REF.fullmatch(ref)) is None or (sha256 := bytes.fromhex(found[1])) not in entitled:
            raise NoSecret(SecretError.NOT_BOUND, "the instance does not name this image")
        copies = await image_copies.list_complete(self._database, sha256)
        copy_number, first_part = int(found[2]), int(found[3])
        if copy_number >= len(copies):  # an empty answer: there is no such copy
            return messages.BackupAccess()
        copy = copies[copy_number]
        store, signer = await self._signer_of(copy.store)
        names = [copy.part_name(store, first_part + offset) for offset in range(ADDRESSES_AT_ONCE)]
        urls = [signer.address("GET", name) for name in names]
        return messages.BackupAccess(get_urls=urls, authorization=signer.header, size_bytes=copy.size_bytes)

    async def _chain_access(self, backup_id: str, chain: list[Backup], *, is_template: bool) -> messages.BackupAccess:
        """Return the key and the manifests of a backup's `chain`, which begins with the full backup."""
        manifests = [backup.manifest for backup in chain]
        is_encrypted = bool(manifests[0].recipient)
        identity = await self._identity(self._database, chain[0].backup_id) if is_encrypted else ""
        if is_encrypted and not identity:
            raise NoSecret(SecretError.NOT_FOUND, f"the key of backup {backup_id} is gone: run `stores scan`")
        access = messages.BackupAccess(chain=manifests, identity=identity, is_template=is_template)
        for file_number, file in enumerate(access.chain[0].files):
            if is_template and file_number not in _files_of_template(manifests[0]):
                file.Clear()  # it stays in the list, because a file's position is its number in the store
        # Drop fields that the host does not need, or a long chain would exceed the size limit of a secret.
        for manifest in access.chain:
            manifest.order.ClearField("kept_guest")  # the guest's device layout and platform, which the spec has too
            manifest.order.ClearField("by_customer")
        # Put the last backup's platform back, because the spec may name a different one.
        if (guest := manifests[-1].order.kept_guest).HasField("platform"):
            access.chain[-1].order.kept_guest.platform.CopyFrom(guest.platform)
        return access

    async def _part_urls(
        self, backup: Backup, file_number: int, first_part: int, *, writable: bool
    ) -> messages.BackupAccess:
        """Return the URLs for a batch of a file's parts, beginning with `first_part`."""
        store, signer = await self._signer_of(backup.store)
        names = [
            store.part_name(backup.backup_id, file_number, first_part + offset) for offset in range(ADDRESSES_AT_ONCE)
        ]
        return messages.BackupAccess(
            get_urls=[signer.address("GET", name) for name in names],
            put_urls=[signer.address("PUT", name) for name in names] if writable else [],
            conditional=store.conditional,
            authorization=signer.header,
            signs_checksums=store.kind is StoreKind.S3,
        )

    async def _recipient(self, chain_id: str, *, recovery_key: str) -> str:
        """Return the public half of a chain's key, which is made when a host first needs it."""

        async def find_or_make(transaction: Transaction) -> str:
            if await backups.lock(transaction, chain_id) is None:
                raise _not_bound()
            if not (identity := await self._identity(transaction, chain_id)):
                identity = str(pyrage.x25519.Identity.generate())
                await self._keys.put_internal(transaction, name=key_name(chain_id), value=identity.encode())
                sealed = pyrage.encrypt(
                    identity.encode(), [pyrage.x25519.Recipient.from_str(recovery_key)], armored=True
                )
                await backups.set_sealed_key(transaction, chain_id, sealed.decode())
            return identity

        identity = await self._database.retrying(find_or_make)
        return str(pyrage.x25519.Identity.from_str(identity).to_public())

    async def _identity(self, queries: Queries, chain_id: str) -> str:
        return (await self._keys.value(queries, name=key_name(chain_id)) or b"").decode()


def _is_within_order(order: messages.BackupOrder, file_number: int, first_part: int) -> bool:
    """Return whether the ordered backup can have such a file, and such a part of it.

    Without a bound, a host could fill the store, and make the deletion of its backup endless.
    """
    files_max = len(order.disk_bytes) + len(list_small_file_formats(order))
    file_bytes_max = _SIZE_MARGIN_FACTOR * max_file_size_factor(order) * max(order.disk_bytes, default=0)
    return file_number < files_max and first_part * PART_BYTES <= file_bytes_max


def _find_readable(chain: list[Backup], backup_id: str, file_number: int, *, is_template: bool) -> Backup | None:
    """Return the backup `backup_id` if a host that is entitled to `chain` may read this file of it."""
    # A template is a full backup, so `chain` has no other, and `chain[0]` is the template itself.
    if is_template and file_number not in _files_of_template(chain[0].manifest):
        return None
    # An incremental backup needs the files of the earlier ones too.
    return next((backup for backup in chain if backup.backup_id == backup_id), None)


def _files_of_template(manifest: messages.BackupManifest) -> set[int]:
    """Return the numbers of the files that a host may read from a template.

    These are the root disk (0) and the UEFI variables, from which the host copies the boot entries.
    """
    return {0, *(number for number, file in enumerate(manifest.files) if file.format == UEFI)}


def _parse(ref: str) -> _BackupRef:
    if (found := _REF.fullmatch(ref)) is None:
        raise _not_bound()
    return _BackupRef(
        backup_id=found[1],
        keyword=found[2] or "",
        file_number=int(found[3] or 0),
        first_part=int(found[4] or 0),
        md5=bytes.fromhex(found[5] or ""),
    )


def _not_bound() -> NoSecret:
    """Return the refusal of a reference that the host's command or spec does not entitle it to."""
    return NoSecret(SecretError.NOT_BOUND, "the host was not told to make, restore or verify this backup")
