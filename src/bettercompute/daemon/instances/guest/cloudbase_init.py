"""The files of the configuration CD (`cidata`) for Windows, as the NoCloud service of cloudbase-init reads them.

That service reads no vendor data, and takes no password from the meta-data. So the first password is user data.
"""

from __future__ import annotations

import contextlib
import json
import re
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from bettercompute.protocol import messages
from bettercompute.vms.guest.passwords import ADMINISTRATOR
from bettercompute.vms.network import floating

__all__: list[str] = []

# A first boot with its restarts takes a few minutes, and much longer on a busy host.
_PASSWORD_ON_CD_S: Final = 3600
_BEFORE_PASSWORD: Final = b'#cloud-config\n{"users": [{"name": "%s", "groups": "Administrators", "passwd": ' % (
    ADMINISTRATOR.encode()
)
# Matches all of the user data that `user_data_with` returns for a password.
_WITH_PASSWORD: Final = re.compile(re.escape(_BEFORE_PASSWORD) + rb'".*"}].*}\n')


def public_keys(spec: messages.InstanceSpec) -> dict[str, dict[str, str]]:
    """Return the keys in the form of EC2. cloudbase-init 1.1.4 fails on a list."""
    return {str(index): {"openssh-key": key} for index, key in enumerate(spec.ssh_authorized_keys)}


def user_data_with(password: bytes, commands: Sequence[str] = ()) -> bytes:
    """Return user data that give Administrator a password, enable that account, and run commands.

    The result is empty if there is neither a password nor a command.
    """
    runcmd = b'"runcmd": ' + json.dumps(commands).encode() if commands else b""
    if not password:
        return b"#cloud-config\n{" + runcmd + b"}\n" if runcmd else b""
    quoted_password = json.dumps(password.decode(errors="replace")).encode()
    after_users = b", " + runcmd if runcmd else b""
    return _BEFORE_PASSWORD + quoted_password + b"}]" + after_users + b"}\n"


def address_commands(spec: messages.InstanceSpec) -> list[str]:
    """Return the commands that add the extra IP addresses. The network configuration has named the NIC by then.

    They cannot be in that configuration, where each static address replaces the one before it and ends DHCP.
    """
    # Older Windows versions reject this option. `&&` then skips the extra address, which would end the DHCP lease.
    keep_lease = "netsh interface ipv4 set interface eth0 dhcpstaticipcoexistence=enabled && " if spec.dhcp else ""
    return [
        f"{keep_lease}netsh interface ipv4 add address eth0 {address} 255.255.255.255 skipassource=true"
        for address in floating.configured_at_install(spec)
    ]


def erase_passwords(drives: Iterable[Path]) -> None:
    """Overwrite the first password on each drive that is an hour old, because every user of Windows can read a CD."""
    for drive in drives:
        with contextlib.suppress(FileNotFoundError):
            is_old = time.time() - drive.stat().st_mtime > _PASSWORD_ON_CD_S
            if is_old and (found := _WITH_PASSWORD.search(drive.read_bytes())):
                # In place, because QEMU has the file open.
                with drive.open("r+b") as file:
                    file.seek(found.start())
                    file.write(b"#cloud-config\n{}".ljust(len(found[0])))
