"""Read secrets from HashiCorp Vault's key-value store, version 2.

AppRole logins are scarce: each may use up the secret id, and five refused ones lock the role. So the client keeps a
token until Vault rejects it, and does not repeat a refused login. See docs/fleet/secrets.md, "Vault".
"""

from __future__ import annotations

import asyncio
import json
import ssl
import time
from dataclasses import dataclass, field
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

import httpx

from bettercompute.pki.web_trust import as_lenient_as_curl
from bettercompute.services.secrets.errors import NoSecret, SecretError
from bettercompute.services.secrets.references import VaultReference
from bettercompute.transport.proxy import is_this_machine

# The timeout of one HTTP request. The node waits 10 s in total, and a read may need a login and a retry.
REQUEST_S: Final = 3.0
# A standby Vault server answers 412 until it has caught up with the write that created the token.
BEHIND_RETRY_S: Final = 0.1
BEHIND_ATTEMPTS_MAX: Final = 5

# One read with all its waiting and retries. It ends before the node gives up.
_READ_S: Final = 9.0
_READS_AT_ONCE: Final = 8
# Vault sends `Retry-After` with a 429 only if it is configured to. Its limits count by the second by default.
_RATE_LIMIT_PAUSE_S: Final = 1.0
_RATE_LIMIT_PAUSE_S_MAX: Final = 60
# Vault forgets refused logins only after 15 minutes without one, so any shorter pause locks the role in the end.
_REFUSED_LOGIN_PAUSE_S: Final = 16 * 60
# The pause after a failed login that does not count towards locking the role.
_LOGIN_PAUSE_S: Final = 60
_MOUNTS: Final = "sys/internal/ui/mounts"


@dataclass(frozen=True, slots=True, kw_only=True)
class VaultSettings:
    """Where Vault is, and how to log in: by a token, or by the two files of an AppRole."""

    address: str
    namespace: str = ""
    ca_file: Path | None = None
    token_file: Path | None = None
    role_id_file: Path | None = None
    secret_id_file: Path | None = None
    approle_mount: str = "approle"


@dataclass(frozen=True, slots=True, kw_only=True)
class _LoginPause:
    """No login is tried with these credentials for a while. Reads get the refusal instead."""

    credentials: dict[str, str] = field(repr=False)
    until_s: float
    why: str


