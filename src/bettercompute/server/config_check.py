"""`serve --check`: find the errors that would prevent a start, without binding the ports."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Collection, Iterator
from itertools import combinations
from pathlib import Path

from pydantic import BaseModel

from bettercompute.errors import BetterComputeError, Refused
from bettercompute.pki.keyfiles import KeyFolder
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.server.app import ServerRole, check_files, needs_service_keys
from bettercompute.server.certificate_renewal import renew
from bettercompute.server.cloud_signers import CloudSignerFiles
from bettercompute.server.config import ServerConfig
from bettercompute.server.keys import advertised_url, read_certificates, worker_signing
from bettercompute.server.operators_api import read_named_files
from bettercompute.server.process_count import check_connections
from bettercompute.server.web_tls import configured_tls
from bettercompute.services.installation import signs_commands
from bettercompute.services.keys import load_service_keys
from bettercompute.store import embedded
from bettercompute.store.database import DedicatedConnection
from bettercompute.world import World

__all__ = ["check_start"]


def check_start(config: ServerConfig, *, roles: Collection[ServerRole]) -> None:
    """Raise `Refused` for an address, a certificate or another file that these roles could not use."""
    _check_ports(config, roles)
    if ServerRole.GATEWAY in roles and not config.database.dsn:
        check_connections(config, allowed=embedded.CONNECTIONS_MAX)
    if config.gateway.advertise_url:  # this call, like those below, is made only for the errors that it raises
        advertised_url(config, KeyFolder(config.pki_path), gateway_is_here=ServerRole.GATEWAY in roles)
    for role, name, section in (
        (ServerRole.API, "api", config.api),
        (ServerRole.GATEWAY, "websocket", config.websocket),
    ):
        if role in roles and section.certificate:
            configured_tls(name, certificate=section.certificate, key=section.key)
    if set(roles) == {ServerRole.GATEWAY}:  # a gateway may have no access to the other files in a shared configuration
        return
    if ServerRole.API in roles:
        read_certificates(config.tpm.roots, key="tpm.roots")
        CloudSignerFiles(config.cloud)
        read_named_files(config)
    for key, path in _named_files(config):
        try:
            path.open("rb").close()
        except OSError as error:
            raise refuse(
                Reason.INVALID_CONFIG,
                f"{key}: {path} cannot be read: {error.strerror}; correct the path or the file's permissions",
            ) from None


def check_keys(config: ServerConfig, *, roles: frozenset[ServerRole], world: World) -> None:
    """Raise `Refused` if the server could not start with the key folder, even after renewing due certificates.

    Nothing is written.
    """
    folder = _DryRunFolder(config.pki_path)
    renew(folder, world=world)
    check_files(config, folder, roles=roles, world=world)
    if needs_service_keys(roles, config):
        load_service_keys(folder)
    if roles != {ServerRole.GATEWAY}:
        try:
            worker_signing(folder, world=world)
        except Refused:
            # An unusable worker key matters only if the installation signs commands.
            if asyncio.run(_installation_signs(config)):
                raise


class _DryRunFolder(KeyFolder):
    """A key folder that keeps renewed certificates in memory."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self._written: dict[str, bytes] = {}

    def write_list(self, name: str, pem: bytes) -> None:
        # A real start could not renew a certificate in a read-only folder either.
        if os.access(self.folder, os.W_OK):
            self._written[f"{name}.pem"] = pem

    def _read(self, file_name: str) -> bytes:
        return self._written.get(file_name) or super()._read(file_name)


async def _installation_signs(config: ServerConfig) -> bool:
    """Return whether the installation signs commands. Without its database, assume the default: it does."""
    dsn = config.database.dsn or embedded.find_running(config.state_path / "postgres")
    if config.pki.command_signing != "auto" or not dsn:
        return config.pki.command_signing is not False
    try:
        connection = await DedicatedConnection.open(dsn, application_name="better-compute serve --check")
        try:
            return await signs_commands(connection, "auto")
        finally:
            await connection.close()
    except BetterComputeError:
        return True


def _check_ports(config: ServerConfig, roles: Collection[ServerRole]) -> None:
    listeners = (
        (ServerRole.API, "api", config.api.host, config.api.port),
        (ServerRole.API, "internal", config.internal.host, config.internal.port),
        (ServerRole.GATEWAY, "gateway", config.gateway.host, config.gateway.port),
        (ServerRole.GATEWAY, "websocket", config.websocket.host, config.websocket.port),
    )
    addresses = [(name, host, port) for role, name, host, port in listeners if role in roles and host and port]
    for (name, host, port), (other, other_host, other_port) in combinations(addresses, 2):
        if port == other_port and (_covers(name, host, other_host) or _covers(other, other_host, host)):
            raise refuse(Reason.INVALID_CONFIG, f"[{name}] and [{other}] both have the port {port}: change one")


def _covers(listener: str, host: str, other_host: str) -> bool:
    """Return whether a listener on `host` also takes its port on `other_host`."""
    if host == "::":
        # Only the gateway's socket is dual-stack. The others take just the IPv6 addresses.
        return listener == "gateway" or ":" in other_host
    return host in {other_host, "0.0.0.0"}  # noqa: S104 - only compared


def _named_files(section: BaseModel, prefix: str = "") -> Iterator[tuple[str, Path]]:
    """Yield the dotted key and the path of each setting whose name ends in `_file`."""
    for key, value in section:
        if isinstance(value, BaseModel):
            yield from _named_files(value, f"{prefix}{key}.")
        elif value and key.endswith("_file"):
            yield prefix + key, Path(value)
