"""A control plane whose roles run in separate processes."""

from __future__ import annotations

import contextlib
import signal
import subprocess
from pathlib import Path
from typing import Any

from bettercompute.cli.client import ApiClient
from bettercompute.errors import BetterComputeError
from bettercompute.pki.keyfiles import KeyFolder
from bettercompute.services import pki_setup
from bettercompute.store.roles import GATEWAY
from bettercompute.system import system_world
from tests.e2e.conftest import BETTER_COMPUTE, READY_S, until
from tests.ports import free_port


class Site:
    """An api with the worker under `keys`, and a gateway under `gateway`, over a database that outlives both."""

    def __init__(self, folder: Path, *, dsn: str, of_api: str = "", of_gateway: str = "processes = 1\n") -> None:
        self.folder = folder
        self.processes: list[subprocess.Popen[bytes]] = []
        self.clients: list[ApiClient] = []
        self.api_port, self.internal_port, self.gateway_port = free_port(), free_port(), free_port()
        self.gateway_url = f"https://127.0.0.1:{self.gateway_port}"
        self.keys = KeyFolder(folder / "keys" / "pki")
        world = system_world()
        pki_setup.initialise(self.keys, world=world)
        # The api's leaf names the api alone, the gateway's the gateway alone: neither can be the other.
        pki_setup.issue_gateway(self.keys, names=["localhost"], world=world)
        self.api_config = self.write(
            "keys",
            f'[database]\ndsn = "{dsn}"\n[api]\nport = {self.api_port}\n'
            f'[gateway]\nadvertise_url = "{self.gateway_url}"\n'
            f'[internal]\nhost = "127.0.0.1"\nport = {self.internal_port}\ngateway_names = ["127.0.0.1"]\n{of_api}',
        )
        self.gateway_config = self.write(
            "gateway",
            f'[database]\ndsn = "{dsn}&role={GATEWAY}"\n[gateway]\nhost = "127.0.0.1"\nport = {self.gateway_port}\n'
            f'services_url = "https://localhost:{self.internal_port}"\n{of_gateway}',
        )
        pki_setup.issue_gateway(self.keys, names=["127.0.0.1"], world=world, out=KeyFolder(folder / "gateway" / "pki"))
        # The gateway's process reaches the database under the role that can make no command.
        subprocess.run([*BETTER_COMPUTE, "db", "roles", "--config", self.api_config], check=True, timeout=READY_S)

    def write(self, name: str, text: str) -> str:
        home = self.folder / name
        home.mkdir(exist_ok=True)
        path = home / "config.toml"
        path.write_text(f'state_dir = "{home}"\n{text}')
        return str(path)

    def spawn(self, *command: str, log: str, stdin: str | None = None) -> subprocess.Popen[bytes]:
        with (self.folder / log).open("ab") as output:
            process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL if stdin is None else subprocess.PIPE, stdout=output, stderr=output
            )
        if stdin is not None:
            assert process.stdin is not None
            process.stdin.write(stdin.encode())
            process.stdin.close()
        self.processes.append(process)
        return process

    def start_api(self) -> subprocess.Popen[bytes]:
        roles = ("--role", "api", "--role", "worker")
        return self.spawn(*BETTER_COMPUTE, "serve", *roles, "--config", self.api_config, log="api.log")

    def start_gateway(self) -> subprocess.Popen[bytes]:
        return self.spawn(
            *BETTER_COMPUTE, "serve", "--role", "gateway", "--config", self.gateway_config, log="gateway.log"
        )

    def said(self, log: str, words: str) -> bool:
        return words in (self.folder / log).read_text()

    def answers(self) -> bool:
        for process in self.processes:
            assert process.poll() in (None, 0, -signal.SIGKILL), "\n".join(
                f"{log}: {log.read_text()[-1_000:]}" for log in self.folder.glob("*.log")
            )
        with contextlib.suppress(BetterComputeError):
            return bool(ApiClient(address=f"http://127.0.0.1:{self.api_port}", token="").get("/readyz"))
        return False

    def client(self) -> ApiClient:
        """Return a client of the api, which has answered."""
        token = (self.folder / "keys" / "operator-token").read_text().strip()
        opened = ApiClient(address=f"http://127.0.0.1:{self.api_port}", token=token)
        self.clients.append(opened)
        return opened

    def node_config(self, name: str, more: str = "") -> str:
        return self.write(name, f"{more}[reboot]\nallowed = false\n")

    def stop(self) -> None:
        for client in self.clients:
            client.close()
        for process in reversed(self.processes):
            if process.poll() is None:
                process.terminate()
        for process in self.processes:
            process.wait(READY_S)


class SingleServer(Site):
    """All roles and the embedded database in one `serve`, whose state is all under `keys`."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.processes, self.clients = folder, [], []
        self.api_port, self.gateway_port = free_port(), free_port()
        self.keys, world = KeyFolder(folder / "keys" / "pki"), system_world()
        pki_setup.initialise(self.keys, world=world)
        pki_setup.issue_gateway(self.keys, names=["127.0.0.1"], world=world)
        gateway = f'[gateway]\nhost = "127.0.0.1"\nport = {self.gateway_port}\nprocesses = 1\n'
        self.api_config = self.write("keys", f"[api]\nport = {self.api_port}\n{gateway}")

    def start(self) -> subprocess.Popen[bytes]:
        return self.spawn(*BETTER_COMPUTE, "serve", "--config", self.api_config, log="serve.log")


def connected(client: ApiClient, node_id: str) -> tuple[str, int]:
    """Return id and epoch of the node's session once it is connected."""

    def session() -> Any:
        shown = client.get(f"/v1/nodes/{node_id}")
        return shown["session"] if shown["state"] == "connected" else None

    found = until(session, what=f"{node_id}'s session")
    return found["session_id"], found["epoch"]


def refresh(client: ApiClient, *node_ids: str) -> set[str]:
    """Run inventory.refresh on nodes and return how it ended."""
    made = client.post("/v1/commands", {"kind": "inventory.refresh", "nodes": list(node_ids), "timeout_ms": 600_000})
    ids = [command["id"] for command in made["commands"]]

    def ended() -> list[Any] | None:
        commands = [client.get(f"/v1/commands/{command_id}") for command_id in ids]
        return commands if all(command["finished_at"] for command in commands) else None

    return {command["state"] for command in until(ended, what="the inventories")}
