"""Create and revoke API tokens.

A token's login is the account as which it may run programs on nodes; `Login.NONE` is falsy. A shop's token belongs to a
billing system, and reaches the customers whose names begin with its prefix. A detector's token only blocks IP
addresses.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from math import inf

from bettercompute import telemetry
from bettercompute.delivery.selectors import OWNER_LABEL, SYSTEM_PREFIX, check_label
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.services import owners
from bettercompute.services.commands.cancel import withdraw_approval
from bettercompute.services.context import ServiceContext
from bettercompute.store import (
    api_sessions,
    api_tokens,
    channels,
    commands,
    drains,
    instance_workflows,
    users,
    webhooks,
)
from bettercompute.store.api_tokens import DEFAULT_LOGINS, ApiToken, Login
from bettercompute.store.database import Transaction
from bettercompute.store.notifications import notify_after_commit
from bettercompute.vms.entries import check_owner
from bettercompute.workflows.move import BEFORE_SWITCH

SECRET_BYTES = 24
# It ends with a hyphen, so that the shop `eu1-` does not reach the customers of `eu10-`.
_CUSTOMER_PREFIX = re.compile(r"([A-Za-z0-9][A-Za-z0-9._-]{0,61}-)?")


async def create(
    context: ServiceContext,
    *,
    name: str,
    role: str,
    lifetime_ms: int | None,
    labels: Mapping[str, str],
    created_by: str,
    login: Login | None = None,
    owner: str | None = None,
    self_service: bool = False,
    secret: bytes | None = None,
    transaction: Transaction | None = None,
    customer_prefix: str | None = None,
    ends_with_maker: bool = False,
) -> tuple[ApiToken, str]:
    """Create an API token, limited to nodes with these labels. Return it with its secret, which is not stored.

    `login` is the account that the token may run programs as. Its default depends on the role. With `owner`, it is a
    customer's token. If a revoked token had the same name, the new token's name gets a number, so that it inherits none
    of the old one's work and history. With `ends_with_maker`, revoking the token that created it revokes it too.
    `secret` defaults to random bytes. Without `transaction`, a new one is used.
    """
    owner = labels.get(OWNER_LABEL) if owner is None else owner
    has_scope = bool(labels or login) or owner is not None
    if role == "shop" or customer_prefix is not None:
        _check_shop(customer_prefix, role=role, has_other_scope=has_scope)
    if role == "detector":
        _check_detector(has_scope=has_scope)
    if owner is not None:
        _check_customer(owner, role=role, labels=labels, login=login)
        labels, login = {OWNER_LABEL: owner}, Login.NONE
    _check_labels(labels, role=role)
    login = _checked_login(login, role=role)
    text = token_text(secret or context.world.ids.random_bytes(SECRET_BYTES))
    async with context.transaction(transaction) as transaction:
        # This locks the customer's record. None: there is no owner, or no record.
        customer = await owners.admit(transaction, owner or "", also_suspended=True)
        if customer is None and self_service:
            fix = f"first run `better-compute customers add {owner}`" if owner else "add --owner"
            raise refuse(Reason.BAD_REQUEST, f"self-service is for a customer with a record and quotas: {fix}")
        unique_name = await _name_to_insert(transaction, name)
        created = await api_tokens.create(
            transaction,
            token_id=context.world.ids.uuid7(),
            name=unique_name,
            sha256=api_tokens.sha256_of(text),
            role=role,
            created_by=created_by,
            lifetime_ms=lifetime_ms,
            label_scope=labels or None,
            login=login,
            self_service=self_service,
            customer_prefix=customer_prefix,
            ends_with_maker=ends_with_maker,
        )
        if not created:
            raise conflict(Code.NAME_TAKEN, f"the token name {name} is in use", "choose another, or revoke that token")
        await context.record(
            transaction,
            actor=created_by,
            action="api-token.create",
            target=f"api-token/{unique_name}",
            details={"role": role, "login": login.name.lower(), "labels": labels}
            | ({"self_service": True} if self_service else {})
            | ({} if customer_prefix is None else {"customer_prefix": customer_prefix}),
        )
        token = await api_tokens.newest_named(transaction, name=unique_name)
    assert token is not None, "it was just inserted"
    return token, text


def token_text(secret: bytes) -> str:
    """Return the bearer token that has this secret."""
    return api_tokens.TOKEN_PREFIX + secret.hex()


async def _name_to_insert(transaction: Transaction, name: str) -> str:
    """Return the name for a new token: the requested one, with a number if a revoked token has had it."""
    former = await api_tokens.newest_named(transaction, name=name)
    if former is None:
        return name
    if former.revoked_at_ms is None:
        return former.name  # that token is still active, so the insert fails as a duplicate
    return former.successor_name


def _check_shop(customer_prefix: str | None, *, role: str, has_other_scope: bool) -> None:
    if role != "shop":
        raise refuse(Reason.BAD_REQUEST, "only a shop's token has a customer prefix: add --role shop, or leave it out")
    if customer_prefix is None or not _CUSTOMER_PREFIX.fullmatch(customer_prefix):
        problem = "a shop's token needs the beginning of its customers' names, which ends with a hyphen"
        fix = "give --customer-prefix up to 63 letters, digits and any of . _ -, such as whmcs-"
        raise refuse(Reason.BAD_REQUEST, problem, fix=fix)
    if has_other_scope:
        raise refuse(
            Reason.BAD_REQUEST, "a shop's token reaches no node: leave out the login, the labels and the owner"
        )


def _check_detector(*, has_scope: bool) -> None:
    if has_scope:
        problem = "a detector's token only blocks addresses"
        raise refuse(Reason.BAD_REQUEST, problem, fix="leave out the login, the labels and the owner")


def _check_customer(owner: str, *, role: str, labels: Mapping[str, str], login: Login | None) -> None:
    if not owner:
        raise refuse(Reason.BAD_REQUEST, "the owner is empty: name the customer, as in acme, or leave the owner out")
    check_owner(owner)
    if role == "admin":
        raise refuse(Reason.BAD_REQUEST, "a customer's token cannot be an admin's: use role operator or viewer")
    if login or (labels and labels != {OWNER_LABEL: owner}):
        raise refuse(Reason.BAD_REQUEST, "a customer's token reaches no node: leave out the login and the labels")


def _check_labels(labels: Mapping[str, str], *, role: str) -> None:
    for key, value in labels.items():
        if not key.startswith(SYSTEM_PREFIX):
            check_label(key, value)
    if labels and role == "admin":
        raise refuse(
            Reason.BAD_REQUEST, "an admin token covers the whole installation and cannot have labels: use role operator"
        )


def _checked_login(login: Login | None, *, role: str) -> Login:
    """Return the login, or the role's default. Refuse one for a viewer."""
    login = DEFAULT_LOGINS[role] if login is None else login
    if login and role == "viewer":
        raise refuse(
            Reason.BAD_REQUEST,
            f"a viewer runs no programs, so it cannot have login {login.name.lower()}: use role operator",
        )
    return login


