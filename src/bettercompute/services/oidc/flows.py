"""Sign people in: the authorization code flow for the console, and the device flow (RFC 8628) for the command line.

A flow has two steps, begin and finish. The browser or the CLI keeps the state between them, so any api process can
handle the second step. The client secret and the issuer's tokens never leave this process. A `verifier` is the PKCE
code verifier (RFC 7636).
"""

from __future__ import annotations

import base64
import functools
import hashlib
import ssl
from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlencode

import structlog

from bettercompute.errors import Refused, Unavailable
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services import users
from bettercompute.services.context import ServiceContext
from bettercompute.services.oidc import id_tokens
from bettercompute.services.oidc.claims import ClaimRules, denies_verification, possible_names
from bettercompute.services.oidc.issuer import Client, Issuer, UnauthorizedError
from bettercompute.services.oidc.urls import is_safe_url
from bettercompute.store.api_sessions import Session
from bettercompute.store.users import Account, is_known
from bettercompute.text.quoting import printable
from bettercompute.transport import https

__all__ = ["STEPS_PER_MINUTE_MAX", "BrowserSignIn", "DeviceSignIn", "OidcSettings", "SingleSignOn", "Waiting"]

STEPS_PER_MINUTE_MAX: Final = 600
"""The limit for each api process.

Sign-in steps need no token, so without it anyone could flood the issuer with requests from our client.
"""
_MINUTE_MS: Final = 60_000
_DEVICE_GRANT: Final = "urn:ietf:params:oauth:grant-type:device_code"
_ERROR_CHARACTERS_MAX: Final = 300

_log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class OidcSettings:
    """The section `[oidc]` of the configuration."""

    issuer: str
    client: Client
    device_client: Client
    scopes: tuple[str, ...]
    rules: ClaimRules
    ca_file: Path | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class BrowserSignIn:
    """The URL to send the browser to, and the values that the browser keeps until it returns."""

    url: str
    state: str
    nonce: str
    verifier: str


@dataclass(frozen=True, slots=True, kw_only=True)
class DeviceSignIn:
    """A started device flow.

    The user confirms `user_code` at `url`. The device polls with `device_code` and `verifier` every `interval_s`.
    """

    url: str
    user_code: str
    device_code: str
    verifier: str
    interval_s: int
    expires_in_s: int


class Waiting(StrEnum):
    """Why a device has no session yet."""

    PENDING = "authorization_pending"
    SLOW_DOWN = "slow_down"


