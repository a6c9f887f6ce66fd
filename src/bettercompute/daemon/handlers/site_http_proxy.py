"""`site.httpProxy`: send one request to a switch or a PDU that only the site agent can reach.

The host's configuration lists what may be reached. No redirect is followed, so a secret header goes nowhere else.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final
from urllib.parse import urlsplit

from bettercompute.daemon.handlers import Handler, HandlerCancelled, HandlerContext, HandlerFailed
from bettercompute.daemon.handlers._upload import URL_MAX_CHARS, Target, checked_headers, request
from bettercompute.daemon.tasks import run_with_background
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import KINDS, encode_result
from bettercompute.text.quoting import shown
from bettercompute.text.secret_mask import SecretMask

__all__ = ["HANDLER"]

_METHODS: Final = ("GET", "HEAD", "POST", "PUT", "PATCH", "DELETE")
_PORTS: Final = {"http": 80, "https": 443}
_BODY_BYTES_MAX: Final = 256 << 10
_FIRST_ERROR_STATUS: Final = 400
_CERTIFICATE_FIX: Final = "put its certificate or its authority into `ca_file` under [http_proxy]"
# Response headers to drop. Users with the role viewer can read results, and these would log them in to the device.
_WITHHELD: Final = frozenset({"set-cookie", "x-auth-token"})


class _HttpProxy:
    kind = "site.httpProxy"

    async def run(self, context: HandlerContext) -> bytes:
        async def until_cancelled() -> None:
            await context.cancelled.wait()
            raise HandlerCancelled

        result = await run_with_background(_exchange(context), until_cancelled())
        encoded = encode_result(KINDS[self.kind], result)
        if result.status >= _FIRST_ERROR_STATUS:
            raise HandlerFailed("http-status", f"the device answered with status {result.status}", result=encoded)
        return encoded


async def _exchange(context: HandlerContext) -> messages.site.SiteHttpProxyResult:
    payload, settings = context.payload, context.config.value.http_proxy
    assert isinstance(payload, messages.site.SiteHttpProxyPayload), "the kind table names the payload"
    method = payload.method.upper() or "GET"
    if method not in _METHODS:
        raise HandlerFailed("bad-request", f"the method is {shown(payload.method)}: use one of {', '.join(_METHODS)}")
    scheme, host, port = _origin(payload.url)
    if not settings.allows(host, port):
        raise HandlerFailed(
            "host-not-allowed", f"{host}, port {port}, is not in `allow` under [http_proxy] on this agent"
        )
    secrets = {
        header.value_ref: await context.secret(header.value_ref) for header in payload.headers if header.value_ref
    }
    headers = _request_headers(payload, secrets)
    url = urlsplit(payload.url)
    path = (url.path or "/") + (f"?{url.query}" if url.query else "")
    target = Target(
        scheme=scheme, host=host, port=port, authority=url.netloc, path=path, addresses=(host,), headers=headers
    )
    # Also mask the part of a secret after `Basic` or `Bearer`, because a device may echo that part alone.
    to_mask = [part for secret in secrets.values() for part in (secret, *secret.strip().split(maxsplit=1)[1:])]
    body = b""
    try:
        async with request(
            method,
            target,
            payload.body.encode() or None,
            ca_file=settings.ca_file,
            cure=_CERTIFICATE_FIX,
            transfer="request to",
        ) as answer:
            mask = SecretMask(to_mask)
            async for chunk in answer.aiter_raw():
                body += mask.feed(chunk)
                if len(body) > _BODY_BYTES_MAX:
                    break
            else:  # the body is complete, so add the bytes that the mask held back as a possible start of a secret
                body += mask.finish()
    except HandlerFailed as failure:
        raise HandlerFailed("request-failed", _masked(failure.message.encode(), to_mask)) from None
    return messages.site.SiteHttpProxyResult(
        status=answer.status_code,
        headers=[
            messages.site.HttpHeader(name=name, value=_masked(value.encode(), to_mask))
            for name, value in answer.headers.multi_items()
            if name not in _WITHHELD
        ],
        body=body[:_BODY_BYTES_MAX].decode(errors="replace"),
        truncated=len(body) > _BODY_BYTES_MAX,
    )


def _request_headers(payload: messages.site.SiteHttpProxyPayload, secrets: Mapping[str, bytes]) -> dict[str, str]:
    """Return the checked headers. A header with a `value_ref` gets the value of that secret."""
    given = [
        (header.name, secrets[header.value_ref].decode("latin-1").strip() if header.value_ref else header.value)
        for header in payload.headers
    ]
    try:
        # A compressed answer could grow beyond the limit, and hide a secret from the mask.
        return {**checked_headers(given), "accept-encoding": "identity"}
    except HandlerFailed as failure:
        # `checked_headers` words its errors for uploads.
        raise HandlerFailed("bad-request", failure.message.replace("upload_", "").replace("upload ", "")) from None


def _origin(text: str) -> tuple[str, str, int]:
    """Validate a URL, and return its scheme, host and port."""
    try:
        url = urlsplit(text)
        is_plain = len(text) <= URL_MAX_CHARS and text.isascii() and text.isprintable() and " " not in text
        if is_plain and url.scheme in _PORTS and url.hostname and "@" not in url.netloc:
            return url.scheme, url.hostname, url.port or _PORTS[url.scheme]
    except ValueError:
        pass
    raise HandlerFailed("bad-request", "`url` must be like https://HOST/PATH, in ASCII and without a login")


def _masked(text: bytes, secrets: Sequence[bytes]) -> str:
    mask = SecretMask(secrets)
    return (mask.feed(text) + mask.finish()).decode(errors="replace")


HANDLER: Handler = _HttpProxy()
