"""The options for importing one VM, from the command line or from a row of the CSV file of `--list`."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import typer

from bettercompute.cli.instances.importing.archive import Archive
from bettercompute.cli.instances.importing.libvirt import Libvirt
from bettercompute.cli.instances.importing.proxmox import Proxmox
from bettercompute.cli.instances.importing.source import DiskChoice, Feature, NicChoice, Source, refuse_source
from bettercompute.text.quoting import shown

__all__: list[str] = []

_DEFAULT_SHUTDOWN_TIMEOUT_MS: Final = 300_000


@dataclass(frozen=True, slots=True, kw_only=True)
class ImportOptions:
    """One VM's options, named as in `command.import_vms`, whose help explains each. None or empty: it was not given."""

    source: str = ""
    name: str | None = None
    owner: str | None = None
    plan: str | None = None
    address: Sequence[str] = ()
    network: str | None = None
    node: str | None = None
    vcpus: int | None = None
    memory: int | None = None
    disk: int | None = None
    allow: Sequence[str] = ()
    firewall: Sequence[str] = ()
    join: Sequence[str] = ()
    dhcp: bool | None = None
    backup_plan: str | None = None
    reference: str | None = None
    over_quota: bool = False
    nic_name: str | None = None
    public_nic: str | None = None
    boot_disk: str | None = None
    skip_disk: Sequence[str] = ()
    backing_file: Sequence[str] = ()
    drop: Sequence[Feature] = ()
    seed: str | None = None
    no_seed: bool = False
    keep_stopped: bool | None = None
    no_check: bool = False
    timeout: int | None = None
    new_tpm: bool = False
    timezone: str | None = None
    firmware: str | None = None
    create_fields: Mapping[str, Any] = field(default_factory=dict)
    """The other options of `instances create`, by their API field names. They go into the request unchanged."""

    @property
    def disk_choice(self) -> DiskChoice:
        """Which disks and NICs are imported."""
        nics = NicChoice(public=(self.public_nic or "").lower(), join=self.join, addresses=self.address)
        return DiskChoice(
            skipped=[key.lower() for key in self.skip_disk],
            boot=(self.boot_disk or "").lower(),
            nics=nics,
            firmware=self.firmware or "",
        )

    @property
    def shutdown_ms(self) -> int:
        """How long the source may take to shut down."""
        return self.timeout or _DEFAULT_SHUTDOWN_TIMEOUT_MS


def parse_dropped_features(words: Iterable[str]) -> list[Feature]:
    """Return the values of `--drop`."""
    try:
        return [Feature(word.lower().replace("_", "-")) for word in words]
    except ValueError:
        raise typer.BadParameter(f"--drop takes any of {', '.join(Feature)}") from None


def parse_firmware(text: str) -> str:
    """Return the value of `--firmware`."""
    if text.lower() not in ("bios", "uefi"):
        raise typer.BadParameter(f"--firmware is bios or uefi, not {shown(text)}")
    return text.lower()


def parse_source(text: str) -> Source:
    """Return the source `proxmox:VMID`, `libvirt:NAME` or `FOLDER`, or refuse the text."""
    platform, _, name = (part.strip() for part in text.partition(":"))
    if platform.lower() == "proxmox" and re.fullmatch(r"[1-9][0-9]{2,8}", name):
        return Proxmox(name)
    if platform.lower() == "libvirt" and name and name.isprintable():
        return Libvirt(name)
    if re.search(r"\.vma(\.\w+)?$", text) and not Path(text).is_dir():
        raise refuse_source("an archive must be extracted first", "run `vma extract`, and give its folder")
    if text.lower().endswith((".ova", ".ovf", ".vmx")):
        raise refuse_source(
            "a VM of VMware must be converted first", "run `virt-v2v -o libvirt`, and give libvirt:NAME"
        )
    if text and Path(text).is_dir():
        return Archive(Path(text))
    raise refuse_source(
        f"{shown(text)} is no source", "write proxmox:101, libvirt:NAME, or the folder of `vma extract`"
    )
