"""Which GPUs a host offers, which a holder blocks, and which models a name means. See docs/gpus/gpu-placement.md.

A *device* is a whole GPU or a *MIG part*, one of the slices into which NVIDIA's MIG divides a GPU. A *holder* is the
instance or booking that has a device. A *model* is a device's product name and may have aliases. A *name* is what a
user or a price list calls a model, often only some of its words.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

from bettercompute.protocol import gpu_faults, gpu_models, messages
from bettercompute.protocol.gpu_models import names_of
from bettercompute.protocol.limits import MAX_DEVICES
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.text.quoting import printable, shown

__all__ = [
    "MODEL_CHARACTERS_MAX",
    "Device",
    "Holder",
    "blocked",
    "closest_name",
    "from_inventory",
    "models_named",
    "offered",
    "with_disabled",
]

MODEL_CHARACTERS_MAX: Final = 128

_ID: Final = re.compile(r"[A-Za-z0-9:._/-]{1,128}")
_WORD: Final = re.compile(r"[^\s_-]+")
_LETTERS_OR_DIGITS: Final = re.compile(r"[a-z]+|[0-9]+")
_BRANDS: Final = frozenset(
    {"nvidia", "geforce", "quadro", "tesla", "gtx", "rtx", "generation", "amd", "radeon", "instinct", "rx"}
)
# Revision suffixes are ignored, because pci.ids has them and NVIDIA's driver does not.
_REVISION: Final = re.compile(r"lite hash rate|rev\. \w")
_MODELS_SHOWN_MAX: Final = 20


class Device(NamedTuple):
    """A GPU or a MIG part as the database stores it."""

    device_id: str
    parent_id: str = ""
    """Of a MIG part: the PCI address of its GPU."""


class Holder(NamedTuple):
    """The allocation that has a device at this moment."""

    allocation_id: str
    booking_id: str | None
    """None: it is an instance's."""
    is_overdue: bool = False
    """Its booking's time is over, but the node has not released the device."""
    instance_id: str | None = None


def offered(listed: Iterable[messages.HostDevice]) -> tuple[messages.HostDevice, ...]:
    """Return the sellable devices of a node's list, with the parts of one GPU together.

    A GPU that is divided by MIG is offered only as its parts, whatever the node says.
    """
    well_formed = {
        device.device_id: _with_current_name(device)
        for device in listed
        if _ID.fullmatch(device.device_id)
        and (not device.parent_id or _ID.fullmatch(device.parent_id))
        and device.model.isprintable()
        and len(device.model) <= MODEL_CHARACTERS_MAX
    }
    divided_gpu_ids = {device.parent_id for device in well_formed.values()}
    whole_or_parts = [device for device_id, device in well_formed.items() if device_id not in divided_gpu_ids]
    whole_or_parts.sort(key=lambda device: (device.parent_id or device.device_id, device.device_id))
    return tuple(whole_or_parts[:MAX_DEVICES])


def _with_current_name(device: messages.HostDevice) -> messages.HostDevice:
    """Return the device under its model's current name. A 0.5.0 daemon uses the pci.ids name if it has no driver."""
    if (name := gpu_models.current_name(device.model)) != device.model:
        device = messages.HostDevice.FromString(device.SerializeToString())
        device.model = name
    return device


def is_usable(device: messages.HostDevice) -> bool:
    """Return whether a customer who has this device can use it."""
    return device.fault.usable or not device.HasField("fault")


def with_disabled(
    devices: Sequence[messages.HostDevice], disabled: Mapping[str, messages.DeviceFault]
) -> tuple[messages.HostDevice, ...]:
    """Return the devices. Each GPU that is out of service gets its fault from `disabled`.

    A device that already has a lasting fault, which only an admin can clear, keeps that one.
    """
    found = []
    for device in devices:
        fault = disabled.get(device.parent_id or device.device_id)
        if fault is not None and device.fault.reason not in gpu_faults.LASTING:
            copy = messages.HostDevice.FromString(device.SerializeToString())
            copy.fault.CopyFrom(fault)
            copy.fault.usable = is_usable(device)  # a customer who has the GPU can go on using it
            found.append(copy)
        else:
            found.append(device)
    return tuple(found)


def from_inventory(inventory: messages.GpusInventory) -> tuple[messages.HostDevice, ...]:
    """Return the devices of a daemon that reports them only in its inventory."""
    listed = []
    for gpu in inventory.gpus:
        if not gpu.mig:
            model = printable(gpu.name or gpu.vendor)[:MODEL_CHARACTERS_MAX]
            listed.append(
                messages.HostDevice(
                    device_id=gpu.pci_address, model=model, uuid=gpu.uuid, memory_bytes=gpu.memory_bytes
                )
            )
        listed += [
            messages.HostDevice(
                device_id=part.uuid,
                model=part.name.rpartition("MIG ")[2],
                uuid=part.uuid,
                parent_id=gpu.pci_address,
                memory_bytes=part.memory_bytes,
            )
            for part in gpu.mig_devices
        ]
    return offered(listed)