@dataclass(frozen=True, slots=True, kw_only=True)
class RevokedToken:
    """What revoking a token has cancelled, and what it has left in place."""

    commands_cancelled: int
    join_tokens_revoked: int
    api_tokens_left: list[str]
    """The unrevoked API tokens that this token created, by name. They stay, because other people use them."""
    actor: str = ""
    """The token's name in the audit log."""
    webhooks_paused: list[str] = field(default_factory=list)
    """The names of the webhooks that this token added or changed."""
    workflows_cancelled: int = 0
    """Its backups and migrations that were asked to stop. One that is nearly done still finishes."""
    drains_ended: list[str] = field(default_factory=list)
    rollouts_paused: list[str] = field(default_factory=list)
    was_last_admin: bool = False


async def revoke(context: ServiceContext, *, name: str, revoked_by: str, keep_work: bool = False) -> RevokedToken:
    """Refuse this token from now on, cancel its queued work and unused join tokens, and pause its webhooks.

    With `keep_work`, the queued work, join tokens and webhooks stay.
    In either case, its tunnels and drains end, its rollouts pause, and an admin's sign-in links and their sessions end.
    Revoking a shop's token also ends its customers' sign-in links and sessions, because a thief may have made some.
    Revoking a customer's token also revokes the tokens that it created with `ends_with_maker`.
    """
    async with context.database.transaction() as transaction:
        token = await api_tokens.newest_named(transaction, name=name)
        if token is None or not await api_tokens.revoke(transaction, name=token.name):
            raise refuse(Reason.NOT_FOUND, f"no token {name} is active: `api-tokens list` shows all tokens")
        creators = [token.name]
        if token.customer_prefix is not None and not keep_work:
            creators += await api_tokens.revoke_from_links(transaction, customer_prefix=token.customer_prefix)
        # Revoke children, then grandchildren, and so on. Each level has its own SQL statement, so that it sees the
        # tokens that were committed while the previous statement waited for a lock.
        while creators := await api_tokens.revoke_made_by(transaction, names=creators):
            for child in creators:
                await finish_revocation(context, transaction, name=child, revoked_by=revoked_by, keep_work=keep_work)
        return await finish_revocation(
            context, transaction, name=token.name, revoked_by=revoked_by, keep_work=keep_work
        )


