"""A node behind a proxy that opens TLS works like any other, and runs nothing that was not signed."""

from __future__ import annotations

import asyncio
import base64
import json
import os
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from bettercompute.pki import jwe
from bettercompute.pki.tickets import read_point
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import pack_payload
from bettercompute.server.config import PkiSection, WebSocketSection
from tests.contract.transport.authority import Authority
from tests.e2e.conftest import BCD, READY_S, WAIT_S
from tests.e2e.in_process import Site
from tests.e2e.in_process import in_process_site as in_process_site  # noqa: PLC0414 - a fixture
from tests.e2e.opening_proxy import OpeningProxy
from tests.ports import free_port

HOST = "gateway.test"
CREDENTIALS = "node:a secret"


class Network:
    """A company's network: a node in it, and the proxy by which alone it reaches the gateway."""

    def __init__(self, site: Site, proxy: OpeningProxy, folder: Path) -> None:
        self.site, self.proxy, self.folder = site, proxy, folder
        self.log = folder / "bcd.log"
        self.process: asyncio.subprocess.Process | None = None
        (folder / "bcd.toml").write_text(
            f'state_dir = "{folder / "state"}"\n[websocket]\nurl = "wss://{HOST}:8445"\n'
            f'proxy_ca_file = "{proxy.ca_file}"\n[reboot]\nallowed = false\n[access]\nuser = "root"\nroot = true\n'
        )

    async def bcd(self, *arguments: str) -> asyncio.subprocess.Process:
        others = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
        way = {"HTTPS_PROXY": f"http://{CREDENTIALS.replace(' ', '%20')}@127.0.0.1:{self.proxy.port}"}
        with self.log.open("ab") as log:
            return await asyncio.create_subprocess_exec(
                *(*BCD, *arguments, "--config", str(self.folder / "bcd.toml")),
                stdin=asyncio.subprocess.PIPE,
                stdout=log,
                stderr=log,
                env={**others, **way},
            )

    async def join(self) -> None:
        token = (await self.site.ask("post", "/v1/tokens", {"node_id": "n1", "ttl_ms": 600_000}))["token"]
        joining = await self.bcd("join")
        async with asyncio.timeout(READY_S):
            await joining.communicate(token.encode())
        assert joining.returncode == 0, self.log.read_text()

    async def start(self) -> None:
        self.process = await self.bcd("node")

    async def stop(self) -> None:
        if self.process is not None and self.process.returncode is None:
            self.process.terminate()
            await asyncio.wait_for(self.process.wait(), READY_S)

    async def until(self, found: Any, *, what: str, within_s: float = WAIT_S) -> Any:
        deadline = time.monotonic() + within_s
        while not (answer := await found()):
            assert time.monotonic() < deadline, f"{what} did not come: {self.log.read_text()[-3_000:]}"
            await asyncio.sleep(0.2)
        return answer

    async def session(self, *, after_epoch: int = 0) -> int:
        """Return the epoch of the node's session once there is one after this epoch."""

        async def found() -> int | None:
            node = await self.site.ask("get", "/v1/nodes/n1")
            epoch: int = node["session"]["epoch"]
            return epoch if node["state"] == "connected" and epoch > after_epoch else None

        epoch: int = await self.until(found, what="the session")
        return epoch

    async def script(self, program: str, **references: str) -> dict[str, Any]:
        """Return the command of a script once it has ended."""
        variables = [{"name": name, "value_ref": ref} for name, ref in references.items()]
        payload = {"argv": ["sh", "-c", program], "variables": variables}
        made = await self.site.ask("post", "/v1/commands", {"kind": "script.run", "nodes": ["n1"], "payload": payload})
        path = f"/v1/commands/{made['commands'][0]['id']}"

        async def ended() -> dict[str, Any] | None:
            shown: dict[str, Any] = await self.site.ask("get", path)
            return shown if shown["finished_at"] is not None else None

        shown: dict[str, Any] = await self.until(ended, what="the end of the script")
        return shown

    def logged(self, event: str) -> list[dict[str, Any]]:
        lines = [json.loads(line) for line in self.log.read_text().splitlines() if line.startswith("{")]
        return [line for line in lines if line.get("event") == event]


async def opened(site: Site, folder: Path, *, idle_s: float | None = None, certificate_s: int = 86_400) -> Network:
    """Return a network whose node has joined and is connected."""
    public = Authority.new("a public CA")
    shown = public.issue(HOST, names=(HOST,))
    (folder / "public.pem").write_bytes(shown.certificate_chain_pem)
    (folder / "public.key").write_bytes(shown.private_key_pem)
    section = WebSocketSection(
        host="127.0.0.1",
        port=free_port(),
        url=f"wss://{HOST}:8445",
        certificate=str(folder / "public.pem"),
        key=str(folder / "public.key"),
    )
    pki = PkiSection(command_signing=True, node_certificate_s=certificate_s)
    site.config = site.config.model_copy(update={"websocket": section, "pki": pki})
    await site.restart()
    proxy = OpeningProxy(
        folder,
        name=HOST,
        upstream_port=section.port,
        upstream_ca_pem=public.pem,
        credentials=CREDENTIALS,
        idle_s=idle_s,
    )
    await proxy.start()
    network = Network(site, proxy, folder)
    await network.join()
    return network


