"""Validate an instance's spec before any of its values becomes a path, a program's argument or a firewall rule.

The control plane signs each spec, but a signed spec can still have unsafe values.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Callable, Collection, Iterator

from bettercompute.daemon.instance_settings import LIBVIRT_KVM, parse_endpoint
from bettercompute.daemon.instances.runtime import is_obeyed
from bettercompute.protocol import limits, messages
from bettercompute.text.uuids import is_uuid
from bettercompute.vms import imports
from bettercompute.vms.backups import snapshots
from bettercompute.vms.guest import kept_devices
from bettercompute.vms.guest.hardware import is_machine_type
from bettercompute.vms.images import cd_drives
from bettercompute.vms.network import blocks, floating, private_cards, published_ports
from bettercompute.vms.network.rules import has_valid_protocol

__all__ = ["is_backup", "is_id", "is_obeyed", "is_usable_pool", "problem_of"]

_NAME = re.compile(r"[A-Za-z0-9]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?")
_VOLUME_ID = re.compile(r"[a-z0-9][a-z0-9-]{0,63}")
_UNICAST_MAC = re.compile(r"[0-9a-f][02468ace](:[0-9a-f]{2}){5}")
# A CPU list such as "0-3,8", or nothing.
_CPUS = re.compile(r"([0-9]{1,5}(-[0-9]{1,5})?(,[0-9]{1,5}(-[0-9]{1,5})?)*)?")
_PCI_ADDRESS = re.compile(r"[0-9a-f]{4,8}:[0-9a-f]{2}:[01][0-9a-f]\.[0-7]")
_URL = re.compile(r"[a-z][a-z0-9+.-]*:[^\s]+")
_IMAGE_ID = re.compile(r"([0-9a-f]{1,32})?")
_CEPH_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,127}")
# A Ceph monitor: HOST:PORT or [IPV6]:PORT.
_MONITOR = re.compile(r"([A-Za-z0-9][A-Za-z0-9.-]{0,252}|\[[0-9A-Fa-f:.]{2,45}\]):[0-9]{1,5}")
_STATES = (messages.INSTANCE_STATE_RUNNING, messages.INSTANCE_STATE_STOPPED, messages.INSTANCE_STATE_DELETED)
_VCPUS_MAX = 4_096
_BYTES_MAX = 1 << 60
_PORT_MAX = 65_535
_SHA256_BYTES = 32
# An imported disk was made from no image.
_IMPORTED_IMAGES = tuple(messages.InstanceImage(firmware=firmware) for firmware in ("bios", "uefi"))


def is_id(text: str) -> bool:
    """Return whether a text is a UUID in lower case, and so a safe name for a file, a domain or a rule."""
    return is_uuid(text)


def is_backup(image: messages.InstanceImage) -> bool:
    """Return whether an image is a backup or a template, the only images that need an authorization to download.

    Such an image holds a customer's data, and may be gone from the backup storage once a disk was made from it.
    """
    return bool(image.authorization_ref)


def starts_with_empty_disk(spec: messages.InstanceSpec) -> bool:
    """Return whether the root disk starts empty, for an ISO installer. A restored VM has an image instead."""
    return spec.from_iso and not spec.image.url


def is_usable_pool(pool: messages.HostPool) -> bool:
    """Return whether a pool's names are safe in the options of QEMU and of Ceph's programs."""
    return bool(pool.monitors and _CEPH_NAME.fullmatch(pool.ceph_pool)) and all(map(_MONITOR.fullmatch, pool.monitors))


def problem_of(entry: messages.InstanceSpec) -> str:
    """Return a sentence about the first value that this host cannot use, or an empty text."""
    field = next((field for field, valid in _checks(entry) if not valid), None)
    if field is None:
        return ""
    return f"the host cannot use `{field}` of this instance: change it, or upgrade bcd to the control plane's version"


def _checks(spec: messages.InstanceSpec) -> Iterator[tuple[str, bool]]:
    """Yield the name of each field, and whether its value is valid."""
    yield "instance_id", is_id(spec.instance_id)
    yield "allocation_id", is_id(spec.allocation_id)
    yield "state", spec.state in _STATES
    yield "machine_uuid", not spec.machine_uuid or is_id(spec.machine_uuid)
    yield "generation_id", not spec.generation_id or is_id(spec.generation_id)
    yield "machine_type", not spec.machine_type or is_machine_type(spec.machine_type)
    yield "name", _NAME.fullmatch(spec.name) is not None
    yield "owner", _is_line(spec.owner, limits.MAX_NAME_CHARS)
    yield "vcpus", 0 < spec.vcpus <= _VCPUS_MAX
    yield "memory_bytes", 0 < spec.memory_bytes <= _BYTES_MAX
    yield "root_disk_bytes", 0 < spec.root_disk_bytes <= _BYTES_MAX
    # An imported VM and one that is installed from an ISO have no image, so their `image` only names the firmware.
    yield "image", _is_image(spec.image) or spec.image in _IMPORTED_IMAGES or _is_only_firmware(spec)
    yield "cd_drives", not spec.cd_drives or _are_cd_drives(spec)
    yield "imported", imports.is_valid(spec)
    yield "rescue_image", not spec.HasField("rescue_image") or _is_image(spec.rescue_image)
    yield "user_data_ref", _is_line(spec.user_data_ref, limits.MAX_NAME_CHARS)
    yield "password_ref", _is_line(spec.password_ref, limits.MAX_NAME_CHARS)
    yield "vendor_data_ref", _is_line(spec.vendor_data_ref, limits.MAX_NAME_CHARS)
    # The `kept_` fields are the cloud-init drive and the devices that an imported guest keeps.
    yield "kept_seed_ref", _is_line(spec.kept_seed_ref, limits.MAX_NAME_CHARS)
    yield "kept_devices", kept_devices.are_valid(spec)
    for field, keys in (("ssh_authorized_keys", spec.ssh_authorized_keys), ("rescue_ssh_keys", spec.rescue_ssh_keys)):
        yield field, len(keys) <= limits.MAX_SSH_KEYS and all(_is_line(key, limits.MAX_SENTENCE_CHARS) for key in keys)
    ids = spec.device_ids
    yield "device_ids", _are_unique(ids) and len(ids) <= limits.MAX_DEVICES and all(map(_PCI_ADDRESS.fullmatch, ids))
    yield "placement", _CPUS.fullmatch(spec.placement.cpus) is not None
    ids_are_unique = _are_unique([volume.volume_id for volume in spec.volumes])
    yield "volumes", ids_are_unique and len(spec.volumes) <= limits.MAX_VOLUMES and all(map(_is_volume, spec.volumes))
    yield "pool", not spec.HasField("pool") or _is_pooled(spec)
    yield "move", not spec.HasField("move") or _is_move(spec.move)
    yield "snapshots", snapshots.are_valid(spec)
    yield "private_cards", private_cards.are_valid(spec)
    yield "networks", len(spec.networks) <= 1 and all(map(_is_network, spec.networks))
    yield "floating_addresses", floating.are_valid(spec)
    yield "blocks", blocks.are_valid(spec)
    yield "ports", published_ports.are_valid(spec)
    for rules in (spec.network_policy.ingress, spec.network_policy.egress):
        yield "network_policy", len(rules) <= limits.MAX_NETWORK_RULES and all(map(_is_rule, rules))


def _are_unique(values: Collection[object]) -> bool:
    return len(set(values)) == len(values)


def _is_line(text: str, chars_max: int) -> bool:
    return len(text) <= chars_max and text.isprintable()


def _is_only_firmware(spec: messages.InstanceSpec) -> bool:
    """Return whether `image` only chooses the firmware, as for a VM that is installed from an ISO."""
    return starts_with_empty_disk(spec) and not is_backup(spec.image) and spec.image.firmware in {"", "bios", "uefi"}


def _are_cd_drives(spec: messages.InstanceSpec) -> bool:
    """Return whether all drives are listed, even empty ones, and each that is not empty holds a valid ISO."""
    are_isos = all(_is_image(iso, formats=("iso",)) and not is_backup(iso) for iso in cd_drives.media(spec))
    return are_isos and len(spec.cd_drives) == limits.MAX_CD_DRIVES and spec.runtime == LIBVIRT_KVM


def _is_image(image: messages.InstanceImage, *, formats: tuple[str, ...] = ("qcow2", "raw")) -> bool:
    return (
        _URL.fullmatch(image.url) is not None
        and _is_line(image.url, limits.MAX_REFERENCE_CHARS)
        and _is_line(image.name, limits.MAX_NAME_CHARS)
        and _is_line(image.authorization_ref, limits.MAX_NAME_CHARS)
        and len(image.sha256) == _SHA256_BYTES
        and image.format in formats
        and image.firmware in {"", "bios", "uefi"}
    )


def _is_move(move: messages.LiveMove) -> bool:
    return (
        is_id(move.move_id)
        and len(move.peer.public_key) == limits.LINK_KEY_BYTES
        and _parses(parse_endpoint, move.peer.endpoint)
    )


def _is_pooled(spec: messages.InstanceSpec) -> bool:
    """Return whether the Ceph pool and its disks are valid for this instance."""
    disks = spec.pool.disks
    volume_ids = {volume.volume_id for volume in spec.volumes if not volume.deleted}
    # `port` is the PCIe port at which a volume is attached. No two volumes may share one.
    volume_ports = {(disk.port, disk.volume_id) for disk in disks if disk.volume_id in volume_ids}
    return (
        spec.runtime == LIBVIRT_KVM
        and spec.pool.name != ""
        and _are_unique([disk.disk_id for disk in disks])
        and _are_unique([port for port, _ in volume_ports])
        and all(0 < port <= limits.MAX_VOLUMES for port, _ in volume_ports)
        and all(map(_is_pool_disk, disks))
    )


def _is_pool_disk(disk: messages.PoolDisk) -> bool:
    return (
        is_id(disk.disk_id)
        and _IMAGE_ID.fullmatch(disk.image_id) is not None
        and (not disk.user or _CEPH_NAME.fullmatch(disk.user) is not None)
        and _is_line(disk.key_ref, limits.MAX_NAME_CHARS)
        and disk.size_bytes <= _BYTES_MAX
    )


def _is_volume(volume: messages.InstanceVolume) -> bool:
    has_size = volume.deleted or 0 < volume.size_bytes <= _BYTES_MAX
    has_source = volume.deleted or not volume.HasField("image") or _is_image(volume.image)
    return has_size and has_source and _VOLUME_ID.fullmatch(volume.volume_id) is not None


def _is_network(network: messages.InstanceNetwork) -> bool:
    return (
        _is_line(network.name, limits.MAX_NAME_CHARS)
        and (not network.mac_address or _UNICAST_MAC.fullmatch(network.mac_address) is not None)
        and len(network.addresses) <= limits.MAX_ADDRESSES
        and len(network.nameservers) <= limits.MAX_NAMESERVERS
        and all(_parses(ipaddress.ip_interface, text) for text in network.addresses)
        and all(_parses(ipaddress.ip_address, text) for text in network.nameservers)
    )


def _is_rule(rule: messages.NetworkRule) -> bool:
    return (
        has_valid_protocol(rule)
        and rule.port_min <= (rule.port_max or rule.port_min) <= _PORT_MAX  # a single port has no `port_max`
        and len(rule.cidrs) <= limits.MAX_ADDRESSES
        and all(_parses(ipaddress.ip_interface, text) for text in rule.cidrs)
    )


def _parses(parse: Callable[[str], object], text: str) -> bool:
    try:
        parse(text)
    except ValueError:
        return False
    return "%" not in text  # Python takes any text as the zone of an IPv6 address
