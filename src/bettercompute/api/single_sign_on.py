"""`/v1/sessions/oidc`: sign in with a company account. These routes need no token."""

from __future__ import annotations

import re
from typing import Annotated
from urllib.parse import urlsplit

from fastapi import APIRouter, Response
from pydantic import AfterValidator, BaseModel, StringConstraints

from bettercompute.api.context import ApiContext, Context
from bettercompute.api.fields import Body, Storable
from bettercompute.api.schemas import rfc3339
from bettercompute.api.sessions import NewSessionShape
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.oidc.flows import BrowserSignIn, DeviceSignIn, SingleSignOn, Waiting
from bettercompute.store.api_sessions import Session

__all__ = ["router"]

router = APIRouter(prefix="/v1/sessions/oidc", tags=["sessions"])


def _check_redirect(url: str) -> str:
    if not re.fullmatch(r"https?://[A-Za-z0-9._:\[\]-]{1,260}/console/", url):
        raise ValueError("write the console's address, as in https://compute.example.com/console/")
    return url


# The codes of Entra ID have a few thousand characters.
_Code = Annotated[str, StringConstraints(min_length=1, max_length=8_192), Storable]


class SingleSignOnShape(BaseModel):
    """Whether people can sign in with a company account."""

    issuer_host: str | None
    """Null: only API tokens work here."""


class BrowserRequest(Body):
    """The first step has only `redirect`. The second adds the issuer's code, and what the first step has answered."""

    redirect: Annotated[str, AfterValidator(_check_redirect)]
    code: _Code | None = None
    nonce: _Code | None = None
    verifier: _Code | None = None


class DeviceRequest(Body):
    """The first step is empty. The later ones send back what it has answered."""

    device_code: _Code | None = None
    verifier: _Code | None = None


class WaitingShape(BaseModel):
    """The person has not confirmed yet. After `slow_down`, wait 5 s longer between requests."""

    waiting: Waiting


@router.get("")
async def get_single_sign_on(context: Context) -> SingleSignOnShape:
    """Say whether people can sign in with a company account."""
    flows = context.single_sign_on
    return SingleSignOnShape(issuer_host=None if flows is None else urlsplit(flows.settings.issuer).hostname)


@router.post("")
async def sign_in_browser(
    request: BrowserRequest, context: Context, response: Response
) -> BrowserSignIn | NewSessionShape:
    """Begin a sign-in in a browser, or finish it. The page must compare `state` before it sends the code."""
    flows = _flows(context, response)
    if not (request.code or request.nonce or request.verifier):
        return await flows.begin_browser(redirect=request.redirect)
    if not (request.code and request.nonce and request.verifier):
        raise refuse(Reason.BAD_REQUEST, "code, nonce and verifier go together: send all three, or none")
    session, token = await flows.finish_browser(
        redirect=request.redirect, code=request.code, nonce=request.nonce, verifier=request.verifier
    )
    return _shape(session, token)


@router.post("/device")
async def sign_in_device(
    request: DeviceRequest, context: Context, response: Response
) -> DeviceSignIn | WaitingShape | NewSessionShape:
    """Begin a sign-in that the person confirms in a browser elsewhere, or ask for its result."""
    flows = _flows(context, response)
    if not (request.device_code or request.verifier):
        return await flows.begin_device()
    if not (request.device_code and request.verifier):
        raise refuse(Reason.BAD_REQUEST, "device_code and verifier go together: send both, or neither")
    result = await flows.finish_device(device_code=request.device_code, verifier=request.verifier)
    return WaitingShape(waiting=result) if isinstance(result, Waiting) else _shape(*result)


def _flows(context: ApiContext, response: Response) -> SingleSignOn:
    if context.single_sign_on is None:
        raise refuse(
            Reason.NOT_FOUND,
            "this control plane has no company accounts: use an API token, or ask an administrator to set up [oidc]",
        )
    response.headers["cache-control"] = "no-store"
    return context.single_sign_on


def _shape(session: Session, token: str) -> NewSessionShape:
    return NewSessionShape(
        session_id=session.session_id,
        name=session.name,
        created_at=rfc3339(session.created_at_ms),
        expires_at=rfc3339(session.expires_at_ms),
        token=token,
    )
