"""A rack in the development stack: a site agent without DHCP, a web server for its images, and simulated machines.

The site agent is the bcd that boots a rack's machines over the network. The rack's file `machines.csv` names each
machine and its BMC login, as a hardware supplier's list would.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import socket
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import httpx
from starlette.applications import Starlette
from starlette.routing import Mount
from starlette.staticfiles import StaticFiles

from bettercompute.errors import Refused
from bettercompute.pki import durable_files
from bettercompute.pki.durable_files import LocalFiles
from bettercompute.pki.identity import ROLE_SITE
from bettercompute.server.app import RunningServer
from bettercompute.server.dev import DevNode, DevStack, Say, supervised
from bettercompute.server.http import HttpServer, listen
from bettercompute.testing.rack import firmware, images
from bettercompute.testing.rack.bmc import BmcServer
from bettercompute.testing.rack.hardware import PretendMachine
from bettercompute.testing.rack.machine_bmc import MachineBmc
from bettercompute.text.files import toml_string
from bettercompute.transport.listeners import reserve_loopback_port

__all__ = ["Rack", "pretend_rack"]

_AGENT_ID: Final = "site-agent"
_HTTP_TIMEOUT_S: Final = 60.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Rack:
    """Powered-on machines that the control plane does not know yet. `machines_file` is their supplier's list."""

    agent_id: str
    machines: list[PretendMachine]
    # The URL and login of each machine's BMC, as columns of `machines_file`, by the machine's name.
    bmcs: dict[str, dict[str, str]] = field(repr=False)
    machines_file: Path

    def described(self) -> dict[str, object]:
        """Return the rack's fields for the JSON line that the dev stack prints when it is ready."""
        return {
            "machines_file": str(self.machines_file),
            "machines": [
                {
                    "name": machine.name,
                    "mac": machine.mac_address,
                    **self.bmcs[machine.name],
                    "folder": str(machine.folder),
                    "disks": [{"serial": disk.serial, "path": str(disk.path)} for disk in machine.disks],
                }
                for machine in self.machines
            ],
        }


@contextlib.asynccontextmanager
async def pretend_rack(stack: DevStack, *, count: int, say: Say) -> AsyncIterator[Rack]:
    """Run `count` machines until the block ends. A stack that is started again finds them as it left them."""
    folder = stack.folder / "rack"
    machines = [PretendMachine(rack_folder=folder, number=number) for number in range(1, count + 1)]
    for machine in machines:
        machine.build()
    bmcs = [MachineBmc(machine) for machine in machines]
    # The site agent starts later, so keep its port from other programs until the rack ends.
    reservation = contextlib.AsyncExitStack()
    agent_address = f"127.0.0.1:{reserve_loopback_port(reservation)}"
    async with (
        reservation,
        _image_server(folder) as images_url,
        supervised([_write_agent_config(stack, address=agent_address)], stack.running, say=say),
        httpx.AsyncClient(base_url=f"http://{agent_address}", timeout=_HTTP_TIMEOUT_S, trust_env=False) as http,
        contextlib.AsyncExitStack() as servers,
    ):
        await _add_images(stack.running, folder / "images", url=images_url, say=say)
        bmc_columns = {bmc.machine.name: servers.enter_context(_bmc_server(bmc)) for bmc in bmcs}
        rack = Rack(agent_id=_AGENT_ID, machines=machines, bmcs=bmc_columns, machines_file=folder / "machines.csv")
        _write_machines_file(rack)
        machine_tasks = [asyncio.create_task(_run_machine(bmc, http, say=say), name=bmc.machine.name) for bmc in bmcs]
        try:
            yield rack
        finally:
            for task in machine_tasks:
                task.cancel()
            await asyncio.gather(*machine_tasks, return_exceptions=True)


@contextlib.contextmanager
def _bmc_server(bmc: MachineBmc) -> Iterator[dict[str, str]]:
    """Serve a BMC, and yield its columns of `machines.csv`."""
    listener = _listen_on_saved_port(bmc.machine.folder / "bmc/port")
    with BmcServer(bmc, certificate=bmc.certificate, listener=listener) as server:
        yield {"bmc": server.url, "bmc_user": bmc.user, "bmc_password": bmc.first_password}


