"""`serve --check`: try what a start would refuse, while another process holds the ports."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from itertools import combinations
from pathlib import Path

from pydantic import BaseModel

from bettercompute.pki.keyfiles import KeyFolder
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.server.app import ServerRole
from bettercompute.server.cloud_signers import CloudSignerFiles
from bettercompute.server.config import ServerConfig
from bettercompute.server.keys import advertised_url, read_certificates
from bettercompute.server.operators_api import read_named_files
from bettercompute.server.process_count import check_connections
from bettercompute.server.web_tls import configured_tls
from bettercompute.store import embedded

__all__ = ["check_start"]


def check_start(config: ServerConfig, *, roles: Collection[ServerRole]) -> None:
    """Raise `Refused` for an address, a certificate or another file that these roles could not use."""
    _check_ports(config, roles)
    if ServerRole.GATEWAY in roles and not config.database.dsn:
        check_connections(config, allowed=embedded.CONNECTIONS_MAX)
    if config.gateway.advertise_url:
        advertised_url(config, KeyFolder(config.pki_path), gateway_is_here=ServerRole.GATEWAY in roles)
    for role, name, section in (
        (ServerRole.API, "api", config.api),
        (ServerRole.GATEWAY, "websocket", config.websocket),
    ):
        if role in roles and section.certificate:
            configured_tls(name, certificate=section.certificate, key=section.key)
    if set(roles) == {ServerRole.GATEWAY}:  # it may share a configuration whose other files are kept from it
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


def _check_ports(config: ServerConfig, roles: Collection[ServerRole]) -> None:
    listeners = (
        (ServerRole.API, "api", config.api.host, config.api.port),
        (ServerRole.API, "internal", config.internal.host, config.internal.port),
        (ServerRole.GATEWAY, "gateway", config.gateway.host, config.gateway.port),
        (ServerRole.GATEWAY, "websocket", config.websocket.host, config.websocket.port),
    )
    addresses = [(name, host, port) for role, name, host, port in listeners if role in roles and host and port]
    for (name, host, port), (other, other_host, other_port) in combinations(addresses, 2):
        if port == other_port and (host == other_host or "0.0.0.0" in {host, other_host}):  # noqa: S104 - only compared
            raise refuse(Reason.INVALID_CONFIG, f"[{name}] and [{other}] both have the port {port}: change one")


def _named_files(section: BaseModel, prefix: str = "") -> Iterator[tuple[str, Path]]:
    for key, value in section:
        if isinstance(value, BaseModel):
            yield from _named_files(value, f"{prefix}{key}.")
        elif value and key.endswith("_file"):
            yield prefix + key, Path(value)
