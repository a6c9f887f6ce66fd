"""Names and limits of the protocol between bcd and its drivers. See docs/integrate/drivers.md."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from typing import Final, NoReturn

from bettercompute.protocol import messages
from bettercompute.protocol.capabilities import DRIVER_NAME, DRIVER_VERSION
from bettercompute.protocol.limits import MAX_CAPABILITIES
from bettercompute.text.quoting import shown

PROTOCOL_VERSION: Final = 1
SERVICE: Final = "/bettercompute.driver.v1.DriverPlugin"
DEFAULT_KIND: Final = "device"
DRIVER_KINDS: Final = (DEFAULT_KIND, "runtime")
METHODS_MAX: Final = MAX_CAPABILITIES

_METHOD = re.compile(r"[A-Za-z][A-Za-z0-9._-]{0,63}")


def check_description(description: messages.driver.DescribeResponse) -> None:
    """Raise ValueError for a description that cannot become a manifest and a label."""
    names = [method.name for method in description.methods]
    if description.protocol_version != PROTOCOL_VERSION:
        raise ValueError(f"protocol_version is {description.protocol_version}: it must be {PROTOCOL_VERSION}")
    if not DRIVER_NAME.fullmatch(description.name):
        raise ValueError(f"name is {shown(description.name)}: use 1 to 64 lower-case letters, digits, - and _")
    if not DRIVER_VERSION.fullmatch(description.version):
        raise ValueError(f"version is {shown(description.version)}: it must have 1 to 64 letters, digits and .+~_-")
    if description.kind not in {"", *DRIVER_KINDS}:
        raise ValueError(f"kind is {shown(description.kind)}: it must be {' or '.join(DRIVER_KINDS)}")
    if len(names) > METHODS_MAX:
        raise ValueError(f"there are {len(names)} methods: at most {METHODS_MAX} are allowed")
    for name in names:
        if not _METHOD.fullmatch(name) or names.count(name) > 1:
            raise ValueError(f"a method is named {shown(name)}: use a unique name of 1 to 64 letters, digits and ._-")


def methods_by_driver(manifests: Iterable[messages.DriverManifest]) -> dict[str, dict[str, bool]]:
    """Return for each method of each driver whether it is destructive. Invalid names are dropped."""
    return {
        manifest.name: {
            name: name in manifest.destructive_kinds for name in manifest.command_kinds if _METHOD.fullmatch(name)
        }
        for manifest in manifests
        if DRIVER_NAME.fullmatch(manifest.name)
    }


def parse_json(text: str) -> object:
    """Parse the JSON input or output of a driver method. An empty string is an empty object. Raises ValueError."""
    try:
        return json.loads(text or "{}", parse_constant=_refuse_constant)
    except RecursionError:
        raise ValueError("it is nested too deeply") from None


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"JSON has no {name}")
