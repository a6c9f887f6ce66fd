"""Daemons of this process under two approvers in every tier. Commands that would touch the machine are stand-ins."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import functools
from dataclasses import dataclass, replace

import httpx
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from bettercompute.cli import approve
from bettercompute.daemon import node as node_module
from bettercompute.daemon.access import AccessSettings
from bettercompute.daemon.agent import Agent
from bettercompute.daemon.boot_settings import BootSettings
from bettercompute.daemon.config import DaemonConfig
from bettercompute.daemon.handlers import HandlerFailed, load_handlers
from bettercompute.daemon.identity.join import JoinSettings, join
from bettercompute.daemon.identity.store import IdentityStore
from bettercompute.daemon.instance_settings import InstancesSettings
from bettercompute.daemon.inventory.host import HostRoot
from bettercompute.daemon.node import CurrentConfig, NodeParts
from bettercompute.daemon.status.systemd import SystemdNotifier
from bettercompute.pki import certificates
from bettercompute.protocol import capabilities
from tests.e2e.in_process import WAIT_S, WORLD, Node, Site
from tests.polling import poll_async

SPKI = (Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
REAL_KINDS = {"spec.allow", "logs.collect"}
PAGES_FILE = "sys/kernel/mm/hugepages/hugepages-2048kB/nr_hugepages"
APPROVER_NAMES = ("first", "second")


@dataclass
class Reached:
    kind: str

    async def run(self, _):
        raise HandlerFailed("reached", "the command has passed every check before its handler")


eventually = functools.partial(poll_async, timeout_s=WAIT_S, pause_s_max=0.05)


@dataclass
class GuardedFleet:
    site: Site
    http: httpx.AsyncClient
    keys: dict

    async def call(self, method, path, body=None, *, token=None):
        headers = {"authorization": f"Bearer {token or self.site.plane.operator_token}"}
        return await self.http.request(method, path, json=body, headers=headers)

    async def ask(self, method, path, body=None):
        response = await self.call(method, path, body)
        assert response.is_success, response.text
        return response.json()

    async def join(self, node_id, join_token=None, *, role="node"):
        join_token = join_token or (await self.ask("POST", "/v1/tokens", {"node_id": node_id, "role": role}))["token"]
        state_dir = self.site.folder / WORLD.ids.uuid7()
        settings = JoinSettings(token=join_token, role=role, daemon_version="0.1.0")
        await join(IdentityStore(state_dir), settings, world=WORLD)
        return state_dir

    async def start(self, node_id, access=None, *, runtime="none", role="node"):
        root = self.site.folder / node_id
        for name, content in {"proc/sys/kernel/random/boot_id": node_id, PAGES_FILE: "0"}.items():
            (root / name).parent.mkdir(parents=True)
            (root / name).write_text(f"{content}\n")
        config = DaemonConfig(
            state_dir=await self.join(node_id, role=role),
            host_root=root,
            access=access or AccessSettings(),
            instances=InstancesSettings(runtime=runtime),
            boot=BootSettings(listen="127.0.0.1:0" if role == "site" else ""),
        )
        parts = NodeParts(
            world=WORLD,
            config=CurrentConfig(config),
            environment={},
            identities=IdentityStore(config.state_dir),
            notifier=SystemdNotifier({}),
            root=lambda: replace(HostRoot.live(), folder=root),
        )
        agent = Agent(parts, config_path=root / "config.toml")
        node = self.site.nodes[node_id] = Node(node_id, config, root, running=(agent, asyncio.create_task(agent.run())))

        async def connected():
            return (await self.ask("GET", f"/v1/nodes/{node_id}"))["state"] == "connected"

        await eventually(connected)
        return node

    async def sign(self, batch_id, names=APPROVER_NAMES):
        batch = await self.ask("GET", f"/v1/approvals/{batch_id}")
        with self.site.api() as client:
            review = await asyncio.to_thread(approve._build_review, client, batch)
        for name in names:
            batch = await self.ask(
                "POST", f"/v1/approvals/{batch_id}/signatures", approve._signature(review, self.keys[name])
            )
        return batch

    async def start_guest(self, node_id):
        """Start a host, have it approved, and run the instance `guest` there. Return the host."""
        node = await self.start(node_id, runtime="files")
        await self.sign((await self.ask("POST", "/v1/capacity/enable", {"node_ids": [node_id]}))["approval_batch_id"])
        image = {"name": "demo", "url": "https://images.invalid/demo", "sha256": "0" * 64, "format": "raw"}
        await self.ask("POST", "/v1/images", image)

        async def created():
            return (await self.call("POST", "/v1/instances", {"name": "guest", "image": "demo"})).is_success

        async def running():
            return (await self.ask("GET", "/v1/instances/guest"))["state"] == "running"

        await eventually(created)
        await eventually(running)
        return node

    async def settled(self, node_id):
        """Return the node's spec once the node has reported on its newest generation."""

        async def reported():
            spec = await self.ask("GET", f"/v1/nodes/{node_id}/spec")
            return spec if {state["generation"] for state in spec["sections"]} == {spec["generation"]} else None

        return await eventually(reported)


@contextlib.asynccontextmanager
async def guarded_fleet(site, monkeypatch):
    def handlers(dependencies):
        real = load_handlers(dependencies)
        return {kind: handler if kind in REAL_KINDS else Reached(kind) for kind, handler in real.items()}

    offered = [capabilities.SCRIPT, capabilities.TUNNEL, capabilities.REBOOT, capabilities.DOWNGRADE]
    monkeypatch.setattr(node_module, "load_handlers", handlers)
    monkeypatch.setattr(node_module, "capabilities", lambda *_, **__: list(offered))
    async with httpx.AsyncClient(base_url=site.plane.api_url, trust_env=False, timeout=WAIT_S) as http:
        fleet = GuardedFleet(site, http, {name: certificates.generate_key() for name in APPROVER_NAMES})
        named = [
            {"name": name, "public_key": base64.b64encode(key.public_key().public_bytes(*SPKI)).decode()}
            for name, key in fleet.keys.items()
        ]
        await fleet.ask("POST", "/v1/approvers/proposal", {"approvers": named, "threshold": 2, "tiers": [1, 2, 3]})
        yield fleet
