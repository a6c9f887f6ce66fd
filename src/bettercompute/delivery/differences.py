"""Old and new values, as events and audit entries carry them, and as a sentence."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from bettercompute.text.quantities import format_bit_rate, format_duration, format_size, format_traffic

__all__ = ["describe", "describe_instance", "differences"]

# The fields whose names are not what people call them.
_LABELS: Final = {
    "vcpus": "vCPUs",
    "allow": "allowed inbound ports",
    "deny_out": "blocked outbound ports",
    "cpu_percent": "CPU limit in percent",
    "disk_iops": "disk IOPS",
    "disk_bytes_per_second": "disk rate",
    "bandwidth_bits_per_second": "bandwidth",
    "throttle_bits_per_second": "bandwidth beyond the traffic allowance",
    "dhcp": "DHCP",
    "protected": "the provider's protection",
    "ssh_host_only": "SSH only through the host",
    "floating": "floating IPs",
    "floating_addresses": "floating IPs",
    "ordered_addresses": "extra IP addresses",
    "blocked_addresses": "null routes",
    "address": "IP address",
    "backup_gib": "backups per GiB",
    "volume_gib": "volumes per GiB",
    "traffic_tb": "traffic per TB",
}


def differences(before: Mapping[str, Any], after: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
    """Return `before` and `after` with only the keys whose values differ. A missing one is null."""
    keys = [key for key in {**before, **after} if before.get(key) != after.get(key)]
    return {"before": {key: before.get(key) for key in keys}, "after": {key: after.get(key) for key in keys}}


def describe(changed: Mapping[str, Any]) -> str:
    """Return `memory from 16 GiB to 1 GiB, plan from large to small`."""
    before, after = changed.get("before") or {}, changed.get("after") or {}
    return ", ".join(_change(key, before.get(key), value) for key, value in after.items())


def describe_instance(changed: Mapping[str, Any], *, name: str) -> str:
    """Return what somebody did to an instance: `suspended NAME`, or `changed NAME: ...`."""
    after = dict(changed.get("after") or {})
    verb = {True: "suspended", False: "lifted the suspension of", None: "changed"}[after.pop("suspended", None)]
    return f"{verb} {name}" + (f": {describe({**changed, 'after': after})}" if after else "")


def _change(key: str, old: object, new: object) -> str:
    if key == "left_over":
        return "kept as an old copy, which is not billed" if new else "taken back into use, and billed again"
    label = _LABELS.get(key) or key.removesuffix("_bytes").removesuffix("_ms").replace("_", " ")
    if isinstance(new, bool):
        return f"{label} turned {'on' if new else 'off'}"
    if old in (None, ""):
        return f"{label} set to {_show(key, new)}"
    return f"{label} from {_show(key, old)} to {_show(key, new)}"


def _show(key: str, value: object) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, dict):
        return " and ".join(f"{name}={one}" for name, one in value.items()) or "none"
    if isinstance(value, list):
        return " and ".join(_show(key, one) for one in value) or "none"
    if isinstance(value, int) and key.endswith("traffic_bytes"):
        return format_traffic(value)
    if isinstance(value, int) and key.endswith("_per_second"):
        rate = format_bit_rate(value) if key.endswith("bits_per_second") else f"{format_size(value)}/s"
        return rate if value else "unlimited"
    if isinstance(value, int) and key.endswith("_bytes"):
        return format_size(value)
    if isinstance(value, int) and key.endswith("_ms"):
        return format_duration(value)
    return "none" if value in (None, "") else str(value)
