"""`/v1/audit`: who changed what, and why."""

from __future__ import annotations

from typing import Annotated, Any

from fastapi import APIRouter, Depends
from pydantic import BaseModel

from bettercompute.api.auth import Principal, Role, require
from bettercompute.api.context import Context
from bettercompute.api.fields import Text
from bettercompute.api.paging import PAGE_ROWS, AfterId, Limit, Page
from bettercompute.api.schemas import rfc3339
from bettercompute.store import audit
from bettercompute.store.api_tokens import Login
from bettercompute.store.audit import Entry

router = APIRouter(prefix="/v1/audit", tags=["audit"])


class AuditShape(BaseModel):
    """An audit entry. For tunnels, `details` is null unless the caller's token may log in to nodes."""

    id: str
    at: str | None
    actor: str
    action: str
    target: str
    why: str
    outcome: str
    """`done`, or the reason of the refusal."""
    details: dict[str, Any] | None


@router.get("")
async def list_audit(
    context: Context,
    caller: Annotated[Principal, Depends(require(Role.VIEWER))],
    after: AfterId = None,
    limit: Limit = PAGE_ROWS,
    actor: Text | None = None,
    action: Text | None = None,
    target: Text | None = None,
) -> Page[AuditShape]:
    """List audit entries, the newest first. A target is written as `node/web-7`."""
    page = await audit.list_page(
        context.database, before=after or audit.NEWEST, page_size=limit, actor=actor, action=action, target=target
    )
    return Page(
        items=[
            AuditShape(
                id=entry.id,
                at=rfc3339(entry.at_ms),
                actor=entry.actor,
                action=entry.action,
                target=entry.target,
                why=entry.why,
                outcome=entry.outcome,
                details=details_for(entry, caller),
            )
            for entry in page
        ],
        next=page[-1].id if len(page) == limit else None,
    )


def details_for(entry: Entry, caller: Principal) -> dict[str, Any] | None:
    """Return the details of an entry that the caller may see. For a tunnel they include the program and arguments."""
    is_shown = caller.login > Login.NONE or not entry.action.startswith("tunnel.")
    return dict(entry.details) if is_shown else None


def describe_entry(entry: Entry) -> str:
    """Return a readable description of an audit entry."""
    outcome = "" if entry.outcome == "done" else f", refused: {entry.outcome}"
    return f"{entry.actor}: {entry.action}{f' ({entry.why})' if entry.why else ''}{outcome}"
