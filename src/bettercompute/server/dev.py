"""The development stack: database, control plane and real nodes on one machine, in one folder.

A named folder is kept and can be used again, with the same ports. Without a name, a temporary folder is used and
removed. The nodes are real `bcd` processes. They are restarted if they exit, and stop with this process, even if it is
killed.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

import httpx

from bettercompute.errors import Refused, Unavailable
from bettercompute.pki import certificates, durable_files, keyfiles
from bettercompute.pki.durable_files import LocalFiles
from bettercompute.pki.identity import ROLE_SITE, ROLE_STORAGE
from bettercompute.pki.keyfiles import KeyFolder
from bettercompute.protocol.statuses import Reason, Status
from bettercompute.server.app import ALL_ROLES, RunningServer, control_plane
from bettercompute.server.config import (
    ApiSection,
    GatewaySection,
    IdentitySection,
    ServerConfig,
    WebhooksSection,
    WebSocketSection,
)
from bettercompute.server.dev_instances import Hosting
from bettercompute.server.dev_store import dev_store
from bettercompute.services import pki_setup
from bettercompute.store import embedded, embedded_keeper, migrations
from bettercompute.text.files import toml_string
from bettercompute.transport.listeners import reserve_loopback_port
from bettercompute.world import World

TEMPORARY_PREFIX = "better-compute-dev-"
# A temporary folder that has no lock file after this long is considered abandoned.
LOCKED_WITHIN_S = 60.0
SERVING_NAMES = ("localhost", "127.0.0.1", "::1")
NODES_MAX = 50
STORAGE_AGENT = "storage-1"
STOP_S = 10.0
JOIN_S = 60.0
# Dozens of starting processes can starve the database on a small machine, and it then refuses the next join token.
JOINS_AT_ONCE = 8
TOKEN_TTL_MS = 600_000
PORT_USERS = {
    "api": "the API",
    "gateway": "the gateway (used by joined machines)",
    "websocket": "the gateway (used by machines behind a proxy)",
}
# The configuration sections that the user may set. The stack chooses listeners, keys and the database itself.
CONFIGURABLE = frozenset(
    {
        "secrets",
        "identity",
        "oidc",
        "tpm",
        "cloud",
        "console",
        "tunnels",
        "worker",
        "install",
        "instances",
        "webhooks",
        "brand",
    }
)
# What the user may set under [api].
OF_API = {"openstack", "openstack_region", "portal_token_days", "public_url"}
# Stores the stack's ports for its next start: {"api": 40001, "gateway": 40002, "websocket": 40003}.
PORTS_FILE = "ports.json"
# A node that ran for at least this long is restarted at once. Otherwise the delay grows with each restart.
STEADY_S = 10.0
RESTART_PAUSE_MAX_S = 30.0
# After this many short runs in a row, the user is told that the node does not stay up.
CRASH_LOOP_EXITS = 3
# The key that signs releases of bcd for the stack's nodes. A real control plane never has this key.
RELEASE_KEY = "release.key"
# How long an upgraded node must stay connected before its upgrade is confirmed.
RELEASE_TRIAL_S = 2

Say = Callable[[str], None]

# A wrapper that execs bcd. It has the kernel send SIGTERM to bcd when this process ends, even if it is killed.
_EXEC_WITH_DEATH_SIGNAL = """
import ctypes, os, signal, sys
ctypes.CDLL(None).prctl(1, int(signal.SIGTERM), 0, 0, 0)
if os.getppid() != int(sys.argv[1]):
    sys.exit("the development stack exited before its node started")
os.execv(sys.argv[2], sys.argv[2:])
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class DevStack:
    """A running stack. `dsn` is the address of its database."""

    running: RunningServer
    folder: Path
    dsn: str
    serving_ca: Path
    serving_ca_pin: str
    nodes: list[DevNode] = field(default_factory=list)


@dataclass(slots=True, kw_only=True)
class DevNode:
    """A `bcd` process of the stack."""

    node_id: str
    config_path: Path
    log_path: Path
    process: asyncio.subprocess.Process | None = None
    role: str = "node"
    site: str | None = None
    """The site that it joins. None: the default."""

    @property
    def command(self) -> str:
        """Return the command of `bcd` that it runs."""
        return "site" if self.role == ROLE_SITE else "node"


