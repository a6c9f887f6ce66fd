"""The plain settings of an instance: those that are one number or one switch in its spec.

Requests, the check of a host's spec, placement and the displays all read this table. The command line imports it, so
it loads no generated code.

A customer's token cannot change the numeric settings. The limits are part of what was sold, and a longer shutdown
timeout would let a guest that ignores the power button delay a drain or a suspension.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final

from bettercompute.protocol import capabilities
from bettercompute.protocol.limits import KIB, MAX_INTEGER
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.text.quantities import format_bit_rate, format_duration, format_size

if TYPE_CHECKING:
    from bettercompute.protocol import messages

__all__ = ["SETTINGS", "Number", "Setting", "capabilities_of", "check", "put", "values_of"]


@dataclass(frozen=True, slots=True)
class Number:
    """What a setting may be besides 0, and how it is shown."""

    least: int
    """A lower value would keep a guest from working, and usually means that the user forgot the unit."""
    most: int
    unit: str
    example: str
    show: Callable[[int], str]
    """Formats a value for people."""
    zero: str = "no limit"
    """What 0 means."""


@dataclass(frozen=True, slots=True)
class Setting:
    """One row of the table."""

    option: str
    place: str
    """The path of its field in the spec."""
    number: Number | None = None
    """None: it is a switch."""
    capability: str = ""
    """The capability that a host needs while this setting is in use."""


SETTINGS: Final[Mapping[str, Setting]] = {
    "bandwidth_bits_per_second": Setting(
        "--bandwidth",
        "limits.bandwidth_bits_per_second",
        Number(64_000, 10**12, "bits a second", "100Mbit", lambda bits: f"network {format_bit_rate(bits)}"),
    ),
    "connections": Setting(
        "--connections",
        "limits.connections",
        Number(100, 10**7, "connections", "50000", "{:,} connections".format, zero="the host's default"),
        capabilities.INSTANCE_CONNECTION_LIMIT,
    ),
    "disk_iops": Setting(
        "--disk-iops",
        "limits.disk_iops",
        Number(10, MAX_INTEGER, "operations a second", "1000", "each disk {:,} IOPS".format),
    ),
    "disk_bytes_per_second": Setting(
        "--disk-rate",
        "limits.disk_bytes_per_second",
        Number(64 * KIB, 1 << 40, "bytes a second", "100MiB", lambda size: f"each disk {format_size(size)}/s"),
    ),
    "cpu_percent": Setting(
        "--cpu-limit",
        "limits.cpu_percent",
        Number(5, 25_500, "percent of one CPU", "50%", "{}% of one CPU".format),
        capabilities.INSTANCE_CPU_LIMIT,
    ),
    "shutdown_timeout_ms": Setting(
        "--shutdown-timeout",
        "shutdown_timeout_ms",
        Number(1_000, 1_800_000, "ms", "5m (30m at most)", lambda ms: f"shutdown {format_duration(ms)}", "a minute"),
        capabilities.INSTANCE_SHUTDOWN,
    ),
    "ssh_host_only": Setting("--ssh-host-only", "ssh_host_only", capability=capabilities.INSTANCE_SSH_HOST_ONLY),
    "dhcp": Setting("--dhcp", "dhcp", capability=capabilities.INSTANCE_DHCP),
    "protected": Setting("--protected", "protected"),
    "suspended": Setting("--suspended", "suspended"),
    "delete_protection": Setting("--delete-protection", "delete_protection"),
    "backups": Setting("--backups", "backups"),
}
"""The settings, by their names in the API."""

LIMITS: Final = tuple(name for name, setting in SETTINGS.items() if setting.place.startswith("limits."))
"""The names of the limits, which a plan sets."""


def values_of(entry: messages.InstanceSpec) -> dict[str, Any]:
    """Return every plain setting of a spec, by name."""
    return {name: attrgetter(setting.place)(entry) for name, setting in SETTINGS.items()}


def check(values: Mapping[str, int]) -> None:
    """Refuse the first of these settings that is out of its range."""
    for name, value in values.items():
        number = SETTINGS[name].number
        if number is not None and value and not number.least <= value <= number.most:
            raise refuse(
                Reason.BAD_REQUEST,
                f"{SETTINGS[name].option} cannot be {value:,} {number.unit}: give from {number.least:,} to "
                f"{number.most:,}, such as {number.example}, or 0 for {number.zero}",
            )


def put(entry: messages.InstanceSpec, values: Mapping[str, int]) -> None:
    """Write settings into a spec, or refuse them."""
    check(values)
    for name, value in values.items():
        parent_name, _, field = SETTINGS[name].place.rpartition(".")
        parent = getattr(entry, parent_name) if parent_name else entry
        setattr(parent, field, value)
    if not entry.limits.ByteSize():
        entry.ClearField("limits")  # an empty message would count as a change


def capabilities_of(entry: messages.InstanceSpec) -> tuple[str, ...]:
    """Return the capabilities that a host needs for the plain settings of a spec."""
    return tuple(row.capability for row in SETTINGS.values() if row.capability and attrgetter(row.place)(entry))
