"""`/v1/sessions/oidc`: sign in with a company account. These routes need no token.

The *issuer* is the company's OpenID Connect provider. The console signs in with the authorization code flow, and the
command line with the device flow. Each flow has one route, which the client calls once to begin and again to finish.
"""

from __future__ import annotations

import re
from dataclasses import asdict
from typing import Annotated
from urllib.parse import urlsplit

from fastapi import APIRouter, Response
from pydantic import AfterValidator, StringConstraints

from bettercompute.api.context import ApiContext, Context
from bettercompute.api.sessions import NewSessionShape
from bettercompute.models.fields import Body, Storable
from bettercompute.models.model import Model
from bettercompute.models.secret_fields import Secret
from bettercompute.models.times import rfc3339
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.oidc.flows import SingleSignOn, Waiting
from bettercompute.store.api_sessions import Session

__all__ = ["router"]

router = APIRouter(prefix="/v1/sessions/oidc", tags=["sessions"])


def _check_redirect(url: str) -> str:
    # A scheme, a host with an optional port, and exactly the console's path.
    if not re.fullmatch(r"https?://[A-Za-z0-9._:\[\]-]{1,260}/console/", url):
        raise ValueError("write the console's address, as in https://compute.example.com/console/")
    return url


# The limit is high because the authorization codes of Microsoft Entra ID have a few thousand characters.
_Code = Annotated[str, StringConstraints(min_length=1, max_length=8_192), Storable]


class SingleSignOnShape(Model):
    """Whether people can sign in with a company account."""

    issuer_host: str | None
    """The host at which people sign in. Null: only API tokens work here."""


class BrowserRequest(Body):
    """The first step has only `redirect`. The second adds the issuer's code, and what the first step has answered."""

    redirect: Annotated[str, AfterValidator(_check_redirect)]
    """The console's address, to which the issuer sends the browser back."""
    code: Secret[_Code | None] = None
    """The code that the issuer has added to `redirect`."""
    nonce: Secret[_Code | None] = None
    """As the first step has answered it."""
    verifier: Secret[_Code | None] = None
    """As the first step has answered it."""


class DeviceRequest(Body):
    """The first step is empty. The later ones send back what it has answered."""

    device_code: Secret[_Code | None] = None
    """As the first step has answered it."""
    verifier: Secret[_Code | None] = None
    """As the first step has answered it."""


class BrowserSignIn(Model):
    """Where the browser goes, and what it keeps until it is back."""

    url: str
    """The issuer's page on which the person signs in."""
    state: str
    """The issuer sends it back with the code. A code that comes with another one must be dropped."""
    nonce: Secret[str]
    """Ties the issuer's answer to this sign-in. Send it in the second step."""
    verifier: Secret[str]
    """The secret of PKCE (RFC 7636). Send it in the second step."""


class DeviceSignIn(Model):
    """Where the person confirms `user_code`, and with what the device asks for the result every `interval_s`."""

    url: str
    """The issuer's page on which the person confirms."""
    user_code: str
    """What the person types or compares there."""
    device_code: Secret[str]
    """Identifies this sign-in. Send it in the later steps."""
    verifier: Secret[str]
    """The secret of PKCE (RFC 7636). Send it in the later steps."""
    interval_s: int
    """How long to wait between requests for the result."""
    expires_in_s: int
    """How long the person has to confirm."""


class WaitingShape(Model):
    """The person has not confirmed yet. After `slow_down`, wait 5 s longer between requests."""

    waiting: Waiting
    """Why there is no session yet."""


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
        return BrowserSignIn(**asdict(await flows.begin_browser(redirect=request.redirect)))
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
        return DeviceSignIn(**asdict(await flows.begin_device()))
    if not (request.device_code and request.verifier):
        raise refuse(Reason.BAD_REQUEST, "device_code and verifier go together: send both, or neither")
    result = await flows.finish_device(device_code=request.device_code, verifier=request.verifier)
    return WaitingShape(waiting=result) if isinstance(result, Waiting) else _shape(*result)


def _flows(context: ApiContext, response: Response) -> SingleSignOn:
    """Return the sign-in flows, and mark the response as not cacheable, because it will hold secrets."""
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