def blocked(devices: Sequence[messages.HostDevice], held: Iterable[Device]) -> set[str]:
    """Return the ids of those offered devices that share hardware with a held one.

    A GPU may have been divided, joined or divided differently since it was sold. Two parts of one GPU are known not to
    overlap only if the node lists both. So a held part that is no longer listed blocks its whole GPU.
    """
    listed = {device.device_id for device in devices}
    held_ids, touched_gpu_ids, fully_blocked_gpu_ids = set(), set(), set()
    for device_id, parent_id in held:
        held_ids.add(device_id)
        touched_gpu_ids.add(parent_id or device_id)
        if device_id not in listed:
            fully_blocked_gpu_ids.add(parent_id or device_id)
    return {
        device.device_id
        for device in devices
        if device.device_id in held_ids
        or device.device_id in touched_gpu_ids  # a whole GPU, of which a part was sold while it was divided
        or device.parent_id in fully_blocked_gpu_ids
    }


def models_named(name: str, devices: Iterable[messages.HostDevice]) -> list[str]:
    """Return the models that a name means, sorted. No name means any whole GPU.

    Raises:
        Refused: BAD_REQUEST with the known models, if there are some and the name means none.
    """
    is_part = {device.model: bool(device.parent_id) for device in devices}
    known = sorted(is_part)
    if not name.strip():
        return [model for model in known if not is_part[model]]
    found = find_matching_models(name, known)
    if known and not found:
        raise refuse(Reason.BAD_REQUEST, f"no GPU has the model {shown(name)}: choose one of {_listed(known)}")
    return found


def find_matching_models(name: str, models: Collection[str]) -> list[str]:
    """Return the models that have all words of a name in one of their names: `A10` does not find an A100.

    An exact match, with or without the brand, excludes longer names: if the fleet has both an RTX 3070 and an
    RTX 3070 Ti, `RTX 3070` finds only the first.
    """
    words = _WORD.findall(name.casefold())
    exact = [model for model in models if any(_WORD.findall(alias.casefold()) == words for alias in names_of(model))]
    if exact:
        return exact
    # A known product name must match the model's own name. Any other name may also match one of the model's aliases.
    if gpu_models.is_known(name):
        matching = [model for model in models if _matches_any(name, [model])]
    else:
        matching = [model for model in models if closest_name(model, [name])]  # with one name: whether it matches
    exact_but_for_brand = [model for model in matching if _designation(name) in map(_designation, names_of(model))]
    return exact_but_for_brand or matching


def closest_name(model: str, names: Iterable[str]) -> str | None:
    """Return the one of `names` that best matches a model or one of its aliases. None: none matches.

    A more specific name wins: `3070 Ti` beats `GeForce RTX 3070`. Among equally specific names, one that matches the
    model's own name beats one that matches only an alias. After that, the name with the most words wins.
    """
    aliases = names_of(model)
    own_names = (model, gpu_models.without_brackets(model))
    designations = {name: _designation(name) for name in names if _matches_any(name, aliases)}
    # A name is less specific than another if its designation is a proper subset of the other's.
    most_specific = sorted(
        name for name in designations if not any(designations[name] < other for other in designations.values())
    )
    matching_own_name = [name for name in most_specific if _matches_any(name, own_names)]
    return max(matching_own_name or most_specific, key=lambda name: len(_WORD.findall(name)), default=None)


def is_same_product(model: str, other: str) -> bool:
    """Return whether two models are one. A new driver may change the brand in the name of a rare GPU."""
    if gpu_models.is_known(model) and gpu_models.is_known(other):
        return model == other
    return _designation(model) == _designation(other)


def _matches_any(name: str, model_names: Iterable[str]) -> bool:
    """Return whether all words of `name` occur in one of `model_names`."""
    return any(find_most_specific_name(model_name, [name]) for model_name in model_names)


def _designation(name: str) -> frozenset[str]:
    """Return the parts of a name that tell models apart: `3070` and `ti` of `GA104 [GeForce RTX 3070 Ti]`."""
    product = _REVISION.sub("", name.casefold().rpartition("[")[2])
    return frozenset(_LETTERS_OR_DIGITS.findall(product)) - _BRANDS


def find_most_specific_name(model: str, names: Iterable[str]) -> str | None:
    """Return the longest of `names` whose words all occur in `model`: `H100 PCIe` beats `H100`.

    Billing finds a GPU's price with this function, so a change here changes running bills.
    """
    spellings = _spellings(model)
    words = {name: _WORD.findall(name.casefold()) for name in names}
    fitting = [name for name, name_words in words.items() if name_words and spellings.issuperset(name_words)]
    return max(sorted(fitting), key=lambda name: len(words[name]), default=None)


def _spellings(model: str) -> set[str]:
    """Return the model's words, and each two neighbours as one, as in `RTX4090`."""
    words = _WORD.findall(model.casefold())
    return {*words, *(first + second for first, second in pairwise(words))}


def _listed(models: Collection[str]) -> str:
    more = f" and {len(models) - _MODELS_SHOWN_MAX} more" if len(models) > _MODELS_SHOWN_MAX else ""
    return ", ".join(list(models)[:_MODELS_SHOWN_MAX]) + more
