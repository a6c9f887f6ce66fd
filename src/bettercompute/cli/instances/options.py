"""The options that several commands about instances share, and their parsers."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from decimal import Decimal
from typing import Annotated, Any, Final

import typer

from bettercompute.cli import node_names
from bettercompute.cli.durations import parse_duration_ms
from bettercompute.text.quantities import BIT_UNITS, parse_size_bytes
from bettercompute.text.quoting import shown

__all__: list[str] = []

NAMES_MAX: Final = 1_000

Nodes = Annotated[list[str] | None, typer.Argument(help="Node ids: one, several, or host-[1-40].")]

_NO_LIMIT: Final = ("none", "0")
# Captures the number and the prefix of `100Mbit`, `1 Gbps` or `10M`. `Bps` and `B/s` mean bytes, and do not match.
_BIT_RATE: Final = re.compile(r"([0-9]{1,12}(?:\.[0-9]{1,9})?) ?([kKmMgG])(?i:bits?(?:/s)?|(?-i:bps|b/s))?")
_PERCENT: Final = re.compile(r"([0-9]{1,9}) ?%")


def size(text: str) -> int:
    """Parse a size. Other tools count in MiB or GiB, so a small number without a unit is refused as ambiguous."""
    try:
        size_bytes = parse_size_bytes(text)
    except ValueError as error:
        raise typer.BadParameter(str(error)) from None
    if text.strip().isdigit() and 0 < size_bytes < 1 << 20:
        raise typer.BadParameter(f"{size_bytes} has no unit: write {size_bytes}MiB or {size_bytes}GiB")
    return size_bytes


def volume_size(text: str) -> tuple[str, int]:
    """Return the id and the bytes in `ID=SIZE`."""
    volume_id, _, new_size = text.partition("=")
    if not new_size:
        raise typer.BadParameter("--grow-volume takes ID=SIZE: `instances show` lists the ids of the volumes")
    return volume_id.strip(), size(new_size)


def byte_rate(text: str) -> int:
    """Return the bytes a second of a text such as 200MiB/s, or 0 for `none`."""
    return 0 if text.strip().lower() in _NO_LIMIT else size(text.strip().removesuffix("/s"))


def bit_rate(text: str) -> int:
    """Return the bits a second of a text such as 100Mbit, or 0 for `none`."""
    if text.strip().lower() in _NO_LIMIT:
        return 0
    found = _BIT_RATE.fullmatch(text.strip())
    if found is None:
        raise typer.BadParameter(f"{shown(text)} is not a rate in bits per second: write 100Mbit, 2.5Gbit or none")
    return int(Decimal(found[1]) * BIT_UNITS[found[2].lower()])


def cpu_percent(text: str) -> int:
    """Parse a CPU limit. Other tools count whole CPUs, so a number without `%` is refused as ambiguous."""
    if text.strip().lower() in _NO_LIMIT:
        return 0
    found = _PERCENT.fullmatch(text.strip())
    if found is None:
        raise typer.BadParameter(
            f"{shown(text)} is not whole percent of one CPU: write 50% for half of one, 200% for two, or none"
        )
    return int(found[1])


def connections(text: str) -> int:
    """Parse a limit of tracked connections. `none` gives 0, which selects the host's default."""
    if text.strip().lower() in _NO_LIMIT:
        return 0
    if not re.fullmatch(r"[0-9]{1,12}", text.strip()):
        raise typer.BadParameter(f"{shown(text)} is not a number of connections: write 50000, or none for the default")
    return int(text)


def expand_names(texts: Iterable[str]) -> list[str]:
    """Return each name once, with `a,b` and `web-[1-3]` expanded."""
    names: list[str] = []
    for text in texts:
        # A space or a line break does not separate names: one mistyped name must not become two instances.
        may_expand = text.isprintable() and " " not in text
        try:
            expanded = node_names.unfold(text) if may_expand else []
        except ValueError:
            raise typer.BadParameter(f"{shown(text)} is not a range of names: write web-[1-40,42]") from None
        names += expanded or [text]
        if len(names) > NAMES_MAX:
            raise typer.BadParameter(f"these are more than {NAMES_MAX:,} names: give fewer at a time")
    return list(dict.fromkeys(names))


def node_target_fields(nodes: Sequence[str] | None, selector: str | None) -> dict[str, Any]:
    """Return the request field that chooses nodes. Exactly one of `nodes` and `selector` must be given."""
    if bool(nodes) == (selector is not None):
        raise typer.BadParameter("name the nodes, or give --selector; `better-compute nodes list` shows them")
    return {"node_ids": expand_names(nodes)} if nodes else {"selector": selector}


