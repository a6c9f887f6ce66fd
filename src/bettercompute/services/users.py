"""Sign in users with a company account (single sign-on), and revoke and restore these users."""

from __future__ import annotations

from collections.abc import Collection

from bettercompute.errors import Refused
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services import api_sessions, api_tokens, rollouts
from bettercompute.services.api_tokens import RevokedToken
from bettercompute.services.context import ServiceContext
from bettercompute.store import api_sessions as stored_sessions
from bettercompute.store import audit, drains, users
from bettercompute.store.api_sessions import Session
from bettercompute.store.database import Transaction
from bettercompute.store.users import Account, Rights, User

__all__ = ["restore", "revoke", "sign_in"]


async def sign_in(
    context: ServiceContext, *, name: str, account: Account, rights: Rights, other_names: Collection[str] = ()
) -> tuple[Session, str]:
    """Create a session for an account that its issuer has vouched for, and return it with its secret.

    An account keeps the name of its first sign-in. At many issuers people can change their own names, and a new name
    must neither undo a revocation nor attribute their actions to somebody else.

    `other_names` are the names in the account's other claims. They serve only to recognize a user who was revoked at
    a former issuer. They cannot let anybody in, so they need not be verified.
    """
    async with context.database.transaction() as transaction:
        await _check_not_revoked_at_former_issuer(transaction, account, names=other_names)
        user = await users.lock(transaction, name=name, account=account)
        if user.revoked_at_ms is not None:
            raise _revoked(user.name)
        # When an administrator configures another issuer, all accounts are new, and people keep their names. So only
        # a different account of the same issuer is refused.
        has_same_issuer = user.account is not None and user.account.issuer == account.issuer
        if has_same_issuer and user.account != account:
            raise refuse(
                Reason.ACCESS_DENIED,
                f"the name {name} belongs to another account of the issuer: if yours replaces that one, an "
                "administrator can hand the name over with `better-compute users restore --new-account`",
            )
        if (user.account, user.rights) != (account, rights):
            # Sessions use the user's current rights. End them, so that a stolen session cannot gain new rights.
            await _end_sessions(transaction, user.name)
        await users.sign_in(transaction, name=user.name, account=account, rights=rights)
        has_lost_rights = not rights.includes(user.rights)
        stopped = await _stop_lasting_work(context, transaction, user.name) if has_lost_rights else {}
        details = {
            "issuer": account.issuer,
            "subject": account.subject,
            "role": rights.role,
            "login": rights.login.name.lower(),
            "labels": dict(rights.label_scope or {}),
            **stopped,
        }
        return await api_sessions.create(context, transaction, caller_id=user.name, name=user.name, details=details)


async def disqualify(context: ServiceContext, account: Account, refusal: Refused) -> None:
    """End the sessions, rights and running work of an account whose claims were refused, if it has a user.

    This is no revocation: the next sign-in with good claims succeeds.
    """
    async with context.database.transaction() as transaction:
        user = await users.lock_by_account(transaction, account)
        if user is None or user.revoked_at_ms is not None:
            return
        await _end_sessions(transaction, user.name)
        await users.drop_rights(transaction, user.name)
        stopped = await _stop_lasting_work(context, transaction, user.name)
        entry = audit.NewEntry(
            id=context.world.ids.uuid7(),
            actor=user.name,
            action="user.sign-in",
            target=user.name,
            why=refusal.message,
            outcome=refusal.reason,
            details={"former_role": user.rights.role, **stopped},
        )
        await audit.record(transaction, entry)


async def _end_sessions(transaction: Transaction, name: str) -> None:
    """End a user's own sessions, and those that it has opened in the portal as a customer."""
    await users.end_sessions(transaction, name)
    await stored_sessions.end_links_of(transaction, name)


async def _stop_lasting_work(context: ServiceContext, transaction: Transaction, name: str) -> dict[str, list[str]]:
    """Pause the user's rollouts and end its drains, as when a token expires. Return the details for the audit log.

    Unlike a revocation, this cancels no rollout: a mistake in the issuer's groups can take everybody's rights at once,
    and must be easy to undo.
    """
    # Rollouts are locked before hosts, as the controller locks them.
    paused = await rollouts.pause_for_lost_rights(context, transaction, leader=name)
    drained = await drains.end_of_caller(transaction, name)
    return ({"rollouts_paused": paused} if paused else {}) | ({"drains_ended": drained} if drained else {})


async def _check_not_revoked_at_former_issuer(
    transaction: Transaction, account: Account, *, names: Collection[str]
) -> None:
    """Refuse a new account that looks like a user who was revoked before `issuer` changed.

    An issuer that moves to another URL keeps its subjects, and a move to another product often changes `name_claim`.
    Two issuers can give one subject to different people, so a match only refuses, and never links the accounts.
    """
    if await users.is_known(transaction, account):
        return
    if revoked_name := await users.revoked_at_other_issuer(transaction, account, names=names):
        raise _revoked(revoked_name)


async def revoke(context: ServiceContext, *, name: str, revoked_by: str, keep_work: bool = False) -> RevokedToken:
    """End a user's sessions and refuse further sign-ins.

    Unless `keep_work` is set, the user's unfinished commands and other work are stopped, as for a revoked API token.
    """
    async with context.database.transaction() as transaction:
        if not await users.revoke(transaction, name=name):
            raise _unknown(name)
        await users.end_sessions(transaction, name)
        return await api_tokens.finish_revocation(
            context, transaction, name=name, revoked_by=revoked_by, keep_work=keep_work
        )


async def restore(context: ServiceContext, *, name: str, restored_by: str, new_account: bool = False) -> None:
    """Let a revoked user sign in again. With `new_account`, the next account to sign in with the name owns it."""
    async with context.database.transaction() as transaction:
        user = await users.lock_by_name(transaction, name)
        if user is None:
            raise _unknown(name)
        await users.restore(transaction, name=name, new_account=new_account)
        details: dict[str, bool | str] = {"new_account": new_account}
        if new_account and (former_name := await _shut_out_former_account(transaction, user)):
            details["stays_revoked"] = former_name
        await context.record(transaction, actor=restored_by, action="user.restore", target=name, details=details)


async def _shut_out_former_account(transaction: Transaction, user: User) -> str | None:
    """End the sessions of the account whose name is handed over to a new account.

    If the former account was revoked, keep it as a revoked user under another name, and return that name. It may still
    exist at the issuer, so if it were forgotten, it could sign in as a new user.
    """
    await _end_sessions(transaction, user.name)
    if user.account is None or user.revoked_at_ms is None:
        return None
    return await users.insert_former(
        transaction, name=user.name, account=user.account, revoked_at_ms=user.revoked_at_ms
    )


def _revoked(name: str) -> Refused:
    return refuse(
        Reason.ACCESS_DENIED, f"{name} was revoked: an administrator can undo that with `better-compute users restore`"
    )


def _unknown(name: str) -> Exception:
    return refuse(
        Reason.NOT_FOUND,
        f"{name} has never signed in under this name: an account keeps the name of its first sign-in, which "
        "`better-compute users list` shows",
    )
