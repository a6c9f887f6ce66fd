"""`gateway.port = 0`: pick a free port at the first start and keep it, because nodes remember the address."""

from __future__ import annotations

from bettercompute.pki.durable_files import LocalFiles, make_folders, replace_file
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.server.config import ServerConfig
from bettercompute.server.http import listen

PORT_FILE = "gateway-port"


def with_gateway_port(config: ServerConfig) -> ServerConfig:
    """Return `config` with a real gateway port, if the port is 0 and the address for nodes is derived from it."""
    if config.gateway.port or config.gateway.advertise_url:
        return config
    return config.model_copy(update={"gateway": config.gateway.model_copy(update={"port": _saved_port(config)})})


def _saved_port(config: ServerConfig) -> int:
    disk, path = LocalFiles(), config.state_path / PORT_FILE
    saved = disk.read(path)
    if saved is None:
        with listen(config.gateway.host, 0, purpose="gateway") as probe:
            saved = b"%d\n" % probe.getsockname()[1]
        make_folders(disk, path.parent)
        replace_file(disk, path, saved)
    digits = saved.strip()
    if not (digits.isdigit() and len(digits) <= 5 and 0 < int(digits) < 1 << 16):
        raise refuse(Reason.INVALID_CONFIG, f"{path} contains no port: set gateway.port to the one that nodes dial")
    return int(digits)
