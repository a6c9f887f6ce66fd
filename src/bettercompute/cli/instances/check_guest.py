"""Access to the test VM of `capacity check --full`: ssh with a throwaway key, a port probe and the serial log."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import subprocess
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import IO, Any, Final, NamedTuple

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from bettercompute.capacity.findings import SshPortState
from bettercompute.cli import ssh
from bettercompute.cli.ca_file import chosen_ca_file
from bettercompute.cli.client import ApiClient
from bettercompute.cli.tunnel_client import open_tunnel
from bettercompute.errors import Unavailable
from bettercompute.protocol.tunnel_frames import Closed, Data
from bettercompute.protocol.tunnel_requests import ConsoleRequest, SshRequest
from bettercompute.session.tunnels import TunnelReason
from bettercompute.text.quoting import printable

__all__: list[str] = []

_AUDIT_REASON: Final = "capacity check --full"
_SSH_TIMEOUT_S: Final = 300
_TUNNEL_TIMEOUT_S: Final = 60
# What each reason for closing the tunnel says about the guest's SSH port.
_PORT_STATES: Final[Mapping[str, SshPortState]] = {
    TunnelReason.CONNECT_REFUSED: SshPortState.REFUSED,
    TunnelReason.UNREACHABLE: SshPortState.SILENT,
}
_SSH_SETTINGS: Final = {
    "BatchMode": "yes",
    "IdentitiesOnly": "yes",
    "IdentityAgent": "none",
    "GlobalKnownHostsFile": os.devnull,
    "UpdateHostKeys": "no",
    "CheckHostIP": "no",
    "HostKeyAlias": "guest",
    "StrictHostKeyChecking": "accept-new",
    "ServerAliveInterval": "30",
    "LogLevel": "ERROR",
}


class ScriptResult(NamedTuple):
    """The result of a script in the guest."""

    printed: str
    error: str
    """The last error line of ssh or the script. Empty on success."""


class GuestSshAccess:
    """A throwaway SSH key pair and the guest's host key. On Linux, their files vanish when this process ends."""

    def __init__(self, client: ApiClient, stack: contextlib.ExitStack) -> None:
        self._client = client
        key = Ed25519PrivateKey.generate()
        self.public_key = key.public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode()
        self._key, self._known_hosts = stack.enter_context(_scratch_file()), stack.enter_context(_scratch_file())
        self._key.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption()))

    def forget_host_key(self) -> None:
        """Trust the next host key, as after a boot from another disk."""
        self._known_hosts.write_bytes(b"")

    def run(self, instance: Mapping[str, Any], script: str, *, user: str, directly: bool) -> ScriptResult:
        """Run a script in the guest by ssh: at its public address if `directly`, or else through its host's tunnel."""
        settings = {**_SSH_SETTINGS, "IdentityFile": f'"{self._key}"', "UserKnownHostsFile": f'"{self._known_hosts}"'}
        if directly:
            settings |= {"HostName": instance["login"]["address"], "Port": instance["login"]["port"]}
            settings["ConnectTimeout"] = "30"
        else:
            # The tunnel is `better-compute instances ssh --stdio`, to which `proxy_command` passes these options on.
            options = argparse.Namespace(api=self._client.address, ca_file=chosen_ca_file(), why=_AUDIT_REASON)
            settings["ProxyCommand"] = f"{ssh.proxy_command(options, 'instances', 'ssh')} {instance['instance_id']}"
        argv = ["ssh", "-F", "none", "-l", user, *(f"-o{name}={value}" for name, value in settings.items())]
        try:
            done = subprocess.run(
                [*argv, "guest", "sh"], input=script.encode(), capture_output=True, timeout=_SSH_TIMEOUT_S, check=False
            )
        except subprocess.TimeoutExpired:
            return ScriptResult("", f"no answer within {_SSH_TIMEOUT_S} s")
        last_stderr_line = printable(done.stderr.decode(errors="replace").strip().rpartition("\n")[2])[:300]
        error = (last_stderr_line or f"exit code {done.returncode}") if done.returncode else ""
        return ScriptResult(done.stdout.decode(errors="replace"), error)

    def probe_ssh_port(self, instance: Mapping[str, Any]) -> SshPortState | str:
        """Probe the guest's SSH port from its host. Return the port's state, or an error message."""

        async def probe() -> SshPortState | str:
            request = SshRequest(instance=instance["instance_id"], why=_AUDIT_REASON)
            tunnel = await open_tunnel(self._client, request.instance, request, noun="instances")
            if isinstance(tunnel, Closed):
                return printable(tunnel.message)
            # The host opens the tunnel before it connects, so only the next frame shows the result. A connection that
            # fails closes the tunnel with a reason. Data or silence therefore means that the port is open.
            with contextlib.closing(tunnel), contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_TUNNEL_TIMEOUT_S):
                    frame = await tunnel.receive()
                if isinstance(frame, Closed) and frame.reason:
                    return _PORT_STATES.get(frame.reason, printable(frame.message))
            return SshPortState.OPEN

        try:
            return asyncio.run(probe())
        except Unavailable as error:
            return error.message

    def console(self, instance: Mapping[str, Any]) -> str | None:
        """Return the end of the guest's serial log. None: the host does not send it."""

        async def read() -> str | None:
            request = ConsoleRequest(instance=instance["instance_id"], name="log", why=_AUDIT_REASON)
            tunnel = await open_tunnel(self._client, request.instance, request, noun="instances")
            if isinstance(tunnel, Closed):
                return None
            log = bytearray()
            with contextlib.closing(tunnel):
                async with asyncio.timeout(_TUNNEL_TIMEOUT_S):
                    while not isinstance(frame := await tunnel.receive(), Closed):
                        log += frame.data if isinstance(frame, Data) else b""
            return None if frame.reason else log.decode(errors="replace")

        try:
            return asyncio.run(read())
        except Unavailable, TimeoutError:
            return None

    def is_reached_by_local_tap(self, instance: Mapping[str, Any]) -> bool:
        """Return whether the route to the guest is a local tap device (`bcvm*`), which bypasses the host's uplink."""
        with contextlib.suppress(OSError):
            argv = ["ip", "route", "get", instance["login"]["address"]]
            return b" dev bcvm" in subprocess.run(argv, capture_output=True, check=False).stdout
        return False


@contextlib.contextmanager
def _scratch_file() -> Iterator[Path]:
    """Yield a private file's path for ssh. The path goes through /proc, because ssh closes inherited descriptors."""
    file: IO[bytes]
    if (descriptors := Path("/proc/self/fd")).is_dir():
        with tempfile.TemporaryFile() as file:
            yield descriptors.resolve() / str(file.fileno())
    else:
        with tempfile.NamedTemporaryFile() as file:
            yield Path(file.name)