class Vault:
    """A client of one Vault. Credential files are reread at each login, because Vault Agent may replace them."""

    def __init__(self, settings: VaultSettings) -> None:
        self._settings = settings
        self._token = ""
        self._login_lock = asyncio.Lock()
        self._login_pause: _LoginPause | None = None
        self._mounts: set[str] = set()
        self._reads: dict[str, asyncio.Task[dict[str, Any] | NoSecret]] = {}
        self._read_slots = asyncio.Semaphore(_READS_AT_ONCE)
        self._rate_limited_until_s = 0.0
        self._client: httpx.AsyncClient | None = None

    async def read(self, reference: VaultReference) -> bytes:
        """Return a field of a secret. A field that is not a string is returned as JSON. Raises `NoSecret`.

        Callers that want the same secret at the same time share one read. No value is kept after it.
        """
        path = f"{reference.mount}/{reference.path}"
        if path not in self._reads:
            self._reads[path] = asyncio.create_task(self._shared_read(path), name="vault read")
        fields = await asyncio.shield(self._reads[path])
        if isinstance(fields, NoSecret):
            raise NoSecret(fields.error, fields.why)
        if reference.field not in fields:
            raise NoSecret(SecretError.NOT_FOUND, f"vault://{path} has no field {reference.field}")
        value = fields[reference.field]
        return (value if isinstance(value, str) else json.dumps(value)).encode()

    async def close(self) -> None:
        """End the reads and close the connections."""
        for read in self._reads.values():
            read.cancel()
        await asyncio.gather(*self._reads.values(), return_exceptions=True)
        if self._client is not None:
            await self._client.aclose()

    async def _shared_read(self, path: str) -> dict[str, Any] | NoSecret:
        """Read a secret's fields for all callers that wait for them.

        A refusal is returned, not raised: if all callers were cancelled, nobody would retrieve the task's exception.
        """
        try:
            async with asyncio.timeout(_READ_S), self._read_slots:
                return await self._fields(path)
        except NoSecret as refusal:
            return refusal
        except TimeoutError:
            was_just_rate_limited = time.monotonic() < self._rate_limited_until_s + REQUEST_S
            cause = "it answers 429, so raise its rate limit quota" if was_just_rate_limited else "it is too slow"
            return NoSecret(SecretError.UNAVAILABLE, f"Vault has not given vault://{path} in {_READ_S:g} s: {cause}")
        finally:
            del self._reads[path]

    async def _fields(self, path: str) -> dict[str, Any]:
        reference = f"vault://{path}"
        token = self._token or await self._log_in(refused="")
        response = await self._get_secret(path, token=token)
        if response.status_code == HTTPStatus.FORBIDDEN and await self._may_replace(token):
            response = await self._get_secret(path, token=await self._log_in(refused=token))
        if not response.is_success:
            self._mounts = {mount for mount in self._mounts if not path.startswith(mount)}  # the mount may have moved
        if response.status_code == HTTPStatus.FORBIDDEN:
            raise NoSecret(
                SecretError.ACCESS_DENIED,
                f"Vault refuses to read {reference}: its policy forbids it, or the token has expired",
            )
        if response.status_code == HTTPStatus.NOT_FOUND:
            raise NoSecret(
                SecretError.NOT_FOUND, f"{reference} does not exist, was deleted, or is not in a version 2 store"
            )
        if response.status_code != HTTPStatus.OK:
            raise _unavailable(response)
        return _child_object(_child_object(_body(response), "data"), "data")

    async def _get_secret(self, path: str, *, token: str) -> httpx.Response:
        mount = await self._mount_of(path, token=token)
        return await self._get(f"{mount}data/{path.removeprefix(mount)}", token=token)

    async def _mount_of(self, path: str, *, token: str) -> str:
        """Return the mount with its final slash. It may have several segments, and no mount lies within another."""
        if known := next((mount for mount in self._mounts if path.startswith(mount)), None):
            return known
        response = await self._get(f"{_MOUNTS}/{path}", token=token)
        if response.is_server_error:
            raise _unavailable(response)
        mount = _child_object(_body(response), "data").get("path") if response.is_success else None
        if not (isinstance(mount, str) and mount.endswith("/") and path.startswith(mount)):
            # Assume that the first segment is the mount: a proxy may forward only the paths of secrets, and block this
            # lookup. If the lookup failed for another reason, the read will fail too.
            return path.partition("/")[0] + "/"
        self._mounts.add(mount)
        return mount

    async def _may_replace(self, token: str) -> bool:
        """Return whether to get another token after a 403, which Vault also gives for a missing permission."""
        if self._settings.token_file is not None or token != self._token:
            # No login is needed: the token file is reread, or another task has replaced the token already.
            return True
        # A token without the policy `default` may not look itself up, but every valid token may list its mounts.
        for path in ("auth/token/lookup-self", _MOUNTS):
            response = await self._get(path, token=token)
            if response.is_server_error:
                raise _unavailable(response)
            if response.is_success:
                return False  # the token is valid, so its policy has forbidden the read
        return True

    async def _get(self, path: str, *, token: str) -> httpx.Response:
        attempts = 1
        while True:
            response = await self._request("GET", path, headers={"X-Vault-Token": token})
            if response.is_success and token == self._token:
                self._login_pause = None  # the token works, so end the pause that `_approle_token` set in advance
            if response.status_code != HTTPStatus.PRECONDITION_FAILED or attempts == BEHIND_ATTEMPTS_MAX:
                return response
            attempts += 1
            await asyncio.sleep(BEHIND_RETRY_S)

    async def _log_in(self, *, refused: str) -> str:
        """Log in and return the token, unless another task has already replaced the `refused` one."""
        async with self._login_lock:
            if self._token != refused:
                return self._token  # another task has logged in meanwhile
            settings = self._settings
            if settings.token_file is not None:
                self._token = _read_credential(settings.token_file)
                return self._token
            if settings.role_id_file is None or settings.secret_id_file is None:
                raise NoSecret(SecretError.UNAVAILABLE, "[secrets.vault] has neither token_file nor an AppRole's files")
            credentials = {
                "role_id": _read_credential(settings.role_id_file),
                "secret_id": _read_credential(settings.secret_id_file),
            }
            self._token = await self._approle_token(credentials)
            return self._token

    async def _approle_token(self, credentials: dict[str, str]) -> str:
        def pause_logins(seconds: float, why: str) -> NoSecret:
            self._login_pause = _LoginPause(credentials=credentials, until_s=time.monotonic() + seconds, why=why)
            return NoSecret(SecretError.ACCESS_DENIED, why)

        paused = self._login_pause
        if paused is not None and paused.credentials == credentials and time.monotonic() < paused.until_s:
            raise NoSecret(SecretError.ACCESS_DENIED, paused.why)
        mount = f"auth/{self._settings.approle_mount.strip('/').removeprefix('auth/')}"
        response = await self._request("POST", f"{mount}/login", body=credentials)
        if response.status_code == HTTPStatus.BAD_REQUEST:
            fix = f"write a new secret id into {self._settings.secret_id_file}"
            raise pause_logins(_REFUSED_LOGIN_PAUSE_S, f"Vault refuses the AppRole: {fix}")
        if response.status_code == HTTPStatus.FORBIDDEN:
            raise pause_logins(
                _LOGIN_PAUSE_S,
                f"Vault forbids the login at {mount}: if `vault read sys/locked-users` lists the role, unlock it or "
                "wait for the lock to end; if not, check approle_mount and namespace under [secrets.vault]",
            )
        if response.status_code != HTTPStatus.OK:
            raise _unavailable(response)
        # Pause logins in advance, in case Vault refuses the new token. `_get` ends the pause once the token has worked.
        why = "Vault refuses the token that it has just made: check token_bound_cidrs of the role"
        pause_logins(_LOGIN_PAUSE_S, why)
        return str(_child_object(_body(response), "auth").get("client_token", ""))

    async def _request(
        self, method: str, path: str, *, headers: dict[str, str] | None = None, body: dict[str, str] | None = None
    ) -> httpx.Response:
        """Send a request, and repeat it after each 429 until the read's time is over. A 429 holds back all reads."""
        while True:
            if (wait_s := self._rate_limited_until_s - time.monotonic()) > 0:
                await asyncio.sleep(wait_s)
            try:
                response = await self._http_client().request(method, f"/v1/{quote(path)}", headers=headers, json=body)
            except (httpx.HTTPError, httpx.InvalidURL) as error:
                why = str(error) or type(error).__name__
                raise NoSecret(SecretError.UNAVAILABLE, f"{self._settings.address} does not answer: {why}") from error
            if response.status_code != HTTPStatus.TOO_MANY_REQUESTS:
                return response
            retry_after = response.headers.get("retry-after", "")
            retry_after_s = min(float(retry_after), _RATE_LIMIT_PAUSE_S_MAX) if retry_after.isdecimal() else 0
            self._rate_limited_until_s = time.monotonic() + max(retry_after_s, _RATE_LIMIT_PAUSE_S)

    def _http_client(self) -> httpx.AsyncClient:
        if self._client is None:
            settings = self._settings
            try:
                context = as_lenient_as_curl(ssl.create_default_context(cafile=settings.ca_file))
            except OSError as error:
                raise NoSecret(SecretError.UNAVAILABLE, f"{settings.ca_file} cannot be used: {error}") from error
            self._client = httpx.AsyncClient(
                base_url=settings.address.rstrip("/"),
                verify=context,
                timeout=REQUEST_S,
                trust_env=not is_this_machine(httpx.URL(settings.address).host),
                headers={"X-Vault-Request": "true"}
                | ({"X-Vault-Namespace": settings.namespace} if settings.namespace else {}),
            )
        return self._client