@pytest.fixture
async def networks(in_process_site: Site, tmp_path: Path) -> AsyncIterator[Any]:
    made: list[Network] = []

    async def make(**options: Any) -> Network:
        folder = tmp_path / "network"
        folder.mkdir()
        made.append(await opened(in_process_site, folder, **options))
        return made[-1]

    yield make
    for network in made:
        await network.stop()
        await network.proxy.stop()


async def test_a_node_behind_a_proxy_that_opens_tls_works_like_any_other(networks: Any) -> None:
    network: Network = await networks(certificate_s=20)
    await network.start()
    epoch = await network.session()
    await network.site.ask("put", "/v1/secrets/place", {"value": base64.b64encode(b"behind").decode()})
    ended = await network.script("echo from $PLACE", PLACE="secret://place")
    assert (ended["state"], base64.b64decode(ended["result"]["stdout"]["data"])) == ("succeeded", b"from behind\n")

    # A secret of 13 bytes meets every kind of border: of reads, of the pipe and of pieces.
    await network.site.ask("put", "/v1/secrets/key", {"value": base64.b64encode(b"open-sesame-7").decode()})
    ended = await network.script("yes $KEY | head -n 300000", KEY="secret://key")
    code, printed, _ = await network.site.run("commands", "output", ended["id"])
    assert (code, printed == "***\n" * 300_000) == (0, True)

    await network.site.ask("put", "/v1/nodes/n1/spec", {"spec": {"daemon": {"status_interval_ms": 30_000}}})

    async def applied() -> bool:
        node = await network.site.ask("get", "/v1/nodes/n1")
        return bool(node["applied_generation"] and node["applied_generation"] == node["spec_generation"])

    await network.until(applied, what="the spec")

    await network.proxy.stop()
    await network.proxy.start()
    epoch = await network.session(after_epoch=epoch)

    async def renewed() -> bool:
        return bool(network.logged("certificate renewed"))

    await network.until(renewed, what="the next certificate")
    await network.session(after_epoch=epoch)
    assert (await network.script("true"))["state"] == "succeeded"


async def test_whatever_the_proxy_does_the_node_runs_only_what_was_signed(networks: Any) -> None:
    network: Network = await networks()
    seen = network.folder / "seen"
    seen.mkdir()

    def invented() -> bytes:
        body = messages.CommandBody(
            command_id="invented",
            node_id="n1",
            kind="script.run",
            lane=messages.LANE_SCRIPT,
            timeout_ms=30_000,
            not_after_ms=int(time.time() * 1000) + 600_000,
            trust_domain="bc.local",
        )
        body.payload.CopyFrom(pack_payload(messages.ScriptPayload(argv=["touch", f"{seen}/invented"])))
        return messages.ServerFrame(
            command=messages.Command(body=body.SerializeToString(), attempt=1)
        ).SerializeToString()

    def replaced(request_id: str) -> str:
        """Seal a value of the proxy's own to the key of the node's request."""
        requests = (messages.AgentFrame.FromString(one).secret_request for one in network.proxy.heard)
        asked = next(one for one in requests if one.request_id == request_id)
        claims = {"ref": asked.ref, "request_id": request_id, "value": jwe.base64url(b"replaced")}
        return jwe.seal(read_point(asked.epk), jwe.SECRET, claims, now_ms=int(time.time() * 1000), lifetime_ms=60_000)

    def alter(data: bytes) -> list[bytes]:
        frame = messages.ServerFrame.FromString(data)
        if frame.WhichOneof("frame") == "welcome":
            return [data, invented()]
        if frame.WhichOneof("frame") == "secret":
            frame.secret.jwe = replaced(frame.secret.request_id)
            return [frame.SerializeToString()]
        if b"altered-0" in data:
            return [data.replace(b"altered-0", b"altered-1")]
        return [data] * 3 if frame.WhichOneof("frame") == "command" else [data]

    network.proxy.alter = alter
    await network.start()
    await network.session()
    altered = await network.script(f"touch {seen}/altered-0")
    assert (altered["state"], altered["reason"]) == ("failed", "rejected-bad-signature")
    await network.site.ask("put", "/v1/secrets/name", {"value": base64.b64encode(b"stored").decode()})
    steered = await network.script(f"touch {seen}/$NAME", NAME="secret://name")
    assert (steered["state"], steered["reason"]) == ("failed", "secret-unavailable")
    assert "is not from the control plane" in steered["message"]
    repeated = await network.script(f"echo once >> {seen}/repeated")
    assert repeated["state"] == "succeeded"
    assert {path.name: path.read_text() for path in seen.iterdir()} == {"repeated": "once\n"}


@pytest.mark.long
async def test_a_proxy_that_drops_idle_connections_after_30_s_drops_none(networks: Any) -> None:
    network: Network = await networks(idle_s=30)
    await network.start()
    epoch = await network.session()
    dropped = network.proxy.dropped
    await asyncio.sleep(100)  # three times the proxy's patience
    assert network.proxy.dropped == dropped
    assert await network.session() == epoch