@contextlib.contextmanager
def dev_folder(folder: Path | None) -> Iterator[Path]:
    """Lock the stack's folder and yield it. If `folder` is None, use a temporary one and remove it at the end."""
    temporary = None
    if folder is None:
        _remove_stale_folders(Path(tempfile.gettempdir()))
        temporary = folder = Path(tempfile.mkdtemp(prefix=TEMPORARY_PREFIX))
    folder = folder.absolute()
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    lock = os.open(folder / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            raise Refused(
                f"another development stack is running in {folder}: stop it, or name another folder with --dir",
                status=Status.FAILED_PRECONDITION,
                reason=Reason.CONFLICT,
            ) from None
        yield folder
    finally:
        os.close(lock)
        if temporary is not None:
            shutil.rmtree(temporary, ignore_errors=True)


def _remove_stale_folders(parent: Path) -> None:
    """Remove the temporary folders of killed stacks, because they contain keys."""
    for leftover in parent.glob(f"{TEMPORARY_PREFIX}*"):
        with contextlib.suppress(OSError):
            if leftover.is_symlink() or leftover.stat().st_uid != os.getuid():
                continue
            # A folder without a lock file is new, or another process was killed while removing it.
            # For a new one, `open` must fail, so that the folder is left to the stack that is about to lock it.
            is_old = time.time() - leftover.stat().st_mtime > LOCKED_WITHIN_S
            create = os.O_CREAT if is_old else 0
            lock = os.open(leftover / "lock", os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW | create, 0o600)
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                embedded.remove_socket_folder(leftover / "postgres")
                shutil.rmtree(leftover, ignore_errors=True)
            finally:
                os.close(lock)


@contextlib.contextmanager
def dev_database(folder: Path) -> Iterator[str]:
    """Run the embedded database and yield its address. Call it in the main thread, outside the event loop."""
    with embedded_keeper.running(folder / "postgres") as dsn:
        yield dsn


@contextlib.asynccontextmanager
async def dev_stack(
    folder: Path,
    *,
    dsn: str,
    nodes: int,
    world: World,
    say: Say = lambda _: None,
    given: ServerConfig | None = None,
    hosting: Hosting | None = None,
    gateway_process: bool = False,
) -> AsyncIterator[DevStack]:
    """Migrate the database, create missing keys, run all roles and join `nodes` nodes, until the block ends.

    `say` is called with messages for the user. `given` is the user's configuration, of which only the CONFIGURABLE
    sections and the OF_API settings are used. Without `hosting`, the nodes host no instances. With `gateway_process`,
    the gateway runs in a process of its own, so that it can be killed alone.
    """
    await migrations.migrate(dsn)
    keys = KeyFolder(folder / "pki")
    if not keys.names():
        pki_setup.initialise(keys, world=world)
    pki_setup.issue_gateway(keys, names=SERVING_NAMES, world=world)
    _make_release_key(folder)
    saved_ports = _saved_ports(folder)
    serving_ca = keys.certificate(keyfiles.SERVING_CA)
    hosting = hosting or Hosting()
    async with contextlib.AsyncExitStack() as parts:
        # The configuration names the ports before their servers listen.
        ports = _reserve_ports(parts, saved_ports, say=say)
        config = _config(folder, ports, given, say=say)
        if hosting.runtime != "none" and config.instances.store is None:
            config = config.model_copy(update={"instances": await parts.enter_async_context(dev_store(folder))})
        pid_folder = folder if gateway_process else None
        running = await parts.enter_async_context(
            control_plane(config, dsn=dsn, roles=ALL_ROLES, world=world, log_level="warning", pid_folder=pid_folder)
        )
        dev_nodes = [_write_node(folder, f"node-{number}", running, hosting) for number in range(1, nodes + 1)]
        agents = [] if hosting.ceph_folder is None else [_write_storage_agent(folder, running, hosting)]
        await parts.enter_async_context(supervised([*dev_nodes, *agents], running, say=say))
        # Keep the saved ports even if one was busy this time, because machines that joined know only those.
        durable_files.replace_file(LocalFiles(), folder / PORTS_FILE, json.dumps(ports | saved_ports).encode())
        yield DevStack(
            running=running,
            folder=folder,
            dsn=dsn,
            serving_ca=keys.path(f"{keyfiles.SERVING_CA}.pem"),
            serving_ca_pin=certificates.spki_sha256(serving_ca),
            nodes=dev_nodes,
        )


def _config(folder: Path, ports: dict[str, int], given: ServerConfig | None, *, say: Say) -> ServerConfig:
    gateway_url = f"https://127.0.0.1:{ports['gateway']}"
    config = ServerConfig(
        state_dir=str(folder),
        api=ApiSection(host="127.0.0.1", port=ports["api"]),
        gateway=GatewaySection(name="dev", host="127.0.0.1", port=ports["gateway"], advertise_url=gateway_url),
        identity=IdentitySection(issuer=f"http://127.0.0.1:{ports['api']}", audiences=["dev"]),
        websocket=WebSocketSection(host="127.0.0.1", port=ports["websocket"]),
        webhooks=WebhooksSection(allow_loopback=True),
    )
    if given is None:
        return config
    api = config.api.model_copy(update=given.api.model_dump(include=OF_API))
    config = config.model_copy(update={"api": api})
    is_api_honoured = given.api.model_fields_set <= OF_API
    honoured = CONFIGURABLE | ({"api"} if is_api_honoured else set())
    if ignored := sorted(given.model_fields_set - honoured):
        say(f"dev chooses these settings itself and ignores the configured values: {', '.join(ignored)}")
    return config.model_copy(update={name: getattr(given, name) for name in given.model_fields_set & CONFIGURABLE})


@contextlib.asynccontextmanager
async def supervised(nodes: list[DevNode], running: RunningServer, *, say: Say) -> AsyncIterator[None]:
    """Join the nodes that have no identity, and keep all of them running until the block ends."""
    supervisors: list[asyncio.Task[None]] = []
    joining = asyncio.Semaphore(JOINS_AT_ONCE)

    async def join(node: DevNode) -> None:
        async with joining:
            await _join(node, running)

    try:
        await asyncio.gather(*map(join, nodes))
        for node in nodes:
            node.process = await _start(node, node.command)
            supervisors.append(asyncio.create_task(_keep_running(node, say=say), name=f"supervisor of {node.node_id}"))
        yield
    finally:
        for supervisor in supervisors:
            supervisor.cancel()
        await asyncio.gather(*supervisors, return_exceptions=True)
        await asyncio.gather(*(stop_process(node.process) for node in nodes))


async def _keep_running(node: DevNode, *, say: Say) -> None:
    """Restart a node whenever it exits. Report the first exit, and report once more if it keeps exiting."""
    now = asyncio.get_running_loop().time
    exits = 0  # since the start of the last steady run
    while node.process is not None:
        started_s = now()
        code = await node.process.wait()
        exits = 1 if now() - started_s >= STEADY_S else exits + 1
        how = f"was killed by {signal.Signals(-code).name}" if code < 0 else f"exited with code {code}"
        if exits == 1:
            say(f"{node.node_id} {how} and is being restarted")
        elif exits == CRASH_LOOP_EXITS:
            say(
                f"{node.node_id} {how}, {exits} times in a row: retrying at least every "
                f"{RESTART_PAUSE_MAX_S:.0f} s. Last line of {node.log_path}: {_last_line(node.log_path)}"
            )
        await asyncio.sleep(0 if exits == 1 else min(2 ** (exits - 2), RESTART_PAUSE_MAX_S))
        node.process = await _start(node, node.command)


def _make_release_key(folder: Path) -> None:
    public = folder / f"{RELEASE_KEY}.pub"
    if not public.exists():
        key = certificates.generate_key()
        durable_files.replace_file(LocalFiles(), folder / RELEASE_KEY, keyfiles.key_to_pem(key))
        durable_files.replace_file(LocalFiles(), public, keyfiles.public_key_to_pem(key.public_key()))


def _write_node(folder: Path, node_id: str, running: RunningServer, hosting: Hosting) -> DevNode:
    """Write a node's configuration file. The node is not started."""
    home = folder / "nodes" / node_id
    home.mkdir(mode=0o700, parents=True, exist_ok=True)
    config_path = home / "config.toml"
    # The nodes run on the user's machine and must not reboot it. Programs run as that user: a bcd that is not root runs
    # them as itself, whichever user is requested.
    # Devices are denied unless GPUs are simulated: booking a real GPU would kill the user's processes on it.
    deny = "" if hosting.gpus else 'deny = ["devices"]\n'
    config_path.write_text(
        f"state_dir = {toml_string(str(home / 'state'))}\nvolatile_state = true\n"
        f'gateway_url = ["{running.gateway_url}"]\n\n'
        f"[update]\nrelease_keys = [{toml_string(f'{folder / RELEASE_KEY}.pub')}]\ntrial_s = {RELEASE_TRIAL_S}\n\n"
        f'[reboot]\nallowed = false\n\n[access]\nuser = "root"\nroot = true\n{deny}\n' + hosting.config(home),
        encoding="utf-8",
    )
    return DevNode(node_id=node_id, config_path=config_path, log_path=home / "bcd.log", site=hosting.sites.get(node_id))


def _write_storage_agent(folder: Path, running: RunningServer, hosting: Hosting) -> DevNode:
    agent = _write_node(folder, STORAGE_AGENT, running, Hosting(ceph_folder=hosting.ceph_folder))
    agent.role = ROLE_STORAGE
    return agent


async def _join(node: DevNode, running: RunningServer) -> None:
    if (node.config_path.parent / "state" / "identity.json").exists():
        return
    token = await _token_for(running, node_id=node.node_id, role=node.role, site=node.site)
    process = await _start(node, "join", "--role", node.role, stdin=asyncio.subprocess.PIPE)
    try:
        async with asyncio.timeout(JOIN_S):
            await process.communicate(token.encode())
    except TimeoutError:
        process.kill()
        await process.wait()
    if process.returncode != 0:
        raise Unavailable(f"{node.node_id} did not join; {node.log_path} says why:\n{_log_tail(node.log_path)}")


async def _token_for(running: RunningServer, *, node_id: str, role: str, site: str | None = None) -> str:
    headers = {"authorization": f"Bearer {running.operator_token}"}
    async with httpx.AsyncClient(base_url=running.api_url or "", headers=headers, trust_env=False) as client:
        body = {"node_id": node_id, "role": role, "site": site, "ttl_ms": TOKEN_TTL_MS}
        # Many nodes that join at once can keep a small machine busy for longer than httpx's default of 5 s.
        response = await client.post("/v1/tokens", json=body, timeout=JOIN_S)
    if not response.is_success:
        raise Unavailable(f"{node_id} got no join token: {response.text[:500]}")
    return str(response.json()["token"])


async def _start(node: DevNode, *command: str, stdin: int = asyncio.subprocess.DEVNULL) -> asyncio.subprocess.Process:
    arguments = (*command, "--config", str(node.config_path))
    process = await start_module("bettercompute.cli.bcd", *arguments, log_path=node.log_path, stdin=stdin)
    node.log_path.with_suffix(".pid").write_text(f"{process.pid}\n")  # so that a user can freeze or kill a host
    return process


async def start_module(
    module: str, *arguments: str, log_path: Path, stdin: int = asyncio.subprocess.DEVNULL
) -> asyncio.subprocess.Process:
    """Run a Python module in a process that ends with this one."""
    with log_path.open("ab") as log:
        return await asyncio.create_subprocess_exec(
            *(sys.executable, "-I", "-S", "-c", _EXEC_WITH_DEATH_SIGNAL, str(os.getpid())),
            *(sys.executable, "-m", module, *arguments),
            stdin=stdin,
            stdout=log,
            stderr=subprocess.STDOUT,
            # Ctrl-C must reach only the stack, which stops its nodes in order.
            start_new_session=True,
        )


async def stop_process(process: asyncio.subprocess.Process | None) -> None:
    """Ask a process to end, and kill it if it has not within STOP_S."""
    if process is None or process.returncode is not None:
        return
    with contextlib.suppress(ProcessLookupError):
        process.send_signal(signal.SIGTERM)
        process.send_signal(signal.SIGCONT)  # a user may have frozen it
    try:
        async with asyncio.timeout(STOP_S):
            await process.wait()
    except TimeoutError:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()


def _log_tail(path: Path) -> str:
    with contextlib.suppress(OSError):
        return path.read_text(encoding="utf-8", errors="replace")[-2_000:]
    return ""


def _last_line(path: Path) -> str:
    lines = _log_tail(path).split("\n")
    return next((line.strip()[:500] for line in reversed(lines) if line.strip()), "(it is empty)")


def _saved_ports(folder: Path) -> dict[str, int]:
    """Return the ports of the folder's previous stack by name. Empty for a new folder."""
    try:
        found = json.loads((folder / PORTS_FILE).read_bytes())
        # A file from an earlier release has no port for the WebSocket.
        names = ("api", "gateway", *(["websocket"] if "websocket" in found else []))
        return {name: int(found[name]) for name in names if 0 < int(found[name]) < 1 << 16}
    except FileNotFoundError:
        pass
    except ValueError, TypeError, KeyError:
        return {}
    # The first release did not write this file, but its nodes' configurations contain the gateway's port.
    for config in sorted(folder.glob("nodes/*/config.toml")):
        dialled = re.search(
            r'^gateway_url = \["https://127\.0\.0\.1:([0-9]{1,5})"\]$', config.read_text(), re.MULTILINE
        )
        if dialled is not None:
            return {"gateway": int(dialled[1])}
    return {}


def _reserve_ports(stack: contextlib.AsyncExitStack, saved: dict[str, int], *, say: Say) -> dict[str, int]:
    """Reserve the saved ports, and any port for each that is missing or taken."""
    ports = {}
    for name, port in saved.items():
        try:
            ports[name] = reserve_loopback_port(stack, port)
        except OSError:
            say(
                f"port {port} of {PORT_USERS[name]} is taken by another program: using another port for now; "
                "stop that program and restart this stack to get the port back"
            )
    return {name: ports.get(name) or reserve_loopback_port(stack) for name in PORT_USERS}
