"""Import from a Proxmox backup: the folder that `vma extract` makes of a vzdump archive.

The folder is untrusted, so anything in it that refers to files elsewhere is refused.
"""

from __future__ import annotations

import contextlib
import hashlib
import re
import stat
import uuid
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from bettercompute.cli.disk_sources import SourceDisk
from bettercompute.cli.instances.importing import proxmox_config, proxmox_firewall
from bettercompute.cli.instances.importing.source import DiskChoice, DiskUser, Drive, SourceVm, refuse_source
from bettercompute.text import files
from bettercompute.text.quoting import shown

__all__: list[str] = []

_CONFIG: Final = "qemu-server.conf"
_FIREWALL: Final = "qemu-server.fw"
# vzdump adds `#qmdump#map:KEY:NAME:...` to the configuration for each disk. This captures NAME, the archived name.
_MAPPED_NAME: Final = re.compile(r"^#qmdump#map:[^:\n]*:([^:\n]*)", re.MULTILINE)
_NO_MAC: Final = "00:00:00:00:00:00"
# The signatures of qcow2, VMDK and QED. These formats can refer to other files.
_IMAGE_SIGNATURES: Final = (b"QFI\xfb", b"KDMV", b"QED\0", b"# Disk DescriptorFile")


@dataclass(frozen=True, slots=True)
class Archive:
    """A backup as a `source.Source`. It is always off, and cannot control the original VM that was backed up."""

    folder: Path

    def identity(self) -> str:
        """Return its folder, because all backups of a VM have the same UUID."""
        return f"the archive {self.folder.resolve()}"

    def reusable_name(self) -> str:
        """Return no name, because no platform can pass this source's name on to another VM, as it can a VMID."""
        return ""

    def describe(self, choice: DiskChoice) -> SourceVm:
        """Return the configuration that was backed up."""
        text = self._read_text(_CONFIG)
        if text is None:
            raise refuse_source(f"the folder has no {_CONFIG}", "give the folder that `vma extract` has written")
        for name in _MAPPED_NAME.findall(text):
            if not re.fullmatch(r"drive-[a-z0-9-]+", name):
                raise refuse_source(
                    f"{_CONFIG} maps a disk to {shown(name)}", "import only archives that vzdump has made"
                )
        config = proxmox_config.parse(text)
        # Image builders, such as that of NixOS, write an all-zero MAC address, which `qmrestore --unique` replaces.
        new_macs = {key: self._new_mac(key) for key in config if key.startswith("net") and _NO_MAC in config[key]}
        config |= {key: config[key].replace(_NO_MAC, mac) for key, mac in new_macs.items()}
        firewall = proxmox_firewall.parse(self._read_text(_FIREWALL) or "")
        vm = proxmox_config.describe(config, choice, firewall=firewall)
        warnings = [
            *vm.warnings,
            *(f"{key} has no MAC address, so it gets {mac}" for key, mac in new_macs.items()),
            *(f"the CD in {cd.key} is not in the archive" for cd in vm.cds if not cd.is_cloud_init),
            "shut the original VM down yourself before --finish: what it wrote after the backup is not imported",
        ]
        # Only the cloud-init drive stays listed. Its `fault` keeps it from being opened, and is shown as the reason.
        cds = [replace(cd, fault="vzdump does not back it up") for cd in vm.cds if cd.is_cloud_init]
        # A new generation ID tells the guest that it was restored. Each run of the import derives the same ID.
        restored_id = vm.generation_id and str(uuid.uuid5(uuid.NAMESPACE_OID, vm.generation_id))
        return replace(vm, generation_id=restored_id, cds=cds, warnings=warnings)

    @contextlib.contextmanager
    def opened(self, drive: Drive) -> Iterator[SourceDisk]:
        """Yield a disk's file. It is raw, whatever format the disk had."""
        name = f"disk-drive-{drive.key}.raw"
        if (path := self._regular_file(name)) is None:
            if (self.folder / f"tmp-{name}").exists():
                raise refuse_source("`vma extract` has not finished it", "extract the archive again")
            raise refuse_source("it is not in the archive", "back the VM up with all its disks")
        with path.open("rb") as file:
            if file.read(64).startswith(_IMAGE_SIGNATURES):
                raise refuse_source(
                    f"{name} is an image that may name other files", "use the raw file of `vma extract`"
                )
        # A larger file is fine, because a volume that was grown by hand keeps its old size in the configuration.
        if (size_bytes := path.stat().st_size) < drive.stated_bytes:
            sizes = f"{size_bytes:,} bytes, and {_CONFIG} states {drive.stated_bytes:,}"
            fix = "extract the archive again; only if the disk was shrunk on purpose, correct its size= there"
            raise refuse_source(f"{name} is truncated: it has {sizes}", fix)
        yield SourceDisk(name=str(path), format="raw")

    def reported_addresses(self, mac_address: str) -> list[str]:  # noqa: ARG002 - as in `Source`
        """Return no addresses, because an archive has no guest agent."""
        return []

    def other_users(self, disks: Sequence[Drive]) -> list[DiskUser]:  # noqa: ARG002 - as in `Source`
        """Return no users, because an archive knows no other VM."""
        return []

    def obstacles(self, choice: DiskChoice, *, locked_by_us: bool) -> list[str]:  # noqa: ARG002 - as in `Source`
        """Return no obstacles to a shutdown, because an archive does not run."""
        return []

    def is_off(self) -> bool:
        """Return True."""
        return True

    def has_autostart(self) -> bool:
        """Return False."""
        return False

    def set_autostart(self, *, on: bool) -> None:
        """Do nothing."""

    def request_shutdown(self, *, timeout_s: int) -> None:
        """Do nothing."""

    def lock(self) -> None:
        """Do nothing."""

    def way_back(self, *, autostart: bool, start: bool = True, unlock: bool = True) -> list[str]:  # noqa: ARG002 - as in `Source`
        """Return no rollback commands, because the original VM is not known."""
        return []

    def _new_mac(self, key: str) -> str:
        """Derive a MAC address that is the same in each run of the import, but differs for a copy of the folder."""
        return "02:" + hashlib.sha256(bytes(self.folder.resolve() / key)).digest()[:5].hex(":")

    def _regular_file(self, name: str) -> Path | None:
        path = self.folder.absolute() / name
        try:
            status = path.lstat()
        except FileNotFoundError:
            return None
        if not stat.S_ISREG(status.st_mode) or status.st_nlink > 1:
            raise refuse_source(
                f"{name} is a link or a device, which leads out of the archive", "extract the archive again"
            )
        return path

    def _read_text(self, name: str) -> str | None:
        if (path := self._regular_file(name)) is None:
            return None
        with path.open("rb") as file:
            data = file.read(files.TEXT_BYTES_MAX + 1)
        if len(data) > files.TEXT_BYTES_MAX:
            raise refuse_source(f"{name} has more than {files.TEXT_BYTES_MAX:,} bytes", "extract the archive again")
        try:
            return files.decode(data)
        except ValueError:
            return data.decode("utf-8-sig", errors="replace")  # Proxmox stores comments in any encoding
