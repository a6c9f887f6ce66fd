"""The iPXE script that loads a ramdisk. It holds no secret, and its URLs are relative to the machine's own folder."""

from __future__ import annotations

from typing import Final

__all__ = ["folder_of", "ipxe_script"]

# Two minutes outlast the restart of a site agent. Then the firmware goes on to the disk, so that no machine is held
# by an agent that stays dead or by a lease that has ended.
_TRIES_MAX: Final = 24
_PAUSE_S: Final = 5


def folder_of(mac_address: str) -> str:
    """Return the path below which a site agent serves one machine."""
    return f"/boot/{mac_address.replace(':', '-')}"


def ipxe_script(mac_address: str) -> str:
    """Return the script for the machine with this hardware address, which is in lower case with colons."""
    # Under UEFI the kernel loads only the files that `initrd=` names.
    arguments = (
        f"initrd=ramdisk initrd=secret BOOTIF=01-{mac_address.replace(':', '-')} console=tty0 console=ttyS0,115200"
    )
    return f"""\
#!ipxe
kernel kernel {arguments} || goto again
initrd ramdisk || goto again
initrd secret || goto again
boot || goto again
:again
imgfree
inc tries
iseq ${{tries}} {_TRIES_MAX} && exit 1 ||
sleep {_PAUSE_S}
chain --replace --autofree script?uuid=${{uuid}} || goto again
"""
