"""`/v1/account/clouds-yaml`: the file with which OpenStack's clients sign in. See docs/guide/terraform.md."""

from __future__ import annotations

import json
from typing import Final

from fastapi import APIRouter, Request

from bettercompute.api import callers
from bettercompute.api.api_tokens import create_for_customer
from bettercompute.api.context import Context
from bettercompute.api.idempotent import Once
from bettercompute.models.api_tokens import ApiTokenRequest, ApiTokenShape, CloudsYamlRequest, CloudsYamlShape
from bettercompute.openstack.cloud import url_of
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.api_tokens import SECRET_BYTES, token_text
from bettercompute.store import customers
from bettercompute.store.database import Transaction
from bettercompute.text.quoting import shown

__all__: list[str] = []

router = APIRouter(prefix="/v1", tags=["customers"])


_FILE: Final = """\
# Keep this file as secret as a password. Its token {name} {expiry}.
# Put it into your project's folder or into ~/.config/openstack/, and set OS_CLOUD to {cloud}.
clouds:
  {cloud}:
    auth_type: v3applicationcredential
    auth:
      auth_url: {auth_url}
      application_credential_id: {name}
      application_credential_secret: {secret}
    region_name: {region}
    interface: public
    identity_api_version: "3"
"""
_DEFAULT_PORTS: Final = {"http": ":80", "https": ":443"}


@router.post("/account/clouds-yaml", status_code=201)
async def create_clouds_yaml(
    context: Context,
    caller: callers.AdminOrSelfService,
    once: Once,
    http: Request,
    request: CloudsYamlRequest | None = None,
) -> CloudsYamlShape:
    """Create a token as `POST /v1/api-tokens` does, and return it in a `clouds.yaml` for OpenStack's clients."""
    body = request or CloudsYamlRequest()
    openstack_url = url_of(http)  # built from the proxy's headers
    if caller.owner is None:
        raise refuse(Reason.BAD_REQUEST, "this token is the provider's: use a customer's token with self-service")
    if context.openstack_region is None:
        raise refuse(Reason.BAD_REQUEST, "the OpenStack API is switched off: contact support to get it")
    # The OpenStack service catalog also derives its URLs from the proxy's headers. If those are wrong, clients
    # would send their token to the wrong URL, perhaps without TLS.
    proxy_address = openstack_url.removesuffix("/openstack")
    if body.address is not None and _normalized(body.address) != _normalized(proxy_address):
        problem = f"you have reached this cloud at {shown(body.address)}, but its proxy reports {shown(proxy_address)}"
        raise refuse(Reason.BAD_REQUEST, f"{problem}: contact support to pass on Host and X-Forwarded-Proto")

    async def work(transaction: Transaction, secret: bytes) -> ApiTokenShape:
        name = body.name or f"openstack-{context.world.ids.random_bytes(3).hex()}"
        token_request = ApiTokenRequest.model_validate({"name": name, "role": body.role, "ttl_ms": body.ttl_ms})
        return await create_for_customer(context, transaction, token_request, caller=caller, secret=secret)

    token, secret = await once.with_secret(ApiTokenShape, work, size_bytes=SECRET_BYTES)
    customer = await customers.find(context.database, caller.owner)
    values = {
        "cloud": caller.owner,
        # The name of a customer's token ends with `:OWNER`.
        "name": token.name.partition(":")[0],
        "secret": token_text(secret),
        "auth_url": f"{openstack_url}/identity/v3",
        # `kept_region` is set if the customer has a region name of its own.
        "region": (customer and customer.kept_region) or context.openstack_region,
    }
    expiry = f"expires at {token.expires_at[:19]}Z" if token.expires_at else "is valid until it is revoked"
    # A JSON string is also a valid YAML string. Unquoted, the customer `no` would be read as false.
    text = _FILE.format(expiry=expiry, **{key: json.dumps(value) for key, value in values.items()})
    return CloudsYamlShape(text=text, cloud=caller.owner, api_token=token)


def _normalized(address: str) -> str:
    address = address.lower().rstrip("/")
    return address.removesuffix(_DEFAULT_PORTS.get(address.partition(":")[0], ""))
