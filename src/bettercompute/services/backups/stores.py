"""Add, change and remove backup storage. Each is tested before it is saved. See docs/vms/stores.md."""

from __future__ import annotations

import re
from typing import Final
from urllib.parse import urlsplit

import pyrage

from bettercompute.errors import Refused, Unavailable
from bettercompute.object_storage import CONFIGURED, Store, StoreKind
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.services.backups import chains, store_checks, trial
from bettercompute.services.context import ServiceContext
from bettercompute.services.images import copy_checks
from bettercompute.services.secrets.references import STORED_SCHEME
from bettercompute.services.secrets.rules import check_node_access
from bettercompute.services.store_client import StoreClient
from bettercompute.store import backup_plans, backups, image_copies, stores
from bettercompute.store.database import Transaction
from bettercompute.text.quoting import shown
from bettercompute.vms.backups.backup_chains import AFTER_ALL_IDS

__all__ = ["check_name", "client_of", "make_default", "remove", "save", "try_out"]

_STORES_MAX: Final = 100
_SAMPLED: Final = 5
_NAME: Final = re.compile(r"[a-z0-9][a-z0-9._-]{0,62}")
# A host with an optional port, and up to four path segments. No user name, query or fragment.
_URL: Final = re.compile(r"https?://[A-Za-z0-9.:\[\]-]{1,260}(?:/[A-Za-z0-9_~-][A-Za-z0-9._~-]{0,127}){0,4}/?")
_REGION: Final = re.compile(r"[A-Za-z0-9_-]{1,64}")


def check_name(name: str, *, noun: str) -> None:
    """Refuse what cannot name a store or a plan."""
    if not _NAME.fullmatch(name) or name in (CONFIGURED, "none"):
        raise _refuse(
            f"{shown(name)} cannot name a {noun}: use up to 63 lower-case letters, digits, dots, hyphens and "
            f"underscores, but not `none` or `{CONFIGURED}`"
        )


def client_of(context: ServiceContext, store: Store) -> StoreClient:
    """Return the client of a store."""
    if context.open_store is None:
        raise Unavailable("this api process reads no secrets, so not the backup storage's login: use another")
    return context.open_store(store)


async def try_out(context: ServiceContext, store: Store) -> list[str]:
    """Refuse storage that is misconfigured, does not work, or would give one host access to another's backups.

    Return warnings about one that passes.
    """
    if store.name == CONFIGURED:
        raise _refuse(f"backup storage {CONFIGURED} is that of [instances] in the configuration: change it there")
    check_name(store.name, noun="store")
    check_address(store)
    check_recovery_key(store.recovery_key)
    # `is_signed`: hosts get only signed URLs. `authorization` is a reference to the secret with the login.
    if store.is_signed and not store.authorization:
        raise _refuse(
            "the backup storage has no login: store it with `better-compute secrets set NAME`, and give --login"
        )
    if store.authorization and "://" not in store.authorization:
        # It may be the login itself, so it is not quoted.
        raise _refuse(
            f"--login takes a reference such as {STORED_SCHEME}NAME: store it with `better-compute secrets set`"
        )
    if store.authorization:
        await check_node_access(
            context.database, [store.authorization], node_ids=[], allowed=context.allowed_references
        )
    try:
        warnings = await trial.run(client_of(context, store), world=context.world)
        await _check_has_backups(context, store)
    except Unavailable as error:  # passed on, it would make the caller retry as if the API were down
        raise conflict(Code.BACKUP_STORAGE_UNUSABLE, error.message) from None
    return [f"{warning.problem}: {warning.fix}" for warning in warnings]


async def save(context: ServiceContext, transaction: Transaction, store: Store, *, is_new: bool, asked_by: str) -> None:
    """Save storage that has passed `try_out`. Adding the same one again changes nothing."""
    # `configured=None` leaves out the storage from the configuration file.
    others = {existing.name: existing for existing in await stores.every(transaction, configured=None)}
    saved = others.pop(store.name, None)
    if saved == store:
        return
    for other in others.values():
        if other.url.rstrip("/") == store.url.rstrip("/"):
            raise conflict(Code.IN_USE, f"backup storage {other.name} has this address", "use that, or another folder")
    if len(others) >= _STORES_MAX:
        raise conflict(
            Code.LIMIT_REACHED, f"backup storage is set up in {_STORES_MAX} places, which is the limit", "remove one"
        )
    if not is_new:
        await stores.update(transaction, store)
    elif not await stores.insert(transaction, store):
        fix = f"choose another name, or run `better-compute stores set {store.name}`"
        raise conflict(Code.NAME_TAKEN, f"different backup storage is already named {store.name}", fix)
    await context.record(
        transaction,
        actor=asked_by,
        action="store.add" if is_new else "store.set",
        target=f"store/{store.name}",
        details={"url": store.url, "login": store.authorization, "recovery_key": store.recovery_key},
    )


