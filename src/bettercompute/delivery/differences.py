"""Old and new values, as events and audit entries carry them, and as a sentence."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from bettercompute.text.quantities import format_duration, format_size, format_traffic

__all__ = ["describe", "describe_instance", "differences"]


def differences(before: Mapping[str, Any], after: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
    """Return `before` and `after` with only the keys whose values differ. A missing one is null."""
    keys = [key for key in {**before, **after} if before.get(key) != after.get(key)]
    return {"before": {key: before.get(key) for key in keys}, "after": {key: after.get(key) for key in keys}}


def describe(changed: Mapping[str, Any]) -> str:
    """Return `memory from 16 GiB to 1 GiB, plan from large to small`."""
    before, after = changed.get("before") or {}, changed.get("after") or {}
    return ", ".join(
        f"{_label(key)} from {_show(key, before.get(key))} to {_show(key, value)}" for key, value in after.items()
    )


def describe_instance(changed: Mapping[str, Any], *, name: str) -> str:
    """Return what somebody did to an instance: `suspended NAME`, or `changed NAME: ...`."""
    after = dict(changed.get("after") or {})
    verb = {True: "suspended", False: "lifted the suspension of", None: "changed"}[after.pop("suspended", None)]
    return f"{verb} {name}" + (f": {describe({**changed, 'after': after})}" if after else "")


def _label(key: str) -> str:
    return key.removesuffix("_bytes").removesuffix("_ms").replace("_", " ")


def _show(key: str, value: object) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, dict):
        return " and ".join(f"{name}={one}" for name, one in value.items()) or "none"
    if isinstance(value, list):
        return " and ".join(_show(key, one) for one in value) or "none"
    if isinstance(value, int) and key.endswith("traffic_bytes"):
        return format_traffic(value)
    if isinstance(value, int) and key.endswith("_bytes"):
        return format_size(value)
    if isinstance(value, int) and key.endswith("_ms"):
        return format_duration(value)
    return "none" if value in (None, "") else str(value)
