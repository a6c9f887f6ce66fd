"""Ask the metadata service of this instance's cloud for its signed identity document.

AWS and Google Cloud use the same address, and Google's service identifies itself in a header. So the same configuration
serves both. See docs/install/joining.md, "Instances in a cloud".
"""

from __future__ import annotations

import asyncio
import re

import httpx

from bettercompute.errors import Refused, Unavailable
from bettercompute.pki.cloud_documents import DOCUMENT_BYTES_MAX, Cloud, Document, audience
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.system import environment

DEFAULT_URL = "http://169.254.169.254"
# The variable that disables the metadata service for AWS's own tools.
DISABLED_VARIABLE = "AWS_EC2_METADATA_DISABLED"
TIMEOUT_S = 10.0
# The delays between attempts. A booting instance's network may not be up yet, and the services throttle requests.
PAUSES_S = (1.0, 4.0)

_FLAVOR, _GOOGLE = "Metadata-Flavor", "Google"
_GCP_IDENTITY = "/computeMetadata/v1/instance/service-accounts/default/identity"
_AWS_SESSION = "/latest/api/token"
_AWS_DOCUMENT = "/latest/dynamic/instance-identity/rsa2048"
_ENCODED = re.compile(rb"[\w+/=.-]+")


async def fetch_document(url: str, *, csr_der: bytes) -> Document:
    """Fetch the identity document for a certificate request. An empty `url` means the cloud's own service.

    Raises `Unavailable` if no service answers, and `Refused` if it gives no document.
    """
    if not url and environment().get(DISABLED_VARIABLE, "").strip().lower() == "true":
        raise refuse(
            Reason.INVALID_CONFIG,
            f"{DISABLED_VARIABLE} forbids asking the metadata service: unset it, or set metadata_url under [cloud]",
        )
    for pause_s in PAUSES_S:
        try:
            return await _fetch_once(url or DEFAULT_URL, csr_der)
        except Unavailable:
            await asyncio.sleep(pause_s)
    return await _fetch_once(url or DEFAULT_URL, csr_der)


async def _fetch_once(url: str, csr_der: bytes) -> Document:
    try:
        # Ignore proxy variables: a proxy would return the document of its own host.
        async with httpx.AsyncClient(base_url=url, trust_env=False) as client, asyncio.timeout(TIMEOUT_S):
            return await _request_document(client, csr_der)
    except (httpx.HTTPError, TimeoutError) as error:
        raise Unavailable(
            f"the metadata service at {url} does not answer: try again on an AWS or Google Cloud instance, or join "
            "with an ordinary token",
            reason=Reason.ATTESTATION,
        ) from error


async def _request_document(client: httpx.AsyncClient, csr_der: bytes) -> Document:
    query = {"audience": audience(csr_der), "format": "full"}
    async with client.stream("GET", _GCP_IDENTITY, params=query, headers={_FLAVOR: _GOOGLE}) as response:
        if response.headers.get(_FLAVOR) == _GOOGLE:
            return Document(Cloud.GCP, await _text(response, cure="give the instance a service account"))
    fix = "enable it if this is an AWS instance, or join with an ordinary token"
    async with client.stream("PUT", _AWS_SESSION, headers={"X-aws-ec2-metadata-token-ttl-seconds": "60"}) as response:
        session = await _text(response, cure=fix)
    async with client.stream("GET", _AWS_DOCUMENT, headers={"X-aws-ec2-metadata-token": session}) as response:
        return Document(Cloud.AWS, await _text(response, cure=fix))


async def _text(response: httpx.Response, *, cure: str) -> str:
    """Return the base64 text of a response, without line breaks."""

    def refusal(what: str) -> Refused:
        return refuse(Reason.ATTESTATION, f"the metadata service answers {response.url.path} with {what}: {cure}")

    if response.is_server_error or response.status_code == httpx.codes.TOO_MANY_REQUESTS:
        response.raise_for_status()
    if not response.is_success:
        raise refusal(f"status {response.status_code}")
    body = b""
    async for part in response.aiter_bytes():
        body += part
        if len(body) > DOCUMENT_BYTES_MAX:
            raise refusal(f"more than {DOCUMENT_BYTES_MAX} bytes")
    text = b"".join(body.split())
    if _ENCODED.fullmatch(text) is None:
        raise refusal("a text that is not base64")
    return text.decode()
