"""System labels that come from a node's inventory, so that selectors find machines by their hardware and system."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final

from google.protobuf.message import DecodeError

from bettercompute.delivery.selectors import SYSTEM_PREFIX
from bettercompute.protocol import messages
from bettercompute.protocol.limits import MIB

Labels = Mapping[str, str]

VALUE_CHARACTERS_MAX: Final = 60

_NOT_IN_A_VALUE = re.compile(r"[^a-z0-9._]+", re.ASCII)


def labels_of(section: str, body: bytes) -> Labels:
    """Return the labels derived from a section. An empty value means that the node has no such label."""
    keys, read = _SECTIONS[section]
    try:
        values = read(body)
    except DecodeError:
        values = {}
    return {f"{SYSTEM_PREFIX}{key}": values.get(key, "") for key in keys}


def _cpu(body: bytes) -> Labels:
    return {"cpus": _number(messages.CpuInventory.FromString(body).online)}


def _memory(body: bytes) -> Labels:
    return {"memory-gib": _number(round(messages.MemoryInventory.FromString(body).total_bytes / (1024 * MIB)))}


def _software(body: bytes) -> Labels:
    software = messages.SoftwareInventory.FromString(body)
    return {"os": _value(f"{software.os_id}-{software.os_version}")}


def _gpus(body: bytes) -> Labels:
    gpus = messages.GpusInventory.FromString(body).gpus
    models = Counter(_value(gpu.name) for gpu in gpus)
    return {"gpus": _number(len(gpus)), "gpu": models.most_common(1)[0][0] if models else ""}


_SECTIONS: Final[Mapping[str, tuple[tuple[str, ...], Callable[[bytes], Labels]]]] = {
    "cpu": (("cpus",), _cpu),
    "gpus": (("gpu", "gpus"), _gpus),
    "memory": (("memory-gib",), _memory),
    "software": (("os",), _software),
}


def _number(count: int) -> str:
    return str(count) if count else ""


def _value(name: str) -> str:
    """Return a name as a label's value: `NVIDIA H100 80GB` becomes `nvidia-h100-80gb`."""
    return _NOT_IN_A_VALUE.sub("-", name.lower())[:VALUE_CHARACTERS_MAX].strip("-._")
