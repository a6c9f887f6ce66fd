"""`serve --check`: try the files that a configuration names, while another process holds the ports."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from pathlib import Path

from pydantic import BaseModel

from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.server.app import ServerRole
from bettercompute.server.config import ServerConfig
from bettercompute.server.web_tls import configured_tls

__all__ = ["check_files"]


def check_files(config: ServerConfig, *, roles: Collection[ServerRole]) -> None:
    """Raise `Refused` for a certificate or another file that these roles could not use."""
    for role, name, section in (
        (ServerRole.API, "api", config.api),
        (ServerRole.GATEWAY, "websocket", config.websocket),
    ):
        if role in roles and section.certificate:
            configured_tls(name, certificate=section.certificate, key=section.key)
    if set(roles) == {ServerRole.GATEWAY}:  # it may share a configuration whose other files are kept from it
        return
    for key, path in _named_files(config):
        try:
            path.open("rb").close()
        except OSError as error:
            raise refuse(
                Reason.INVALID_CONFIG,
                f"{key}: {path} cannot be read: {error.strerror}; correct the path or the file's permissions",
            ) from None


def _named_files(section: BaseModel, prefix: str = "") -> Iterator[tuple[str, Path]]:
    for key, value in section:
        if isinstance(value, BaseModel):
            yield from _named_files(value, f"{prefix}{key}.")
        elif value and key.endswith(("_file", "_certificates")):
            yield prefix + key, Path(value)
