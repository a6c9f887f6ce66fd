"""`/v1/audit`: who changed what, and why."""

from __future__ import annotations

import shlex
from typing import Annotated, Any

from fastapi import APIRouter, Query
from pydantic import AwareDatetime

from bettercompute.api import callers
from bettercompute.api.auth import Principal
from bettercompute.api.context import Context
from bettercompute.api.paging import PAGE_ROWS, AfterId, Limit, Page, next_cursor
from bettercompute.delivery.differences import describe, describe_instance
from bettercompute.models.audit import AuditFeed, AuditShape
from bettercompute.models.fields import Text
from bettercompute.models.times import rfc3339
from bettercompute.protocol.copy_scripts import describe_copy
from bettercompute.services import scripts
from bettercompute.store import audit
from bettercompute.store.api_tokens import Login
from bettercompute.store.audit import Entry
from bettercompute.text.quoting import shown

_PAST_TENSES = {
    "add": "added", "approve": "approved", "begin": "began", "cancel": "cancelled", "create": "created",
    "delete": "deleted", "drain": "drained", "end": "ended", "forget": "forgot", "join": "admitted",
    "label": "labelled", "lock": "locked", "pause": "paused", "provision": "provisioned", "refuse": "refused",
    "rebuild": "rebuilt", "remove": "removed", "restart": "restarted", "resume": "resumed", "revoke": "revoked",
    "set": "set", "start": "started", "stop": "stopped", "suspend": "suspended",
    "unlock": "unlocked", "update": "updated",
}  # fmt: skip
# Actions that the verb alone would not describe. `{}` is the target's name.
# `{tenant}` comes from the entry's details.
_PHRASES = {
    "address.block": "null-routed {}",
    "address.unblock": "lifted the null route of {}",
    "booking.extend": "extended booking {}",
    "booking.repair": "repaired booking {}",
    "capacity.cpu-model": "chose the CPU model of the guests of {}",
    "capacity.disable": "disabled {} for new instances",
    "capacity.drain": "began to empty {}",
    "capacity.enable": "enabled {} for instances",
    "capacity.lost": "gave up the instances of {}",
    "customer.link": "made a link that signs in {}",
    "customer.set": "changed customer {}",
    "ledger.accept": "let the ledger bill {}",
    "ledger.credit": "wrote a line into the ledger of {}",
    "ledger.waive": "waived the time so far of {}",
    "plan.set": "changed plan {}",
    "pool.scan": "scanned pool {}",
    "prices.set": "changed the price {}",
    "dispatch.pause": "paused the dispatch of {} commands",
    "dispatch.resume": "resumed the dispatch of {} commands",
    "image.publish": "published a backup as template {}",
    "image.verify": "began to verify backup {}",
    "instance.attach-volume": "attached a volume to instance {}",
    "instance.detach-volume": "asked to detach a volume from instance {}",
    "instance.grow-volume": "grew a volume of instance {}",
    "instance.backup": "began a backup of instance {}",
    "instance.backup-cancel": "asked to cancel the backup of instance {}",
    "instance.import": "began to import instance {}",
    "instance.import-change": "changed the import of instance {}",
    "instance.import-finish": "finished the import of instance {}",
    "instance.move": "began to migrate instance {}",
    "instance.move-cancel": "asked to cancel the migration of instance {}",
    "instance.order": "stored a paid change of instance {}",
    "instance.order-cancel": "cancelled the paid change of instance {}",
    "instance.password": "set a new password in instance {}",
    "instance.rebuild-cancel": "asked to cancel the rebuild of instance {}",
    "instance.repair": "recovered instance {}",
    "instance.rescue": "switched the rescue system of instance {}",
    "instance.revert": "reverted instance {} to a snapshot",
    "instance.revert-cancel": "gave up the revert of instance {}",
    "instance.set": "changed instance {}",
    "instance.snapshot": "took a snapshot of instance {}",
    "instance.snapshot-remove": "removed a snapshot of instance {}",
    "machine.cancel": "asked to cancel the workflow of machine {}",
    "machine.hand-over": "handed machine {} to the customer {tenant}",
    "machine.take-back": "took machine {} back from the customer {tenant}",
    "machine.write-off": "wrote off unerased disks of machine {}",
    "machine.console": "opened the serial console of machine {}",
    "user.restore": "allowed user/{} to sign in",
    "user.sign-in": "tried to sign in",
    "machine.rotate": "began to change the BMC password of machine {}",
    "recovery.confirm": "confirmed the {} after a restore",
    "recovery.resume": "resumed restored work: {}",
    "store.default": "made {} the default backup storage",
    "store.scan": "scanned backup storage {}",
    "volume.attach": "attached volume {}",
    "volume.detach": "asked to detach volume {}",
    "volume.grow": "grew volume {}",
    "volume.transfer": "transferred volume {}",
    "volume.undelete": "brought a deleted disk back as volume {}",
    "webhook.rotate": "replaced the signing secret of webhook {}",
    "webhook.test": "tested webhook {}",
}
_POWER_PHRASES = {
    "status": "asked whether machine {} is on",
    "on": "asked to switch machine {} on",
    "off": "asked to switch machine {} off",
    "soft-off": "asked to shut machine {} down",
    "cycle": "asked to switch machine {} off and on",
}

