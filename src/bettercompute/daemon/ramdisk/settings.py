"""The configuration of bcd that follows from a boot: for the ramdisk itself, and for the system that it deploys."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Final

from bettercompute.daemon.instance_settings import NO_RUNTIME
from bettercompute.metal.boot_file import BootFile

__all__ = ["PROXY_CA_FILE", "websocket_table", "write_settings"]

PROXY_CA_FILE: Final = "etc/bcd/proxy-ca.pem"

_CONFIG_FILE: Final = "etc/bcd/config.toml"
_STATE_FOLDER: Final = "run/bcd"


def write_settings(boot: BootFile, *, root: Path) -> Path:
    """Write the ramdisk's configuration where `bcd status` looks for it, and return its path."""
    # `stay` means that operators may run programs in this boot, as in a rescue. Other boots allow no remote access.
    access = 'user = "root"\nroot = true' if boot.stay else "ops = []"
    if boot.proxy_ca_pem:
        (root / PROXY_CA_FILE).write_text(boot.proxy_ca_pem, encoding="utf-8")
    path = root / _CONFIG_FILE
    path.write_text(
        f"state_dir = {_quoted(root / _STATE_FOLDER)}\n\n"
        f"[access]\n{access}\n\n"
        "[reboot]\nallowed = false\n\n"
        '[log]\nformat = "text"\n\n'  # people read it, on the machine's screen
        f"[instances]\nruntime = {_quoted(NO_RUNTIME)}\n" + websocket_table(boot, root=root),
        encoding="utf-8",
    )
    return path


def websocket_table(boot: BootFile, *, root: Path) -> str:
    """Return the site agent's `[websocket]` as TOML, or an empty text if it has none."""
    if not boot.websocket_url:
        return ""
    ca_line = f"proxy_ca_file = {_quoted(root / PROXY_CA_FILE)}\n" if boot.proxy_ca_pem else ""
    return f"\n[websocket]\nurl = {_quoted(boot.websocket_url)}\n{ca_line}"


def _quoted(value: object) -> str:
    return json.dumps(str(value), ensure_ascii=False)
