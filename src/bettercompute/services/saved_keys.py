"""The public SSH keys that a customer has saved under names. See docs/vms/ssh-keys.md.

An instance gets a copy of a key, so it is not affected when the key is removed.
"""

from __future__ import annotations

from collections.abc import Sequence

from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_SAVED_SSH_KEYS
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.services import owners
from bettercompute.services.context import ServiceContext
from bettercompute.store import saved_keys
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.saved_keys import SavedKey
from bettercompute.text.quoting import shown
from bettercompute.vms import entries
from bettercompute.vms.guest import ssh_keys
from bettercompute.vms.guest.ssh_keys import PublicKey

__all__: list[str] = []


async def add(
    context: ServiceContext, transaction: Transaction, text: str, *, name: str = "", owner: str, added_by: str
) -> SavedKey:
    """Save the one public key in a pasted text. Saving it again under its name changes nothing.

    Without a name, it is named after its comment, or else after its type and data.
    """
    line, key = _parse_one_key(text)
    entries.check_owner(owner)
    if name:
        entries.check_key_name(name)
    await owners.admit(transaction, owner)
    await saved_keys.lock_owner(transaction, owner)
    others = {
        other.name: other
        for other in await saved_keys.page(transaction, owner=owner, after="", page_size=MAX_SAVED_SSH_KEYS)
    }
    # This key's own name does not count as taken, so that a repeated request finds the key that it has saved.
    names_of_other_keys = {other.name for other in others.values() if other.public_key != line}
    name = name or _default_name(key, taken=names_of_other_keys)
    if (namesake := others.get(name)) is not None:
        if _without_comment(namesake.public_key) == _without_comment(line):
            return namesake
        raise conflict(
            Code.NAME_TAKEN, f"an SSH key is already named {name}", "choose another name, or remove it first"
        )
    if len(others) >= MAX_SAVED_SSH_KEYS:
        raise conflict(
            Code.LIMIT_REACHED, f"{MAX_SAVED_SSH_KEYS} SSH keys are saved, which is the limit", "remove one first"
        )
    saved = await saved_keys.insert(
        transaction,
        key_id=context.world.ids.uuid7(),
        owner=owner,
        name=name,
        key_type=key.type,
        fingerprint=key.fingerprint,
        public_key=line,
        original_text=text,
    )
    await _record(context, transaction, saved, actor=added_by, action="ssh-key.add")
    return saved


async def remove(context: ServiceContext, transaction: Transaction, key: SavedKey, *, removed_by: str) -> None:
    """Remove a saved key."""
    if await saved_keys.delete(transaction, key.key_id):
        await _record(context, transaction, key, actor=removed_by, action="ssh-key.remove")


async def remove_all(context: ServiceContext, transaction: Transaction, owner: str, *, removed_by: str) -> None:
    """Remove an owner's keys, so that the next customer of that name does not inherit them."""
    for key in await saved_keys.page(transaction, owner=owner, after="", page_size=MAX_SAVED_SSH_KEYS):
        await remove(context, transaction, key, removed_by=removed_by)


async def find(queries: Queries, name: str, *, owner: str | None) -> SavedKey:
    """Return an owner's key. None searches all owners, and "" is the owner of the instances that have no customer."""
    found = await saved_keys.named(queries, name, owner=owner)
    if len(found) > 1:
        raise conflict(Code.NAME_AMBIGUOUS, f"several owners have an SSH key {shown(name)}", "add --owner")
    if not found:
        whose = "there is"
        if owner is not None:
            whose = f"{owner} has" if owner else "instances without an owner have"
        problem, fix = f"{whose} no saved SSH key {shown(name)}", "`better-compute ssh-keys list` shows them"
        raise refuse(Reason.NOT_FOUND, problem, fix=fix, customer_fix="check its name, or save it first")
    return found[0]


async def resolve(queries: Queries, keys: Sequence[str], names: Sequence[str], *, owner: str) -> list[str]:
    """Return `keys` and an owner's saved keys with these `names`, as lines of `authorized_keys`."""
    saved = [(await find(queries, name, owner=owner)).public_key for name in names]
    return entries.parse_ssh_keys([*keys, *saved])


async def set_spec_keys(
    queries: Queries, entry: messages.InstanceSpec, keys: Sequence[str], names: Sequence[str]
) -> None:
    """Replace a spec's SSH keys with `keys` and the saved keys of its owner that have these `names`."""
    entry.ssh_authorized_keys[:] = await resolve(queries, keys, names, owner=entry.owner)
    entry.ssh_key_names[:] = dict.fromkeys(names)


def _parse_one_key(text: str) -> tuple[str, PublicKey]:
    try:
        # `never` is the verb in the error about a private key: "it was not stored".
        lines = list(dict.fromkeys(ssh_keys.parse(text, never="stored")))
    except ValueError as error:
        problem, _, fix = str(error).partition(": ")
        raise refuse(Reason.BAD_REQUEST, problem, fix=fix) from None
    if len(lines) > 1:
        raise refuse(Reason.BAD_REQUEST, f"these are {len(lines)} keys", fix="save each under a name of its own")
    [line] = entries.parse_ssh_keys(lines)
    key = ssh_keys.parse_key_line(line)
    assert key is not None, "it was parsed"
    # Nobody could log in with a certificate or a DSA key, and the customer would notice only after ordering a VM.
    if key.is_certificate:
        raise refuse(Reason.BAD_REQUEST, "this is a certificate", fix="give the .pub file without -cert in its name")
    if key.type == "ssh-dss":
        problem = "this is a DSA key, which SSH servers no longer take"
        raise refuse(Reason.BAD_REQUEST, problem, fix="make another with `ssh-keygen -t ed25519`")
    return line, key


def _without_comment(line: str) -> str:
    """Return a key line without its trailing comment, which can differ between exports of the same key."""
    key = ssh_keys.parse_key_line(line)
    return line.removesuffix(key.comment if key else "").rstrip()


def _default_name(key: PublicKey, *, taken: set[str]) -> str:
    if entries.is_key_name(key.comment) and key.comment not in taken:
        return key.comment
    digest = "".join(filter(str.isalnum, key.fingerprint.removeprefix("SHA256:")))
    # The short key type and the start of the fingerprint, such as `ed25519-Ab3dEf9h`.
    short_type = key.type.removeprefix("ssh-").partition("-")[0]
    return f"{short_type[:16]}-{digest[:8]}"


async def _record(context: ServiceContext, queries: Queries, key: SavedKey, *, actor: str, action: str) -> None:
    details = {"owner": key.owner, "type": key.key_type, "fingerprint": key.fingerprint}
    await context.record(queries, actor=actor, action=action, target=f"ssh-key/{key.name}", details=details)