_TARGETS_MAX = 100

_Actor = Annotated[Text | None, Query(description="Only what the API token or the user with this name did.")]
_Action = Annotated[Text | None, Query(description="Only this action, such as `node.lock`.")]
_Since = Annotated[AwareDatetime | None, Query(description="Only entries since this time.")]

router = APIRouter(prefix="/v1/audit", tags=["audit"])


@router.get("")
async def list_audit(
    context: Context,
    caller: callers.Viewer,
    after: AfterId = None,
    limit: Limit = PAGE_ROWS,
    actor: _Actor = None,
    action: _Action = None,
    target: Annotated[Text | None, Query(description="Only entries about this, as KIND/NAME: `node/web-7`.")] = None,
    since: _Since = None,
    until: Annotated[AwareDatetime | None, Query(description="Only entries before this time.")] = None,
) -> Page[AuditShape]:
    """List audit entries, the newest first. The target `node/web-7` also finds the runs that include the node."""
    page = await audit.list_page(
        context.database,
        before=after or audit.NEWEST,
        page_size=limit,
        actor=actor,
        action=action,
        target=target,
        node_id=target.removeprefix("node/") if target and target.startswith("node/") else None,
        since_ms=None if since is None else int(since.timestamp() * 1000),
        until_ms=None if until is None else int(until.timestamp() * 1000),
    )
    return Page(items=[_shape(entry, caller) for entry in page], next=next_cursor(page, limit, lambda last: last.id))


@router.get("/feed")
async def read_audit_feed(
    context: Context,
    caller: callers.Viewer,
    after: AfterId = None,
    limit: Limit = PAGE_ROWS,
    actor: _Actor = None,
    action: _Action = None,
    target: Annotated[
        list[Text] | None,
        Query(max_length=_TARGETS_MAX, description="Only entries about one of these, as KIND/NAME. May be repeated."),
    ] = None,
    since: _Since = None,
    from_now: Annotated[bool, Query(description="Without `after`: begin at the end, not at the first entry.")] = False,
) -> AuditFeed:
    """Read the audit log forwards, for a SIEM. `after` takes the id of any entry, and each later entry comes once.

    An entry appears about a second after its commit, and only while a worker runs.
    """
    if from_now and after is None:
        return AuditFeed(items=[], next=None, resume_after=await audit.last_id(context.database))
    page = await audit.read_feed(
        context.database,
        after=after,
        page_size=limit,
        targets=target or (),
        actor=actor,
        action=action,
        since_ms=None if since is None else int(since.timestamp() * 1000),
    )
    return AuditFeed(
        items=[_shape(entry, caller) for entry in page.entries],
        next=page.last_id if page.more else None,
        resume_after=page.last_id,
    )


def _shape(entry: Entry, caller: Principal) -> AuditShape:
    return AuditShape(
        id=entry.id,
        at=rfc3339(entry.at_ms),
        actor=entry.actor,
        action=entry.action,
        target=entry.target,
        why=entry.why,
        outcome=entry.outcome,
        details=details_for(entry, caller),
        text=sentence_for(entry, caller),
    )


def details_for(entry: Entry, caller: Principal) -> dict[str, Any] | None:
    """Return the details of an entry that the caller may see. For a tunnel they include the program and arguments."""
    # `login` is the account as which the caller may run programs on nodes. Only a caller with one sees tunnel details.
    may_see_details = caller.login > Login.NONE or not entry.action.startswith("tunnel.")
    details = dict(entry.details)
    if entry.action == "command.run" and not scripts.is_shown(details.get("kind", ""), login=caller.login):
        details.pop("payload", None)
    return details if may_see_details else None


def sentence_for(entry: Entry, caller: Principal) -> str:
    """Say who did what to what, from the details that the caller may see."""
    details = details_for(entry, caller) or {}
    phrase = _action_phrase(entry, details)
    if entry.target.partition("/")[0] == "booking" and details.get("owner"):
        phrase += f" of {details['owner']}"
    outcome = "" if entry.outcome == "done" else f", refused: {entry.outcome}"
    why = f" ({entry.why})" if entry.why else ""
    return f"{actor_of(entry)} {phrase}{why}{outcome}"