def _read_credential(path: Path) -> str:
    try:
        text = path.read_text(encoding="utf-8-sig").strip()
    except (OSError, UnicodeDecodeError) as error:
        raise NoSecret(SecretError.UNAVAILABLE, f"{path} cannot be read: {error}") from error
    # httpx would quote a header that it cannot send, and so put the token into the log.
    if not (text and text.isascii() and text.isprintable()):
        raise NoSecret(SecretError.UNAVAILABLE, f"{path} is not one line of ASCII: write only the token or id into it")
    return text


def _body(response: httpx.Response) -> Any:
    try:
        return response.json()
    except ValueError as error:
        raise NoSecret(SecretError.UNAVAILABLE, "Vault's answer is not JSON: is this its address?") from error


def _child_object(value: Any, name: str) -> dict[str, Any]:
    """Return the JSON object under `name`, or an empty one. Vault sends null for a deleted secret."""
    found = value.get(name) if isinstance(value, dict) else None
    return found if isinstance(found, dict) else {}


def _unavailable(response: httpx.Response) -> NoSecret:
    body = _body(response) if response.headers.get("content-type", "").startswith("application/json") else None
    errors = body.get("errors") if isinstance(body, dict) else None
    detail = "; ".join(map(str, errors)) if isinstance(errors, list) else "is this the address of the active server?"
    return NoSecret(SecretError.UNAVAILABLE, f"Vault answers {response.status_code}: {detail[:200]}")