def _write_machines_file(rack: Rack) -> None:
    rows = [
        {"name": machine.name, "mac": machine.mac_address, "serial": machine.serial, **rack.bmcs[machine.name]}
        for machine in rack.machines
    ]
    header = list(rows[0])
    lines = [header, *(list(row.values()) for row in rows)]
    rack.machines_file.write_text("".join(f"{','.join(line)}\n" for line in lines), encoding="utf-8")


async def _run_machine(bmc: MachineBmc, http: httpx.AsyncClient, *, say: Say) -> None:
    try:
        await firmware.power_on(bmc, http)
    except Exception as error:  # noqa: BLE001 - users edit its files, and the other machines go on
        say(f"{bmc.machine.name} stays off until the stack is started again: {error}")


def _write_agent_config(stack: DevStack, *, address: str) -> DevNode:
    home = stack.folder / "nodes" / _AGENT_ID
    home.mkdir(mode=0o700, parents=True, exist_ok=True)
    agent = DevNode(node_id=_AGENT_ID, config_path=home / "config.toml", log_path=home / "bcd.log", role=ROLE_SITE)
    config = f"""\
state_dir = {toml_string(str(home / "state"))}
volatile_state = true
gateway_url = ["{stack.running.gateway_url}"]

[reboot]
allowed = false

[access]
deny = ["devices"]

[instances]
runtime = "none"

[logs]
allow_http = true
allow_networks = ["127.0.0.1/32", "::1/128"]

[boot]
listen = "{address}"
cache_dir = {toml_string(str(home / "cache"))}
# All nodes of this stack run as one user, who can read the passwords in the rack's folder anyway.
reveal_bmc_passwords = true
"""
    agent.config_path.write_text(config, encoding="utf-8")
    return agent


def _listen_on_saved_port(saved: Path) -> socket.socket:
    """Listen on the saved port if it is free, because workflows and machines have stored that address."""
    try:
        listener = listen("127.0.0.1", int(saved.read_bytes()), purpose="rack")
    except FileNotFoundError, Refused:
        listener = listen("127.0.0.1", 0, purpose="rack")
    durable_files.replace_file(LocalFiles(), saved, str(listener.getsockname()[1]).encode())
    return listener


@contextlib.asynccontextmanager
async def _image_server(folder: Path) -> AsyncIterator[str]:
    """Serve the folder `images` and yield its URL."""
    files = folder / "images"
    files.mkdir(exist_ok=True)
    listener = _listen_on_saved_port(folder / "images.port")
    server = HttpServer(Starlette(routes=[Mount("/", StaticFiles(directory=files))]), listener=listener)
    try:
        yield server.url
    finally:
        await server.stop()


async def _add_images(running: RunningServer, folder: Path, *, url: str, say: Say) -> None:
    """Build the images that `folder` lacks, and register all of them with the control plane under `url`."""
    headers = {"authorization": f"Bearer {running.operator_token}"}
    async with httpx.AsyncClient(
        base_url=running.api_url or "", headers=headers, timeout=_HTTP_TIMEOUT_S, trust_env=False
    ) as api:
        for name, write, image_fields in (
            ("ramdisk", images.write_ramdisk, {"format": "ramdisk"}),
            ("demo", images.write_demo, {"format": "qcow2", "disk_bytes": images.DEMO_BYTES}),
        ):
            path = folder / name
            if not path.exists():
                partial = path.with_suffix(".partial")
                await asyncio.to_thread(write, partial)
                partial.replace(path)
            sha256 = hashlib.sha256(path.read_bytes()).hexdigest()
            answer = await api.post(
                "/v1/images",
                json={"name": name, "url": f"{url}/{name}", "sha256": sha256, "replace": True, **image_fields},
            )
            if not answer.is_success:
                say(f"the image {name} was not added: {answer.text[:500]}")