def _action_phrase(entry: Entry, details: dict[str, Any]) -> str:
    """Return what the actor did. Actions without a case here are looked up in the phrase tables."""
    name = entry.target.partition("/")[2]
    match entry.action:
        case "command.run":
            phrase = _command_phrase(details)
        case "rollout.begin":
            phrase = _rollout_phrase(details)
        case "node.label":
            phrase = f"labelled node {name}: {_label_changes(details)}"
        case "tunnel.open":
            account = _as_user(details, root=details.get("op") == "exec" and details.get("root", False))
            activity = _file_copy_phrase(details) or _program_phrase(details)
            phrase = f"asked for a tunnel to {name}{account}{activity}"
        case "spec.set":
            changes = details.get("values") or details.get("changed") or ["the spec"]
            phrase = f"set {', '.join(changes)} on {name}"
        case "batch.approve" if details.get("approver"):
            # The actor only sends the signature, and one signature need not approve the batch.
            phrase = f"added the signature of {details['approver']} to batch {name}"
        case "request.refused":
            phrase = f"tried {details['request']}"
        case "machine.confirm":
            tenancy = f"rented to {details['tenant']}" if details.get("tenant") else "without a customer"
            phrase = f"confirmed machine {name} as {tenancy}"
        case "machine.power" if details.get("action") in _POWER_PHRASES:
            phrase = _POWER_PHRASES[details["action"]].format(name)
        case "instance.set" if details.get("after"):
            phrase = describe_instance(details, name=f"instance {name}")
        case _:
            phrase = _phrase_from_tables(entry, details)
    return phrase


def _command_phrase(details: dict[str, Any]) -> str:
    if details.get("purpose"):
        return f"sent {details.get('kind')} for the {details['purpose']}"
    first_node_ids = details.get("node_ids", [])[:3]
    count = details.get("nodes", 0)
    more = f" and {count - len(first_node_ids):,} more" if count > len(first_node_ids) else ""
    nodes = ", ".join(first_node_ids) + more if first_node_ids else _node_count(count)
    kind, payload = details.get("kind", "a command"), details.get("payload", {})
    return f"asked to run {kind}{_as_user(payload, root=kind == 'script.root')}{_program_phrase(payload)} on {nodes}"


def _rollout_phrase(details: dict[str, Any]) -> str:
    kind = details.get("kind") or details.get("type", "work")
    nodes = ", ".join(details.get("names", ())) or _node_count(details.get("nodes", 0))
    return f"began a rollout of {kind} on {nodes}"


def _node_count(count: int) -> str:
    return f"{count:,} node{'' if count == 1 else 's'}"


def _label_changes(details: dict[str, Any]) -> str:
    changes = [f"{key}={value}" for key, value in details.get("set", {}).items()]
    # As in kubectl, `key-` means that the label was removed.
    return " ".join([*changes, *(f"{key}-" for key in details.get("removed", ()))])


def _phrase_from_tables(entry: Entry, details: dict[str, Any]) -> str:
    """Describe an action such as `node.lock` on a target such as `node/web-7`: "locked node web-7"."""
    noun, _, name = entry.target.partition("/")
    subject, _, verb = entry.action.rpartition(".")
    if entry.action in _PHRASES:
        phrase = _PHRASES[entry.action].format(name, tenant=details.get("tenant", ""))
        has_new_values = verb == "set" and details.get("after")
        return f"{phrase}: {describe(details)}" if has_new_values else phrase
    if subject == noun and verb in _PAST_TENSES:
        return f"{_PAST_TENSES[verb]} {noun} {name}"
    return f"did {entry.action} on {entry.target}"


def actor_of(entry: Entry) -> str:
    """Return the token or user of an entry. If a sign-in link named a person, that name comes first."""
    return f"{person} ({entry.actor})" if (person := entry.details.get("person")) else entry.actor


def _as_user(fields: dict[str, Any], *, root: bool) -> str:
    user = "root" if root else fields.get("user")
    return f" as {user}" if user else ""


def _file_copy_phrase(request: dict[str, Any]) -> str:
    """Describe the file copy that a tunnel's program performs. Empty: the program is not a known copy script."""
    # With environment variables or a working directory of the caller's choice, the same script could do something else.
    is_plain = not request.get("environment") and not request.get("directory")
    copy = describe_copy(request.get("argv", ()))
    return f": {copy}" if copy and is_plain else ""


def _program_phrase(fields: dict[str, Any]) -> str:
    program = fields.get("script") or fields.get("argv")
    return f" {shown(shlex.join(program) if isinstance(program, list) else program)}" if program else ""


def describe_entry(entry: Entry) -> str:
    """Return a readable description of an audit entry."""
    outcome = "" if entry.outcome == "done" else f", refused: {entry.outcome}"
    why = f" ({entry.why})" if entry.why else ""
    return f"{entry.actor}: {entry.action}{why}{outcome}"
