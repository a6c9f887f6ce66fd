"""Derive BMC passwords, and recover a password whose rotation a database restore has lost. See docs/metal/bmc.md.

A password is derived from a key in `secrets.key`, the machine's name and a counter. After a restore, a *search* begins
for each machine: every BMC command tries the stored password and one *candidate*, a password that a lost rotation may
have set. The results of these commands are not signed, so the search deletes only passwords that can be derived again.
"""

from __future__ import annotations

import base64
import itertools
import re
from collections.abc import Collection, Sequence
from typing import Final, NamedTuple

from bettercompute.metal.bmc_password_length import SHORT_PASSWORD_CHARACTERS
from bettercompute.protocol.kinds import MINUTE_MS
from bettercompute.services.context import ServiceContext
from bettercompute.services.machines.lookup import refuse_each
from bettercompute.services.secrets import machines as machine_secrets
from bettercompute.services.secrets.references import STORED_SCHEME
from bettercompute.services.secrets.sealing import SealingKey
from bettercompute.services.secrets.stored import SecretStore
from bettercompute.store import bmc_passwords, bmcs
from bettercompute.store.bmc_passwords import Candidate, Search
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.machines import MachineSummary
from bettercompute.text.quantities import format_duration

__all__ = [
    "DERIVED",
    "abort_rotation_if_too_long",
    "check_found",
    "check_not_refused",
    "check_pause",
    "derive_next",
    "end_search",
    "note_login",
    "offer_candidates",
    "restart_searches",
    "sought",
]

DERIVED: Final = "bmc-rotated."
"""The prefix of the names of the secrets that hold derived passwords."""

# What the password rules of BMCs ask for: each kind of character, a letter first, and no character twice in a row.
# A change of this rule changes the derived passwords, so a search would miss an earlier release's passwords.
_VALID_PASSWORD: Final = re.compile(rb"(?=.*[a-z])(?=.*[A-Z])(?=.*[0-9])(?=.*[_-])(?!.*(.)\1)[A-Za-z].*")
# An iDRAC blocks at the third wrong login, and forgets earlier wrong logins after this time.
_PAUSE_MS: Final = 10 * MINUTE_MS
_REASON: Final = "password-sought"
_RUN_STATUS_FIX: Final = "first run `better-compute machines power NAME status` until it succeeds"


class _Derivation(NamedTuple):
    """The inputs that derive one of a machine's passwords."""

    number: int
    key: SealingKey
    is_short: bool


async def derive_next(transaction: Transaction, secrets: SecretStore, *, name: str) -> bytes:
    """Return a password that this machine's BMC has never been sent."""
    number = await bmc_passwords.next_number(transaction, machine=name)
    is_short = await bmc_passwords.needs_short_password(transaction, machine=name)
    return _derive(_keys(secrets)[0], name, number, is_short=is_short)


async def abort_rotation_if_too_long(transaction: Transaction, machine: MachineSummary) -> None:
    """End a rotation whose password the BMC cannot hold. If that was a derived one, the next is shorter."""
    new = machine.bmc_next_password_ref
    await bmcs.set_passwords(
        transaction, name=machine.name, password_ref=machine.bmc_password_ref, next_password_ref=""
    )
    await machine_secrets.delete_referenced(transaction, [new])
    if new.startswith(machine_secrets.reference(DERIVED)):
        await bmc_passwords.mark_needs_short_password(transaction, machine=machine.name)


async def sought(queries: Queries, machines: Sequence[MachineSummary]) -> dict[str, Search]:
    """Return the unfinished password searches by machine name. Passwords in Vault are never rotated or sought."""
    names = [machine.name for machine in machines if machine.bmc and machine.bmc_password_ref.startswith(STORED_SCHEME)]
    searches = await bmc_passwords.searches(queries, names=names)
    return {name: search for name, search in searches.items() if not search.found}


async def check_pause(queries: Queries, machine: MachineSummary) -> None:
    """Refuse a login that could lock the account. A locked BMC would refuse the right password too."""
    search = (await sought(queries, [machine])).get(machine.name)
    if search is not None and search.refused_ago_ms is not None and search.refused_ago_ms < _PAUSE_MS:
        whole_minutes_ago = search.refused_ago_ms // MINUTE_MS
        left = format_duration(_PAUSE_MS - whole_minutes_ago * MINUTE_MS)
        refuse_each(
            _REASON,
            {machine.name: "its BMC has refused a login since a restore, and one more could lock the account"},
            cure=f"ask again in {left} to try the next derived password, or store one that you know with "
            "`better-compute machines add NAME --bmc-password-file FILE --replace-passwords`",
        )


async def check_not_refused(queries: Queries, machines: Sequence[MachineSummary]) -> None:
    """Refuse a workflow that would only repeat a wrong login."""
    names = [name for name, search in (await sought(queries, machines)).items() if search.refused_ago_ms is not None]
    refuse_each(_REASON, dict.fromkeys(names, "its BMC has refused a login since a restore"), cure=_RUN_STATUS_FIX)


async def check_found(queries: Queries, machine: MachineSummary) -> None:
    """Refuse a rotation until the current password is known, because `bmc.rotate` cannot try a candidate."""
    problem = "its BMC may have got another password after the backup that was restored"
    refuse_each(_REASON, dict.fromkeys(await sought(queries, [machine]), problem), cure=_RUN_STATUS_FIX)


