"""The system on a simulated machine's disk: `bcd join` at its first boot, and then `bcd node`.

`bcd` is the node daemon. This script takes two folders: `root` has the simulated machine's hardware files, and `home`
has the files of the system that was installed on it. The daemon is made to see the simulated hardware instead of the
real host's, because its join token works only on that hardware. The command `node.reboot` only ends this process.
"""

from __future__ import annotations

import os
import sys
from dataclasses import replace
from pathlib import Path

from bettercompute.daemon.inventory.host import HostRoot
from bettercompute.text.files import toml_string

__all__: list[str] = []


def _main(*, root: Path, home: Path) -> int:
    live = HostRoot.live()
    # The simulated machine has no NVIDIA driver and no IPv4 addresses: `tuple()` returns an empty tuple.
    simulated = replace(live, folder=root, calls=replace(live.calls, nvml=_no_driver, ipv4_addresses=tuple))
    # This must precede the import of the daemon, whose functions take `HostRoot.live` as a default.
    # It is a monkeypatch and not an option, so that a real bcd cannot be configured to report false hardware.
    HostRoot.live = lambda: simulated  # type: ignore[method-assign]  # see above
    from bettercompute.cli import bcd

    config = home / "config.toml"
    config.write_text(_config(root=root, home=home), encoding="utf-8")
    token_file = home / "bcd-join"  # testing/rack/firmware.py writes it before every boot
    joined = (home / "state" / "identity.json").exists()
    if not joined and (exit_code := bcd.run(["join", "--config", str(config), "--token-file", str(token_file)])):
        return exit_code
    token_file.unlink()
    return bcd.run(["node", "--config", str(config)])


def _config(*, root: Path, home: Path) -> str:
    return f"""\
state_dir = {toml_string(str(home / "state"))}
volatile_state = true

[host]
root = {toml_string(str(root))}

[reboot]
command = ["/bin/sh", "-c", "kill {os.getpid()}"]
boot_id_file = "/proc/sys/kernel/random/boot_id"

[access]
user = "root"
root = true
deny = ["devices"]

[instances]
runtime = "none"
"""


def _no_driver() -> None:
    raise ImportError("a simulated machine has no GPUs")


if __name__ == "__main__":
    sys.modules["rich"] = None  # type: ignore[assignment]  # keeps structlog from importing rich, as in `bcd`
    sys.exit(_main(root=Path(sys.argv[1]), home=Path(sys.argv[2])))