async def make_default(context: ServiceContext, transaction: Transaction, name: str, *, asked_by: str) -> None:
    """Make this the storage for migrations, and for backups without a plan."""
    await stores.prefer(transaction, name)
    await context.record(transaction, actor=asked_by, action="store.default", target=f"store/{name}")


async def remove(context: ServiceContext, transaction: Transaction, name: str, *, asked_by: str) -> None:
    """Forget a store that holds no backup or image, and that no plan uses."""
    if (await chains.store_named(context, transaction, name)).name == CONFIGURED:
        raise _refuse(f"backup storage {CONFIGURED} is that of [instances] in the configuration: remove it there")
    if plans := [plan.name for plan in (await backup_plans.every(transaction)).values() if plan.store == name]:
        raise conflict(
            Code.IN_USE, f"plan {plans[0]} uses backup storage {name}", "give it another --store, or remove it"
        )
    if contents := (await stores.contents(transaction)).get(name):
        # `copies` also counts the backups without a name, such as those that are being deleted.
        fix = "remove them with `better-compute images remove`" if contents.backups else "wait until they are deleted"
        raise conflict(
            Code.IN_USE, f"backup storage {name} holds backups ({contents.backups or contents.copies:,})", fix
        )
    if count := sum(copy.store == name for copy in await image_copies.list_all(transaction)):
        fix = "remove those images and their instances; a copy is deleted a day after its last use"
        raise conflict(Code.IN_USE, f"backup storage {name} holds copies of images ({count:,})", fix)
    await stores.delete(transaction, name)
    await context.record(transaction, actor=asked_by, action="store.remove", target=f"store/{name}")


async def _check_has_backups(context: ServiceContext, store: Store) -> None:
    """Refuse a new address that lacks the storage's files, because all its backups would be found damaged."""
    before = await stores.named(context.database, store.name, configured=None)
    if before is None or before.url == store.url:
        return
    listed = await backups.listed_between(context.database, store=store.name, after="", last=AFTER_ALL_IDS)
    client = client_of(context, store)
    fix = "copy the files there first, or add that address under another name"
    for backup in (await backups.get_many(context.database, listed[:_SAMPLED])).values():
        if fault := await store_checks.damage_of(client, backup):
            raise conflict(Code.BACKUP_STORAGE_UNUSABLE, f"the new address lacks backup {backup.image} ({fault})", fix)
    copies = [candidate for candidate in await image_copies.list_all(context.database) if candidate.store == store.name]
    # A `doomed` copy is being deleted. Of each sampled copy, only the length of its last part is checked.
    usable_copies = [candidate for candidate in copies if candidate.is_complete and not candidate.doomed]
    for copy in usable_copies[:_SAMPLED]:
        if fault := await copy_checks.describe_length_mismatch(client, copy, [copy.part_count - 1]):
            raise conflict(Code.BACKUP_STORAGE_UNUSABLE, f"the new address lacks the copy of an image ({fault})", fix)


def check_address(store: Store) -> None:
    """Refuse a malformed URL or region."""
    example = "https://s3.example.com/BUCKET" if store.kind is StoreKind.S3 else "https://store.example.com/backups"
    try:
        is_valid = bool(_URL.fullmatch(store.url)) and urlsplit(store.url).port != 0
    except ValueError:
        is_valid = False
    if not is_valid:  # it is not quoted, because it may hold a password
        raise _refuse(f"the backup storage's address is no plain URL without user and query: write it as {example}")
    if store.kind is StoreKind.S3 and not _REGION.fullmatch(store.region):
        raise _refuse(f"{shown(store.region)} is no region: give one such as us-east-1")


def check_recovery_key(text: str) -> None:
    """Refuse what is not a public key of the encryption tool `age`."""
    if "SECRET-KEY" in text.upper():
        raise _refuse("the recovery key is the secret one, which must stay offline: give the public key, age1...")
    try:
        pyrage.x25519.Recipient.from_str(text)
    except pyrage.RecipientError:
        raise _refuse(
            "--recovery-key is no age public key, or has a typo: `age-keygen -o recovery.key` makes one, and "
            "`age-keygen -y recovery.key` prints it again"
        ) from None


def _refuse(message: str) -> Refused:
    return refuse(Reason.BAD_REQUEST, message)
