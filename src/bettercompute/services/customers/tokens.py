"""The tokens that customers make themselves, and the links that sign them in. See docs/customers/self-service.md.

Their names end with `:OWNER`, which no provider's token can have. So no name reveals another customer.

A sign-in link has a one-time code that opens a session. That session gets its rights from a token named `link+ROLE`,
whose secret nobody knows.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from bettercompute.delivery.selectors import OWNER_LABEL
from bettercompute.protocol import tokens
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.services import api_sessions, api_tokens, owners
from bettercompute.services.context import ServiceContext
from bettercompute.services.customers import accounts
from bettercompute.store import api_sessions as stored_sessions
from bettercompute.store import api_tokens as stored_tokens
from bettercompute.store import controller_runs
from bettercompute.store.api_sessions import Session
from bettercompute.store.api_tokens import ApiToken
from bettercompute.store.database import Queries, Transaction
from bettercompute.text.quoting import shown

__all__ = ["add_link", "create", "display_name", "find", "link_code", "use_link"]

_TOKENS_MAX: Final = 100
_DAY_MS: Final = 86_400_000
# Subtracted from lifetimes, because time passes between reading the database's clock and inserting the token.
_MARGIN_MS: Final = 1_000
# In token names, a slash marks a user's token and a tilde a successor token, so both are replaced in the owner's name.
# Names stay unique, because no owner's name contains the replacement characters.
_OWNER_ESCAPES: Final = str.maketrans("/~", "!=")


async def create(
    context: ServiceContext,
    transaction: Transaction,
    *,
    owner: str,
    name: str,
    role: str,
    lifetime_ms: int | None,
    created_by: str,
    secret: bytes,
    ends_at_ms: int | None = None,
    lasting_days: int = 0,
) -> ApiToken:
    """Create a self-service token that expires by `ends_at_ms`, the end of the token or session that asks for it.

    With `lasting_days`, the new token may outlast the session, but not the token that opened it (`created_by`).
    Revoking `created_by` then also revokes the new token and its descendants. A token that is created in the session
    of a sign-in link is always revoked with its creator in this way.
    """
    await owners.admit(transaction, owner)  # locks the customer's row, and refuses a suspended customer
    creator = await stored_tokens.hold_unrevoked(transaction, name=created_by)
    if creator is None:
        raise refuse(Reason.UNAUTHENTICATED, "your token has been revoked: sign in again")
    existing = await stored_tokens.of_owner(transaction, owner)
    if len(existing) >= _TOKENS_MAX:
        problem = f"{owner} has {_TOKENS_MAX} tokens that are valid or less than a day old, which is the limit"
        raise conflict(Code.LIMIT_REACHED, problem, "revoke some")
    inserted_at_ms = await controller_runs.now_ms(transaction) + _MARGIN_MS
    # The shortest of these lifetimes applies. Without any, the token never expires.
    limits_ms = [] if lifetime_ms is None else [lifetime_ms]
    if creator.expires_at_ms is not None:
        limits_ms.append(creator.expires_at_ms - inserted_at_ms)
    if lasting_days:
        limits_ms.append(lasting_days * _DAY_MS)
    elif ends_at_ms is not None:
        limits_ms.append(ends_at_ms - inserted_at_ms)
    is_from_link = creator.name.startswith("link+")
    token, _ = await api_tokens.create(
        context,
        name=_name_for(name, owner),
        role=role,
        lifetime_ms=min(limits_ms, default=None),
        labels={},
        created_by=created_by,
        owner=owner,
        self_service=True,
        secret=secret,
        transaction=transaction,
        ends_with_maker=lasting_days > 0 or creator.ends_with_maker or is_from_link,
    )
    return token


async def find(queries: Queries, name: str, *, owner: str) -> ApiToken:
    """Return a token of a customer. The `:OWNER` of its name may be left out."""
    for candidate in (_name_for(name, owner), name):
        token = await stored_tokens.newest_named(queries, name=candidate)
        if token is not None and (token.label_scope or {}).get(OWNER_LABEL) == owner:
            return token
    raise refuse(Reason.NOT_FOUND, f"you have no token {shown(name)}: `better-compute api-tokens list` shows yours")


async def add_link(
    context: ServiceContext,
    transaction: Transaction,
    owner: str,
    *,
    role: str,
    self_service: bool,
    lifetime_ms: int,
    secret: bytes,
    asked_by: str,
    ends_at_ms: int | None = None,
    person: str = "",
    ends_with_asker: bool = False,
) -> int:
    """Store a link with the code `link_code(secret)`, and return when it expires.

    Its session has the rights of a token whose secret nobody knows. Revoking that token ends all such sessions.
    The link expires by `ends_at_ms`, the end of the token or session that asks for it.
    With `ends_with_asker`, revoking `asked_by` ends the link and its session.
    """
    await accounts.find(transaction, owner)  # refuses an unknown customer
    await owners.hold(transaction, owner)  # locks its row
    name = _name_for(f"link+{role}" + ("+self-service" if self_service else ""), owner)
    token = await stored_tokens.newest_named(transaction, name=name)
    if token is None or token.revoked_at_ms is not None:
        token, _ = await api_tokens.create(
            context,
            name=name,
            role=role,
            lifetime_ms=None,
            labels={},
            created_by=asked_by,
            owner=owner,
            self_service=self_service,
            transaction=transaction,
        )
    # A shop passes on what its customer has typed, and an odd character must not keep that customer out.
    printable_person = "".join(character if character.isprintable() else " " for character in person)
    person = " ".join(printable_person.split())
    details = {"role": role, "self_service": self_service} | ({"for_person": person} if person else {})
    await context.record(
        transaction, actor=asked_by, action="customer.link", target=f"customer/{owner}", details=details
    )
    if ends_at_ms is not None:
        lifetime_ms = min(lifetime_ms, await _left_ms(transaction, ends_at_ms))
    sha256 = stored_tokens.sha256_of(link_code(secret))
    return await stored_sessions.add_link(
        transaction,
        sha256=sha256,
        token_id=token.token_id,
        lifetime_ms=lifetime_ms,
        person=person,
        ends_with=asked_by if ends_with_asker else None,
    )


def link_code(secret: bytes) -> str:
    """Return the code in the link that has this secret."""
    return tokens.SIGN_IN_LINK + secret.hex()


async def use_link(context: ServiceContext, transaction: Transaction, code: str) -> tuple[Session, str]:
    """Exchange the code of a link for a session and its secret."""
    found = await stored_sessions.use_link(transaction, sha256=stored_tokens.sha256_of(code))
    if found is None:
        raise refuse(
            Reason.UNAUTHENTICATED, "this link was used already, or has expired: get a new one where it came from"
        )
    token_id, name, person, ends_with = found
    context = replace(context, person=person)
    return await api_sessions.create(
        context, transaction, caller_id=token_id, name=name, details={"link": True}, ends_with=ends_with
    )


def display_name(name: str, *, owner: str, person: str = "") -> str:
    """Return a caller's name as its customer sees it: the person, else the token's short name, or `owner`."""
    # Strip the `~...` of a successor token, and the `:OWNER`.
    owner_suffix = _name_for("", owner)
    short_name = name.partition("~")[0].removesuffix(owner_suffix)
    return person or (owner if short_name.startswith("link+") else short_name)


async def _left_ms(queries: Queries, ends_at_ms: int) -> int:
    return ends_at_ms - await controller_runs.now_ms(queries) - _MARGIN_MS


def _name_for(name: str, owner: str) -> str:
    return f"{name}:{owner.translate(_OWNER_ESCAPES)}"