def split_comma_values(texts: Iterable[str] | None) -> list[str] | None:
    """Return the values of an option that may be repeated or hold `a,b`. None: it was not given."""
    return [part.strip() for text in texts for part in text.split(",")] if texts else None


def none_as_empty(text: str | None) -> str | None:
    """Turn the word `none` into the empty string, with which the API clears a field such as the backup plan."""
    return "" if text is not None and text.strip().lower() == "none" else text


def parse_licences(texts: Iterable[str] | None) -> list[str] | None:
    """Return the values of --licence, or an empty list for `none`. None: the option was not given."""
    names = split_comma_values(texts)
    return [] if names and [name.lower() for name in names] == ["none"] else names


def drop_unset_fields(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return a request without the options that were left out, so that the API's defaults apply."""
    return {name: value for name, value in fields.items() if value is not None}


def _size_option(name: str, help_text: str) -> Any:
    return typer.Option(name, parser=size, metavar="SIZE", help=help_text)


Instance = Annotated[str, typer.Argument(help="A name, an id, or a unique prefix of an id.")]
Instances = Annotated[list[str], typer.Argument(help="Names or ids: one, several, or web-[1-3].")]
Wait = Annotated[
    int | None,
    typer.Option(
        "--wait",
        parser=parse_duration_ms,
        metavar="DURATION",
        help="Wait for the change to finish, at most this long, e.g. 2m. Exits with 1 on a failure or timeout.",
    ),
]
# A hidden `--wait` that is ignored, for commands that have nothing to wait for. So scripts can pass it to every change.
NoWait = Annotated[int | None, typer.Option("--wait", parser=parse_duration_ms, hidden=True)]

Vcpus = Annotated[int | None, typer.Option("--vcpus", min=1, metavar="N", help="The number of vCPUs. Default: 1.")]
Memory = Annotated[int | None, _size_option("--memory", "Memory. Default: 1GiB.")]
Disk = Annotated[int | None, _size_option("--disk", "Disk size. Default: 10GiB, or the image's size if larger.")]
Pool = Annotated[str | None, typer.Option(help="Keep the disks in this storage pool, and not on the host.")]
BootDisk = Annotated[
    int | None, _size_option("--boot-disk", "In place of the plan's disk; more is billed as a volume.")
]
ExtraDisk = Annotated[int | None, _size_option("--extra-disk", "What its order has sold on top of the plan's disk.")]
Volumes = Annotated[list[int] | None, _size_option("--volume", "Add a disk that survives a rebuild; may be repeated.")]
Addresses = Annotated[
    list[str] | None,
    typer.Option("--address", metavar="ADDRESS", help="Its IPv4 address, or one in its IPv6 prefix; may be repeated."),
]
Network = Annotated[str | None, typer.Option("--network", help="The pool for its IP addresses. Default: nat.")]
Dedicated = Annotated[bool, typer.Option("--dedicated", help="Dedicated CPUs, which no other instance uses.")]
HugePages = Annotated[bool, typer.Option("--huge-pages", help="Put its memory in a host's reserved huge pages.")]
Runtime = Annotated[str | None, typer.Option("--runtime", help="Only hosts with this runtime. Default: the host's.")]
Host = Annotated[str | None, typer.Option("--node", help="Only this host.")]
SshKeys = Annotated[
    list[str] | None,
    typer.Option("--ssh-key", metavar="FILE", help="Public keys, such as ~/.ssh/id_ed25519.pub; may be repeated."),
]
SavedKeys = Annotated[
    list[str] | None,
    typer.Option(
        "--saved-key", metavar="NAME", help="A key of its owner, as `ssh-keys list` shows it; may be repeated."
    ),
]
UserData = Annotated[
    str | None,
    typer.Option("--user-data", metavar="FILE", help="A #cloud-config or a script, which cloud-init runs once."),
]
Bandwidth = Annotated[
    int | None,
    typer.Option("--bandwidth", parser=bit_rate, metavar="RATE", help="Limit each direction: 100Mbit, 1Gbit or none."),
]
DiskIops = Annotated[
    int | None,
    typer.Option("--disk-iops", min=0, metavar="N", help="Limit each disk's operations per second. 0: no limit."),
]
DiskRate = Annotated[
    int | None,
    typer.Option(
        "--disk-rate", parser=byte_rate, metavar="SIZE", help="Limit each disk's bytes per second: 200MiB or none."
    ),
]
Force = Annotated[
    bool, typer.Option("--force", help="Cut the power at once. The guest loses what it has not written to its disks.")
]
CpuLimit = Annotated[
    int | None,
    typer.Option(
        "--cpu-limit",
        parser=cpu_percent,
        metavar="PERCENT",
        help="Limit all vCPUs together: 50% is half a CPU, 200% is two, or none.",
    ),
]
Connections = Annotated[
    int | None,
    typer.Option(
        "--connections",
        parser=connections,
        metavar="N",
        help="Limit its tracked connections, to 100 or more. none: the host's default.",
    ),
]
ShutdownTimeout = Annotated[
    int | None,
    typer.Option(
        "--shutdown-timeout",
        parser=parse_duration_ms,
        metavar="DURATION",
        help="Cut the power if a shutdown takes longer, up to 30m. 0: the default of 60s.",
    ),
]
BackupPlan = Annotated[str | None, typer.Option("--backup-plan", metavar="PLAN", help="Its backup plan, or `none`.")]
Backups = Annotated[bool | None, typer.Option("--backups/--no-backups", help="The backups that its plan offers.")]
DeleteProtection = Annotated[
    bool | None,
    typer.Option("--delete-protection/--no-delete-protection", help="Refuse its customer's request to delete it."),
]
Publish = Annotated[
    list[str] | None,
    typer.Option("--publish", metavar="tcp/PORT[=PUBLIC]", help="Behind NAT: forward a public port to this port."),
]
Dhcp = Annotated[
    bool | None,
    typer.Option("--dhcp/--no-dhcp", help="Also offer its IP address by DHCP, for images without cloud-init."),
]
Freeze = Annotated[
    bool | None,
    typer.Option("--freeze/--no-freeze", help="Let its guest agent freeze its file systems for backups and snapshots."),
]
Join = Annotated[
    list[str] | None,
    typer.Option(
        "--join",
        metavar="NETWORK[=ADDRESS]",
        help="A private network of its customer; may be repeated. Append +filtered, +unfiltered, or +CIDR for a "
        "further source address.",
    ),
]
Isos = Annotated[
    list[str] | None,
    typer.Option("--iso", metavar="NAME", help="An ISO file for the first CD drive; repeat it for the second."),
]
BootIso = Annotated[
    str | None,
    typer.Option("--boot-iso", metavar="NAME", help="Boot this ISO file before the disk, until the next restart."),
]
Os = Annotated[
    str | None,
    typer.Option("--os", metavar="windows|other", help="The profile of its devices. Default: its image's or ISO's."),
]
Timezone = Annotated[
    str | None,
    typer.Option("--timezone", metavar="ZONE", help="Of its hardware clock, e.g. Europe/Berlin. Default: UTC."),
]
SecureBoot = Annotated[
    bool | None,
    typer.Option("--secure-boot/--no-secure-boot", help="Start only signed boot loaders. Default: for Windows."),
]
Tpm = Annotated[
    bool | None, typer.Option("--tpm/--no-tpm", help="Give it a TPM 2.0, or erase it. Default: for Windows.")
]
Nested = Annotated[
    bool | None,
    typer.Option("--nested/--no-nested", help="Let the guest run VMs. Default: as its host allows, but not Windows."),
]
Devices = Annotated[
    str | None,
    typer.Option("--devices", metavar="virtio|compatible", help="compatible: SATA and e1000e, which need no drivers."),
]
OverQuota = Annotated[bool, typer.Option("--over-quota", help="Allow it even if it exceeds the customer's quota.")]
PasswordFile = Annotated[
    str | None, typer.Option("--password-file", metavar="FILE", help="A file with the password; - reads stdin.")
]
DenyOut = Annotated[list[str] | None, typer.Option(metavar="RULE", help="Block this outgoing traffic, e.g. tcp/25.")]
SshHostOnly = Annotated[bool, typer.Option("--ssh-host-only", help="Allow SSH only through `instances ssh`.")]
Protected = Annotated[bool, typer.Option("--protected", help="Protect it from delete and rebuild.")]
Gpus = Annotated[int | None, typer.Option(min=1, metavar="N", help="Pass whole GPUs through. It then boots by UEFI.")]
GpuModel = Annotated[str | None, typer.Option(metavar="MODEL", help="Only this GPU model, e.g. H100.")]
Site = Annotated[str | None, typer.Option(help="Its location, as `locations list` shows them.")]
SpreadGroup = Annotated[str | None, typer.Option(metavar="NAME", help="Keep it off the hosts of this group's members.")]
Licences = Annotated[
    list[str] | None,
    typer.Option("--licence", metavar="NAME", help="All that it pays for beside its image's; repeat it, or `none`."),
]
