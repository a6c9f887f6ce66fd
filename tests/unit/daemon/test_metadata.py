"""The metadata service: each instance gets its own token, and nobody gets another's."""

import asyncio

import httpx
import pytest

from bettercompute.daemon.metadata import CONNECTIONS_PER_ADDRESS_MAX, MetadataService
from bettercompute.daemon.session.workload_tokens import WorkloadToken
from bettercompute.daemon.spec.instances import instance_at
from bettercompute.protocol import messages

SECTION = messages.InstancesSection(
    instances=[
        messages.InstanceSpec(
            instance_id=name, state=state, networks=[messages.InstanceNetwork(addresses=[f"{address}/24"])]
        )
        for name, state, address in (
            ("i-1", messages.INSTANCE_STATE_RUNNING, "127.0.0.2"),
            ("i-2", messages.INSTANCE_STATE_RUNNING, "127.0.0.3"),
            ("i-3", messages.INSTANCE_STATE_STOPPED, "127.0.0.4"),
            ("i-4", messages.INSTANCE_STATE_RUNNING, "127.0.0.5"),
            ("i-5", messages.INSTANCE_STATE_RUNNING, "127.0.0.5"),
        )
    ]
)
HEADERS = {"Metadata": "true"}


@pytest.fixture
async def service():
    async def token(instance_id: str, audience: str) -> WorkloadToken:
        if audience == "other":
            return WorkloadToken(error="audience")
        return WorkloadToken(token=f"{instance_id} for {audience or 'default'}", expires_at_ms=1_800_000_000_000)

    started = MetadataService(instance_at=lambda address: instance_at(SECTION, address), token=token)
    await started.start("127.0.0.1:0")
    yield started
    await started.close()


async def ask(service, address, path="/v1/identity/token", *, method="GET", headers=HEADERS):
    transport = httpx.AsyncHTTPTransport(local_address=address)
    async with httpx.AsyncClient(transport=transport, base_url=f"http://127.0.0.1:{service.port}") as client:
        return await client.request(method, path, headers=headers)


async def test_an_instance_gets_its_own_token(service):
    answer = await ask(service, "127.0.0.2")
    assert answer.json() == {"token": "i-1 for default", "expires_at": 1_800_000_000}
    assert (await ask(service, "127.0.0.3", "/v1/identity/token?audience=vault")).json()["token"] == "i-2 for vault"


@pytest.mark.parametrize("address", ["127.0.0.1", "127.0.0.4", "127.0.0.5"])
async def test_no_other_address_gets_one(service, address):
    assert (await ask(service, address)).status_code == 403


@pytest.mark.parametrize(
    ("changes", "status"),
    [
        ({"headers": {}}, 400),
        ({"headers": {**HEADERS, "X-Forwarded-For": "127.0.0.3"}}, 400),
        ({"path": "/v1/identity/token?audience=other"}, 400),
        ({"path": "/v1/identity/token?audience=%00"}, 400),
        ({"path": "/v1/identity/token?audience=" + "a" * 9_000}, 400),
        ({"path": "/latest/meta-data"}, 404),
        ({"method": "POST"}, 405),
    ],
)
async def test_wrong_requests(service, changes, status):
    answer = await ask(service, "127.0.0.2", **changes)
    assert answer.status_code == status
    assert answer.json()["error"]


@pytest.mark.parametrize(
    ("line", "status"), [(b"HEAD /v1/identity/token", b"405"), (b"GET //[", b"404"), (b"?", b"400")]
)
async def test_odd_requests_are_answered_and_not_logged(service, caplog, line, status):
    reader, writer = await asyncio.open_connection("127.0.0.1", service.port)
    writer.write(line + b" HTTP/1.1\r\nhost: x\r\n\r\n")
    assert (await reader.read()).startswith(b"HTTP/1.1 " + status)
    writer.close()
    assert "ERROR" not in caplog.text


async def test_an_instance_that_holds_connections_keeps_out_only_itself(service):
    held = [
        await asyncio.open_connection("127.0.0.1", service.port, local_addr=("127.0.0.2", 0))
        for _ in range(CONNECTIONS_PER_ADDRESS_MAX)
    ]
    with pytest.raises(httpx.TransportError):
        await ask(service, "127.0.0.2")
    assert (await ask(service, "127.0.0.3")).status_code == 200
    for reader, writer in held:
        writer.write_eof()
        await reader.read()
        writer.close()
    assert (await ask(service, "127.0.0.2")).status_code == 200