class SingleSignOn:
    """The flows of one issuer. Each step raises `Refused`, or `Unavailable` while the issuer cannot be used."""

    def __init__(self, context: ServiceContext, settings: OidcSettings, *, environment: Mapping[str, str]) -> None:
        self._context = context
        self.settings = settings
        self._environment = environment
        self._minute = self._steps_this_minute = 0

    async def begin_browser(self, *, redirect: str) -> BrowserSignIn:
        """Begin a sign-in that ends at `redirect`. The issuer refuses an address that is not registered there."""
        endpoint = (await self._begin_step()).endpoint("authorization_endpoint")
        state, nonce, verifier = self._random_token(), self._random_token(), self._random_token()
        query = {
            "response_type": "code",
            "client_id": self.settings.client.client_id,
            "redirect_uri": redirect,
            "state": state,
            "nonce": nonce,
            **self._scope_and_challenge(verifier),
        }
        url = f"{endpoint}{'&' if '?' in endpoint else '?'}{urlencode(query)}"
        return BrowserSignIn(url=url, state=state, nonce=nonce, verifier=verifier)

    async def finish_browser(self, *, redirect: str, code: str, nonce: str, verifier: str) -> tuple[Session, str]:
        """Exchange the code that the browser has brought back for a session and its secret."""
        issuer, client = await self._begin_step(), self.settings.client
        form = {"grant_type": "authorization_code", "code": code, "redirect_uri": redirect, "code_verifier": verifier}
        answer = await issuer.post("token_endpoint", form, client=client)
        return await self._sign_in(issuer, client, answer, nonce=nonce)

    async def begin_device(self) -> DeviceSignIn:
        """Begin a sign-in that the person confirms in any browser."""
        issuer, verifier = await self._begin_step(), self._random_token()
        if "device_authorization_endpoint" not in issuer.configuration:
            raise refuse(
                Reason.NOT_FOUND, f"the issuer {issuer.name} has no device flow: enable it there, or use an API token"
            )
        # RFC 8628 has no PKCE, but Keycloak demands it of a client that uses it in the browser. Other
        # issuers ignore it.
        answer = await issuer.post(
            "device_authorization_endpoint", self._scope_and_challenge(verifier), client=self.settings.device_client
        )
        _check_granted(answer)
        url_keys = ("verification_uri_complete", "verification_uri", "verification_url")  # the last is Google's
        url = next((answer[key] for key in url_keys if answer.get(key)), "")
        user_code, device_code = answer.get("user_code"), answer.get("device_code")
        if not (is_safe_url(url) and isinstance(user_code, str) and isinstance(device_code, str)):
            raise Unavailable(f"the issuer {issuer.name} began a device flow without codes or an HTTPS address")
        return DeviceSignIn(
            url=url,
            user_code=printable(user_code),
            device_code=device_code,
            verifier=verifier,
            interval_s=_seconds(answer.get("interval"), default=5),
            expires_in_s=_seconds(answer.get("expires_in"), default=600),
        )

    async def finish_device(self, *, device_code: str, verifier: str) -> tuple[Session, str] | Waiting:
        """Return a session and its secret once the person has confirmed."""
        issuer, client = await self._begin_step(), self.settings.device_client
        form = {"grant_type": _DEVICE_GRANT, "device_code": device_code, "code_verifier": verifier}
        answer = await issuer.post("token_endpoint", form, client=client)
        if answer.get("error") in list(Waiting):
            return Waiting(answer["error"])
        return await self._sign_in(issuer, client, answer, nonce=None)

    async def _sign_in(
        self, issuer: Issuer, client: Client, answer: Mapping[str, Any], *, nonce: str | None
    ) -> tuple[Session, str]:
        _check_granted(answer)
        if not isinstance(answer.get("id_token"), str):
            raise refuse(Reason.ACCESS_DENIED, "the issuer sent no ID token: allow this client the scope openid")
        claims = id_tokens.verify(
            answer["id_token"],
            keys=await issuer.keys(),
            issuer=issuer.name,
            client_id=client.client_id,
            nonce=nonce,
            now_s=self._context.world.clock.now_ms() // 1000,
        )
        account, rules = Account(issuer=issuer.name, subject=claims["sub"]), self.settings.rules
        # Okta, for one, keeps its ID tokens small. Fetch a missing name, groups or `email_verified` from UserInfo.
        if not rules.is_complete(claims):
            claims = await self._add_user_info(issuer, account, claims, access_token=answer.get("access_token"))
        try:
            name, rights = rules.name(claims), rules.rights(claims)
        except Refused as refusal:
            _log.warning("a sign-in is refused", subject=account.subject, why=refusal.message)
            await users.disqualify(self._context, account, refusal)
            raise
        return await users.sign_in(
            self._context, name=name, account=account, rights=rights, other_names=possible_names(claims)
        )

    async def _add_user_info(
        self, issuer: Issuer, account: Account, claims: dict[str, Any], *, access_token: object
    ) -> dict[str, Any]:
        """Return the claims of an ID token with those of UserInfo. Raises `Unavailable` if they cannot suffice."""
        lacks_only_email_verified = self.settings.rules.is_enough(claims)
        # Without UserInfo, we would miss an `email_verified: false` that the issuer sends only there.
        may_miss_denial = issuer.announces_claim("email_verified")
        why = f"the issuer {issuer.name} has sent no UserInfo about your account"
        try:
            user_info = await issuer.user_info(access_token)
        except Unavailable as error:
            if not lacks_only_email_verified:
                raise
            # AD FS refuses every UserInfo request, and has no `email_verified`, so that refusal hides nothing. An
            # outage may.
            may_miss_denial |= not isinstance(error, UnauthorizedError)
            user_info, why = {}, error.message
        has_user_info = user_info.get("sub") == account.subject
        is_address_unchecked = lacks_only_email_verified and may_miss_denial and not has_user_info
        # An account keeps the name of its first sign-in, so only a new account can take another person's address.
        if is_address_unchecked and not await is_known(self._context.database, account):
            raise Unavailable(
                f"{why}. A first sign-in needs UserInfo to check your address, unless an administrator makes the "
                "issuer put email_verified into the ID token, or changes name_claim in [oidc]"
            )
        return _merge_user_info(claims, user_info)

    async def _begin_step(self) -> Issuer:
        """Count one sign-in step against the rate limit, and fetch the issuer's configuration."""
        minute, passed_ms = divmod(self._context.world.clock.monotonic_ms(), _MINUTE_MS)
        if minute != self._minute:
            self._minute, self._steps_this_minute = minute, 0
        self._steps_this_minute += 1
        if self._steps_this_minute > STEPS_PER_MINUTE_MAX:
            raise refuse(
                Reason.RATE_LIMITED,
                f"more than {STEPS_PER_MINUTE_MAX} requests to sign in came within a minute: try again in a minute",
                pushback_ms=_MINUTE_MS - passed_ms,
            )
        return await Issuer.discover(self.settings.issuer, tls=self._tls)

    @functools.cached_property
    def _tls(self) -> ssl.SSLContext:
        return https.context_for(self.settings.ca_file, self._environment)

    def _scope_and_challenge(self, verifier: str) -> dict[str, str]:
        return {
            "scope": " ".join(dict.fromkeys(("openid", *self.settings.scopes))),
            "code_challenge": _base64url(hashlib.sha256(verifier.encode()).digest()),
            "code_challenge_method": "S256",
        }

    def _random_token(self) -> str:
        return _base64url(self._context.world.ids.random_bytes(32))


def _merge_user_info(claims: dict[str, Any], user_info: dict[str, Any]) -> dict[str, Any]:
    """Add the UserInfo claims that an ID token lacks, if both are about the same account."""
    if user_info.get("sub") != claims["sub"]:
        return claims
    merged = user_info | claims
    if "email" in claims and "email_verified" in claims:
        return merged
    # A denial counts however UserInfo spells the address, or if it omits it. A confirmation needs the same address.
    if denies_verification(user_info):
        merged["email_verified"] = user_info["email_verified"]
    elif merged.get("email") != user_info.get("email") and "email_verified" not in claims:
        merged.pop("email_verified", None)
    return merged


def _check_granted(answer: Mapping[str, Any]) -> None:
    if "error" not in answer:
        return
    description = printable(f"{answer['error']} {answer.get('error_description') or ''}")[:_ERROR_CHARACTERS_MAX]
    is_misconfigured = answer["error"] in ("invalid_client", "unauthorized_client", "invalid_scope")
    fix = (
        "an administrator must compare [oidc] with the client's settings there" if is_misconfigured else "sign in again"
    )
    raise refuse(Reason.ACCESS_DENIED, f"the issuer has refused the sign-in ({description}): {fix}")


def _seconds(value: object, *, default: int) -> int:
    return min(value, 3_600) if isinstance(value, int) and value > 0 else default


def _base64url(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()
