"""Our own store of secrets: set, list and delete them, and encrypt them again (reseal) under another key."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from bettercompute.delivery.selectors import check_label
from bettercompute.protocol.limits import KIB
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.context import ServiceContext
from bettercompute.services.secrets.references import NAME_FORM, OWN_PREFIX, STORED_SCHEME
from bettercompute.services.secrets.sealing import EncryptedSecret, SecretKeyFile, key_ids
from bettercompute.store import secrets, stores
from bettercompute.store.database import Queries, Transaction
from bettercompute.text.quoting import shown

VALUE_BYTES_MAX: Final = 64 * KIB
SECRETS_MAX: Final = 10_000
# Recorded as the author of the control plane's own secrets.
OWN_AUTHOR: Final = "better-compute"
RESEAL_BATCH: Final = 100


@dataclass(frozen=True, slots=True)
class SecretStore:
    """Reads and writes encrypted secrets. Each API process has one instance."""

    keys: SecretKeyFile

    async def put(
        self, context: ServiceContext, *, name: str, value: bytes, labels: Mapping[str, str] | None, set_by: str
    ) -> bool:
        """Store a secret for nodes that carry these labels. Return whether it is new.

        If `labels` is None, the secret keeps its labels, so that a new value does not expose it to every node.
        """
        _check_name_and_size(name, value)
        for key, label in (labels or {}).items():
            check_label(key, label)
        async with context.database.transaction() as transaction:
            # Two processes must not each make a key file for the first secret.
            await secrets.lock(transaction)
            await self._ensure_key(transaction)
            sealed = self.keys.seal(name, value)
            if labels is None:
                before = await secrets.get(transaction, name=name)
                labels = {} if before is None else before.labels
            is_new = await secrets.put(
                transaction, name=name, sealed=sealed.sealed, key_id=sealed.key_id, labels=labels, updated_by=set_by
            )
            if is_new and await secrets.count(transaction) > SECRETS_MAX:
                raise refuse(Reason.BAD_REQUEST, f"there are {SECRETS_MAX} secrets, the limit: delete some first")
            await context.record(
                transaction,
                actor=set_by,
                action="secret.set",
                target=f"secret/{name}",
                details={"new": is_new, "labels": dict(labels)},
            )
        return is_new

    async def delete(self, context: ServiceContext, *, name: str, deleted_by: str) -> None:
        """Delete a secret. References to it get `not-found` from now on."""
        _check_name_and_size(name, b"")
        async with context.database.transaction() as transaction:
            for store in await stores.every(transaction, configured=None):
                if store.authorization == STORED_SCHEME + name:
                    fix = "set another value, or first give the backup storage another --login"
                    raise refuse(Reason.CONFLICT, f"secret {name} is the login of backup storage {store.name}: {fix}")
            if not await secrets.delete(transaction, name=name):
                raise refuse(Reason.NOT_FOUND, f"there is no secret {shown(name)}")
            await context.record(transaction, actor=deleted_by, action="secret.delete", target=f"secret/{name}")

    async def update_internal(
        self, context: ServiceContext, *, name: str, change: Callable[[bytes | None], bytes]
    ) -> bytes:
        """Apply `change` to one of the control plane's own secrets, then store and return the new value."""
        async with context.database.transaction() as transaction:
            await secrets.lock(transaction)
            await self._ensure_key(transaction)
            value = change(await self.value(transaction, name=name))
            await self.put_internal(transaction, name=name, value=value)
        return value

    async def put_internal(self, transaction: Transaction, *, name: str, value: bytes) -> None:
        """Store one of the control plane's own secrets in the caller's transaction."""
        await self.put_many_internal(transaction, {name: value})

    async def put_many_internal(self, transaction: Transaction, values: Mapping[str, bytes]) -> None:
        """Store several of the control plane's own secrets, by name, in one statement."""
        # Lock the table only if the key file may be missing or wrong, as for the first secret. Always locking it would
        # make all creations of instances wait for one another.
        if await secrets.one_used_key(transaction) not in key_ids(self.keys.keys()):
            await secrets.lock(transaction)
            await self._ensure_key(transaction)
        sealed = {name: self.keys.seal(name, value) for name, value in values.items()}
        rows = [(name, secret.sealed, secret.key_id) for name, secret in sealed.items()]
        await secrets.put_many(transaction, rows, updated_by=OWN_AUTHOR)

    async def value(self, queries: Queries, *, name: str) -> bytes | None:
        """Return the value of a secret. None: there is none. Raises Unavailable without its key."""
        found = await secrets.get(queries, name=name)
        if found is None:
            return None
        return self.keys.open(name, EncryptedSecret(sealed=found.sealed, key_id=found.key_id))

    async def reseal(self, context: ServiceContext, *, asked_by: str) -> int:
        """Seal all secrets under the first key, and return how many had another key. Safe to repeat."""
        count = 0
        while resealed := await context.database.retrying(self._reseal_batch):
            count += resealed
        async with context.database.transaction() as transaction:
            await context.record(
                transaction, actor=asked_by, action="secret.reseal", target="secrets", details={"resealed": count}
            )
        return count

    async def _reseal_batch(self, transaction: Transaction) -> int:
        keys = self.keys.keys()
        if not keys:  # without a key file, either no secret exists or `_ensure_key` raises
            await self._ensure_key(transaction)
            return 0
        page = await secrets.under_other_keys(transaction, key_id=keys[0].key_id, page_size=RESEAL_BATCH)
        for secret in page:
            value = self.keys.open(secret.name, EncryptedSecret(sealed=secret.sealed, key_id=secret.key_id))
            sealed = self.keys.seal(secret.name, value)
            await secrets.reseal(transaction, name=secret.name, sealed=sealed.sealed, key_id=sealed.key_id)
        return len(page)

    async def _ensure_key(self, transaction: Transaction) -> None:
        """Create the key file if it is missing. Raises Unavailable if stored secrets need a key that it lacks."""
        keys = self.keys.keys()
        used = await secrets.used_keys(transaction)
        if used - key_ids(keys):
            raise self.keys.missing_key_error()
        if not keys:
            self.keys.create()


def _check_name_and_size(name: str, value: bytes) -> None:
    if name.startswith(OWN_PREFIX):
        raise refuse(Reason.BAD_REQUEST, f"names that begin with {OWN_PREFIX} are reserved for the control plane")
    if re.fullmatch(NAME_FORM, name, re.ASCII) is None:
        raise refuse(
            Reason.BAD_REQUEST,
            f"{shown(name)} is not a valid secret name: use letters, digits, dots, dashes and underscores, at most 128",
        )
    if len(value) > VALUE_BYTES_MAX:
        raise refuse(
            Reason.BAD_REQUEST, f"the secret {name} has {len(value)} bytes, the limit is {VALUE_BYTES_MAX}: split it"
        )
