"""Read secrets from HashiCorp Vault's key-value store, version 2.

Vault answers 403 both for a missing permission and for a token that has expired, so the client logs in again once
before it reports a missing permission. See docs/secrets.md, "Vault".
"""

from __future__ import annotations

import asyncio
import json
import ssl
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

import httpx

from bettercompute.services.secrets.errors import NoSecret, SecretError
from bettercompute.services.secrets.references import VaultReference
from bettercompute.transport.proxy import is_this_machine

# The timeout of one HTTP request. The node waits 10 s in total, and a read may need a login and a retry.
REQUEST_S: Final = 3.0
# A standby Vault server answers 412 until it has caught up with the write that created the token.
BEHIND_RETRY_S: Final = 0.1
BEHIND_ATTEMPTS_MAX: Final = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class VaultSettings:
    """Where Vault is, and how to log in: by a token, or by the two files of an AppRole."""

    address: str
    namespace: str = ""
    ca_file: Path | None = None
    token_file: Path | None = None
    role_id_file: Path | None = None
    secret_id_file: Path | None = None


class Vault:
    """A client of one Vault. Credential files are reread at each login, because Vault Agent may replace them."""

    def __init__(self, settings: VaultSettings) -> None:
        self._settings = settings
        self._token = ""
        self._login_lock = asyncio.Lock()
        self._client: httpx.AsyncClient | None = None

    async def read(self, reference: VaultReference) -> bytes:
        """Return a field of a secret. A field that is not a string is returned as JSON. Raises `NoSecret`."""
        where = f"vault://{reference.mount}/{reference.path}"
        path = f"/v1/{quote(reference.mount)}/data/{quote(reference.path)}"
        token = self._token or await self._log_in(refused="")
        response = await self._get(path, token=token)
        if response.status_code == HTTPStatus.FORBIDDEN:
            response = await self._get(path, token=await self._log_in(refused=token))
        if response.status_code == HTTPStatus.FORBIDDEN:
            raise NoSecret(
                SecretError.ACCESS_DENIED,
                f"Vault refuses to read {where}: its policy forbids it, or the token has expired",
            )
        if response.status_code == HTTPStatus.NOT_FOUND:
            raise NoSecret(
                SecretError.NOT_FOUND, f"{where} does not exist, was deleted, or is not in a version 2 store"
            )
        if response.status_code != HTTPStatus.OK:
            raise _unavailable(response)
        fields = _child_object(_child_object(_body(response), "data"), "data")
        if reference.field not in fields:
            raise NoSecret(SecretError.NOT_FOUND, f"{where} has no field {reference.field}")
        value = fields[reference.field]
        return (value if isinstance(value, str) else json.dumps(value)).encode()

    async def close(self) -> None:
        """Close the connections."""
        if self._client is not None:
            await self._client.aclose()

    async def _get(self, path: str, *, token: str) -> httpx.Response:
        attempts = 1
        while True:
            response = await self._request("GET", path, headers={"X-Vault-Token": token})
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
            response = await self._request(
                "POST",
                "/v1/auth/approle/login",
                body={
                    "role_id": _read_credential(settings.role_id_file),
                    "secret_id": _read_credential(settings.secret_id_file),
                },
            )
            if response.status_code in (HTTPStatus.BAD_REQUEST, HTTPStatus.FORBIDDEN):
                raise NoSecret(
                    SecretError.ACCESS_DENIED,
                    f"Vault refuses the AppRole: write a new secret id into {settings.secret_id_file}",
                )
            if response.status_code != HTTPStatus.OK:
                raise _unavailable(response)
            self._token = str(_child_object(_body(response), "auth").get("client_token", ""))
            return self._token

    async def _request(
        self, method: str, path: str, *, headers: dict[str, str] | None = None, body: dict[str, str] | None = None
    ) -> httpx.Response:
        try:
            return await self._http_client().request(method, path, headers=headers, json=body)
        except (httpx.HTTPError, httpx.InvalidURL) as error:
            why = str(error) or type(error).__name__
            raise NoSecret(SecretError.UNAVAILABLE, f"{self._settings.address} does not answer: {why}") from error

    def _http_client(self) -> httpx.AsyncClient:
        if self._client is None:
            settings = self._settings
            try:
                context = ssl.create_default_context(cafile=settings.ca_file)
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