async def offer_candidates(
    context: ServiceContext, transaction: Transaction, secrets: SecretStore | None, machines: Sequence[MachineSummary]
) -> None:
    """Store the next candidate of each machine that needs one. The caller holds `machines.lock`."""
    searches = await sought(transaction, [summary for summary in machines if not summary.bmc_candidate_ref])
    if secrets is None or not searches:
        return
    keys = _keys(secrets)
    candidates = []
    new_secrets = {}
    for machine in (summary for summary in machines if summary.name in searches):
        choice = _next_choice(machine, searches[machine.name], keys)
        if isinstance(choice, str):  # the reference of a password that is stored already
            candidates.append(Candidate(machine=machine.name, reference=choice))
            continue
        number, key, is_short = choice
        secret_name = DERIVED + context.world.ids.uuid7()
        new_secrets[secret_name] = _derive(key, machine.name, number, is_short=is_short)
        reference = machine_secrets.reference(secret_name)
        candidates.append(Candidate(machine=machine.name, reference=reference, number=number))
    await machine_secrets.put_many(transaction, secrets, new_secrets)
    await bmc_passwords.set_candidates(transaction, candidates)


async def note_login(transaction: Transaction, machine: MachineSummary, *, tried: Collection[str], worked: str) -> None:
    """Record a login attempt. `worked` is the `tried` reference that logged in, or empty if all were refused."""
    name = machine.name
    candidate = machine.bmc_candidate_ref
    search = (await bmc_passwords.searches(transaction, names=[name])).get(name)
    alternative = candidate or machine.bmc_next_password_ref
    # Ignore the result of a command that was sent with earlier passwords, and a result that contradicts its command.
    tried_current_passwords = set(tried) == {machine.bmc_password_ref, alternative}
    names_untried_password = bool(worked) and worked not in tried
    if search is None or not tried_current_passwords or names_untried_password:
        return
    was_dropped = await bmc_passwords.drop_candidate(transaction, name=name, reference=candidate)
    if not was_dropped:  # a concurrent transaction has replaced the candidate
        return
    # `kept_refs` are former passwords that a candidate has displaced. They stay, because the result may be forged.
    kept_refs = set(search.kept_refs)
    if candidate and worked == candidate:
        kept_refs = (kept_refs | {machine.bmc_password_ref, machine.bmc_next_password_ref}) - {candidate, ""}
        await bmcs.set_passwords(transaction, name=name, password_ref=candidate, next_password_ref="")
    elif candidate not in kept_refs:
        await machine_secrets.delete_referenced(transaction, [candidate])
    # `refusals` selects the next candidate, so it rises only if an alternative to the stored password was tried.
    refusals = 0 if worked else search.refusals + (1 if alternative else 0)
    await bmc_passwords.note_login(
        transaction, machine=name, found=bool(worked), refusals=refusals, kept_refs=sorted(kept_refs)
    )


async def restart_searches(transaction: Transaction, machines: Sequence[MachineSummary]) -> None:
    """Delete what the searches have stored, because the passwords of these machines are replaced or removed."""
    searches = await bmc_passwords.searches(transaction, names=[machine.name for machine in machines])
    if not searches:
        return
    kept = [reference for search in searches.values() for reference in search.kept_refs]
    await bmc_passwords.set_candidates(transaction, [Candidate(machine=name, reference="") for name in searches])
    await machine_secrets.delete_referenced(transaction, [*kept, *(machine.bmc_candidate_ref for machine in machines)])
    await bmc_passwords.restart_searches(transaction, names=list(searches))


async def end_search(transaction: Transaction, machine: MachineSummary) -> None:
    """End a machine's search, because a signed result has named its password."""
    await restart_searches(transaction, [machine])
    await bmc_passwords.end_search(transaction, machine=machine.name)


def _next_choice(machine: MachineSummary, search: Search, keys: Sequence[SealingKey]) -> str | _Derivation:
    """Return the next candidate: the reference of a stored password, or the inputs to derive a password.

    After the last candidate the search starts over, because a locked BMC may have refused the right one.
    """
    # "" means no candidate. A command then tries both passwords of the unfinished rotation.
    choices: list[str | _Derivation] = [""] if machine.bmc_next_password_ref else []
    numbers = range(search.first_number, search.last_number + 1)
    choices += [_Derivation(number, key, is_short=search.is_short) for number in numbers for key in keys]
    choices += search.kept_refs
    # The restore may also have lost the fact that this BMC takes only short passwords.
    if not search.is_short and not machine.bmc.startswith("ipmi"):
        choices += [_Derivation(number, key, is_short=True) for number in numbers for key in keys]
    return choices[search.refusals % len(choices)]


def _keys(secrets: SecretStore) -> Sequence[SealingKey]:
    if not (keys := secrets.keys.keys()):
        raise secrets.keys.missing_key_error()
    return keys


def _derive(key: SealingKey, name: str, number: int, *, is_short: bool) -> bytes:
    """Derive a password of 16 characters, the most that every IPMI BMC takes, or a shorter one if `is_short`."""
    purpose, length = ("bmc-short-password", SHORT_PASSWORD_CHARACTERS) if is_short else ("bmc-password", 16)
    digests = (key.derive(f"{purpose} {name} {number} {attempt}") for attempt in itertools.count())
    passwords = (base64.urlsafe_b64encode(digest)[:length] for digest in digests)
    return next(password for password in passwords if _VALID_PASSWORD.fullmatch(password))
