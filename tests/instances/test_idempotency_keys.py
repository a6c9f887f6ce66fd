"""An `Idempotency-Key` stands for one request: its method, path, query and body."""

import hashlib

from tests.instances.address_site import site
from tests.instances.shop import api_context, context, folder, shop, store

__all__ = ["api_context", "context", "folder", "shop", "site", "store"]

UNASSIGN = "/v1/addresses/shop-ip/unassign"


def send(shop, method, url, **options):
    return shop.http.request(method, url, headers=shop.headers("admin") | {"idempotency-key": "k"}, **options)


async def test_a_key_is_refused_with_another_query(shop, site):
    await site.add(owner="acme")
    await site.add(owner="zeta")
    first = await send(shop, "POST", f"{UNASSIGN}?owner=acme")
    assert first.json()["owner"] == "acme"
    assert "was used for another request" in (await send(shop, "POST", f"{UNASSIGN}?owner=zeta")).text
    repeated = await send(shop, "POST", f"{UNASSIGN}?owner=acme")
    assert (repeated.json(), repeated.headers["idempotent-replayed"]) == (first.json(), "true")


async def test_a_key_is_refused_if_only_one_request_has_a_query(shop, site):
    await site.add(owner="acme")
    assert (await send(shop, "POST", UNASSIGN)).is_success
    await site.add(owner="zeta")
    assert "was used for another request" in (await send(shop, "POST", f"{UNASSIGN}?owner=zeta")).text


async def test_a_request_that_0_5_0_has_answered_is_not_run_again(shop, site):
    await site.add()
    first = await send(shop, "POST", f"{UNASSIGN}?owner=acme")
    stored_by_0_5_0 = hashlib.sha256(UNASSIGN.encode() + b"\0").digest()
    await shop.database.query("UPDATE idempotency_keys SET request_sha256 = $1", stored_by_0_5_0)
    await site.assign("web")
    repeated = await send(shop, "POST", f"{UNASSIGN}?owner=acme")
    assert (repeated.json(), repeated.headers["idempotent-replayed"]) == (first.json(), "true")
    assert await site.holders() == ["web"]
    assert (await send(shop, "POST", "/v1/instances/web/stop")).status_code == 409