async def finish_revocation(
    context: ServiceContext, transaction: Transaction, *, name: str, revoked_by: str, keep_work: bool
) -> RevokedToken:
    """Cancel the work of an API token or a user that this transaction revokes, and write the audit entry."""
    is_user = name.startswith(users.PREFIX)
    cancelled_commands = join_tokens = cancelled_workflows = 0
    paused_webhooks: list[str] = []
    ended_drains = await drains.end_of_caller(transaction, name)
    await api_sessions.end_links_of(transaction, name)
    # The controller cancels the workflows of a revoked caller, unless they are marked as kept.
    await instance_workflows.set_kept(transaction, name, kept=keep_work)
    if not keep_work:
        cancelled_workflows = await _interrupt_workflows(transaction, name)
        why = f"{name} was revoked" if is_user else f"the API token {name} was revoked"
        cancelled_commands = await _cancel_unsent(context, transaction, name=name, revoked_by=revoked_by, why=why)
        join_tokens = await api_tokens.revoke_join_tokens(transaction, name=name, revoked_by=revoked_by)
        paused_webhooks = await webhooks.pause_edited_by(transaction, editor=name, paused_reason=why)
    await context.record(
        transaction,
        actor=revoked_by,
        action="user.revoke" if is_user else "api-token.revoke",
        target=name if is_user else f"api-token/{name}",
        details={"keep_work": keep_work, "commands_cancelled": cancelled_commands, "join_tokens_revoked": join_tokens}
        | ({"webhooks_paused": paused_webhooks} if paused_webhooks else {})
        | ({"workflows_cancelled": cancelled_workflows} if cancelled_workflows else {})
        | ({"drains_ended": ended_drains} if ended_drains else {}),
    )
    tokens = await api_tokens.list_all(transaction)
    left = [token.name for token in tokens if token.created_by == name and token.revoked_at_ms is None]
    return RevokedToken(
        was_last_admin=not is_user and _was_last_admin(name, tokens, now_ms=context.world.clock.now_ms()),
        commands_cancelled=cancelled_commands,
        join_tokens_revoked=join_tokens,
        api_tokens_left=left,
        actor=name,
        webhooks_paused=paused_webhooks,
        workflows_cancelled=cancelled_workflows,
        drains_ended=ended_drains,
        rollouts_paused=await api_tokens.running_rollouts(transaction, name=name),
    )


async def _interrupt_workflows(transaction: Transaction, name: str) -> int:
    """Wake the controller, which cancels a revoked caller's backups and migrations. Return how many it may cancel."""
    notify_after_commit(transaction, {channels.OUTBOX: [""]})
    running = [workflow for workflow in await instance_workflows.of_caller(transaction, name) if workflow.instance_id]
    # Not counted: a workflow that a database restore has put on hold, and a migration that has switched hosts.
    return sum(
        not workflow.restored and (workflow.type != "move" or workflow.step in BEFORE_SWITCH) for workflow in running
    )


async def _cancel_unsent(
    context: ServiceContext, transaction: Transaction, *, name: str, revoked_by: str, why: str
) -> int:
    batch_id_by_command = await api_tokens.unsent_commands(transaction, name=name)
    for batch_id in sorted(set(filter(None, batch_id_by_command.values()))):
        await withdraw_approval(transaction, batch_id=batch_id, cancelled_by=revoked_by, why=why)
    outcomes = await commands.request_cancel(
        transaction,
        command_ids=list(batch_id_by_command),
        requested_by=revoked_by,
        reason=why,
        draw_id=context.world.ids.uuid7,
        event_type=telemetry.EVENT_COMMAND_FINISHED,
    )
    return sum(outcome is commands.CancelOutcome.CANCELLED for outcome in outcomes.values())


def _was_last_admin(name: str, tokens: Sequence[ApiToken], *, now_ms: int) -> bool:
    admins = [token for token in tokens if token.role == "admin"]
    usable = [token for token in admins if token.revoked_at_ms is None and (token.expires_at_ms or inf) > now_ms]
    was_admin = any(token.name == name for token in admins)
    return was_admin and not usable
