"""`/v1/sessions` and `/v1/me`: who is signed in to the console.

A session is a bearer token that expires. The browser keeps it in place of the API token. Its rights are those of the
API token at each request, so revoking that token ends its sessions. People with a company account get their
sessions from `single_sign_on` instead.
"""

from __future__ import annotations

from typing import Annotated

from fastapi import APIRouter, Path, Query

from bettercompute.api import callers
from bettercompute.api.auth import Principal, Role
from bettercompute.api.context import Context
from bettercompute.api.paging import PAGE_ROWS_MAX
from bettercompute.models.api_tokens import MeShape
from bettercompute.models.fields import Body, Id, Text
from bettercompute.models.model import Model, Time
from bettercompute.models.secret_fields import Secret
from bettercompute.models.times import rfc3339
from bettercompute.services import api_sessions as services
from bettercompute.services import recovery
from bettercompute.services.customers import tokens as customer_tokens
from bettercompute.store import api_sessions, capacity, customers

router = APIRouter(prefix="/v1", tags=["sessions"])


class LinkCode(Body):
    """What signs a customer in."""

    code: Secret[Text]
    """What follows `#link=` in the link."""


class ApiSessionShape(Model):
    """A session without its secret."""

    session_id: str
    """`DELETE /v1/sessions/ID` ends the session."""
    name: str
    """The name of the API token that created the session, or `user/NAME`."""
    created_at: Time | None
    """The time of the sign-in."""
    expires_at: Time | None
    """Its token is refused from then on."""


class NewSessionShape(ApiSessionShape):
    """A session with its secret, which is shown only here."""

    token: Secret[str]
    """The secret, to be sent as `Authorization: Bearer TOKEN`."""


@router.get("/me")
async def get_me(
    context: Context,
    caller: callers.AnyViewerOrCustomer,
    *,
    check_hosts: Annotated[bool, Query(description="Also answer `older_hosts`.")] = False,
    check_backups: Annotated[bool, Query(description="Also answer `backups_incomplete`.")] = False,
) -> MeShape:
    """Return what the caller's own token may do, and until when."""
    # `caller.owner` is the name of the customer whose token this is. It is None for the provider's staff and for shops.
    customer = await customers.find(context.database, caller.owner) if caller.owner else None
    display_name = caller.name
    if caller.owner is not None:
        display_name = customer_tokens.display_name(caller.name, owner=caller.owner, person=caller.person)
    return MeShape(
        name=caller.name,
        role=caller.role.name.lower(),
        login=caller.login.name.lower(),
        labels=None if caller.labels is None else dict(caller.labels),
        session_id=caller.session_id,
        expires_at=rfc3339(caller.expires_at_ms),
        node_link=context.node_link if caller.is_staff else "",
        owner=caller.owner,
        # `customers.find` ignores case, so it may have found the account of another owner.
        owner_title=customer.title if customer and customer.name == caller.owner else "",
        self_service=caller.self_service,
        suspended=caller.suspended,
        terminated=caller.suspended and customer is not None and customer.is_terminated,
        may_delete=caller.may_delete,
        person=caller.person,
        display_name=display_name,
        customer_prefix=caller.customer_prefix,
        openstack=context.openstack_region is not None,
        portal_token_days=context.portal_token_days,
        public_url=context.public_url,
        # After a restore of the database, these flags warn a customer that its lists may be out of date.
        incomplete=caller.owner is not None and await recovery.may_lack_instances(context.database),
        hosts_unreported=caller.owner is not None and await recovery.has_unreported_host(context.database),
        volumes_incomplete=caller.owner is not None and await recovery.may_lack_volumes(context.database),
        # Whether some hosts are too old for newer firewall features, such as filtering private networks.
        older_hosts=await capacity.has_older_host(context.database) if check_hosts else None,
        # For OpenStack's API: whether it lists the region as a zone, and the former region name that a customer keeps.
        lists_region=customer is not None and customer.lists_region,
        kept_region=customer.kept_region if customer else "",
        backups_incomplete=await recovery.may_lack_backups(context.database) if check_backups else None,
    )


@router.post("/sessions", status_code=201)
async def begin_session(context: Context, caller: callers.AnyViewerOrCustomer) -> NewSessionShape:
    """Create a session from an API token. A session token cannot create another session."""
    session, token = await services.begin(context, caller)
    return NewSessionShape(**_shape(session).model_dump(), token=token)


@router.post("/sessions/link", status_code=201)
async def begin_session_by_link(request: LinkCode, context: Context) -> NewSessionShape:
    """Create a customer's session from a link, which is good once. It needs no token."""
    async with context.database.transaction() as transaction:
        session, token = await customer_tokens.use_link(context, transaction, request.code)
    return NewSessionShape(**_shape(session).model_dump(), token=token)


@router.get("/sessions")
async def list_sessions(
    context: Context,
    caller: callers.AnyViewerOrCustomer,
    after: Annotated[Id | None, Query(description="The `session_id` of the previous page's last session.")] = None,
    limit: Annotated[int | None, Query(ge=1, le=PAGE_ROWS_MAX, description="Rows per page. Default: all.")] = None,
) -> list[ApiSessionShape]:
    """List the sessions of the caller's API token, the newest first. An administrator sees all."""
    token_id = None if _sees_all(caller) else caller.token_id
    found = await api_sessions.list_all(context.database, token_id=token_id, before=after, page_size=limit)
    return [_shape(session) for session in found]


@router.delete("/sessions/{session_id}", status_code=204)
async def end_session(
    session_id: Annotated[Id, Path(description="The session's whole id.")],
    context: Context,
    caller: callers.AnyViewerOrCustomer,
) -> None:
    """End a session at once. Administrators may end any session, and other callers only their own."""
    await services.end(
        context, session_id=session_id, token_id=None if _sees_all(caller) else caller.token_id, ended_by=caller.name
    )


def _sees_all(caller: Principal) -> bool:
    return caller.role is Role.ADMIN


def _shape(session: api_sessions.Session) -> ApiSessionShape:
    return ApiSessionShape(
        session_id=session.session_id,
        name=session.name,
        created_at=rfc3339(session.created_at_ms),
        expires_at=rfc3339(session.expires_at_ms),
    )
