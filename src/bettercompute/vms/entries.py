"""What an instance's spec may contain. The same rules apply to a request and to a spec that a host reports.

The parameter `entry` is always an `InstanceSpec`. "No request could have made" a value if the API would have refused
it; such checks guard against specs that a host has altered.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable
from typing import Final

from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.protocol.limits import (
    KIB,
    MAX_SSH_KEYS,
    MAX_VOLUMES,
    MIB,
    SHA256_BYTES,
)
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.text.quantities import format_size
from bettercompute.text.quoting import printable, shown
from bettercompute.text.uuids import is_uuid
from bettercompute.vms import imports, labels, settings
from bettercompute.vms.backups import backup_chains, backup_store
from bettercompute.vms.defaults import DEFAULT_MEMORY_BYTES
from bettercompute.vms.guest import hardware, ssh_keys
from bettercompute.vms.images import cd_drives, image_copies, images
from bettercompute.vms.network import private_cards, rules
from bettercompute.vms.network.addresses import gateway_text, parse_gateways

__all__ = [
    "DEFAULT_DISK_BYTES",
    "DEFAULT_MEMORY_BYTES",
    "check_fits_image",
    "check_name",
    "check_order",
    "check_owner",
    "check_user_data",
    "checked_disk",
    "checked_limits",
    "checked_memory",
    "checked_vcpus",
    "checked_volumes",
    "parse_ssh_keys",
    "plain_addresses",
]

DEFAULT_DISK_BYTES: Final = 10 << 30

# More vCPUs would need an emulated IOMMU.
_VCPUS_MAX: Final = 255
_MEMORY_BYTES_MIN_MAX: Final = (16 * MIB, 64 << 40)
_DISK_BYTES_MIN_MAX: Final = (MIB, 1 << 50)
_USER_DATA_BYTES_MAX: Final = 64 * KIB
# Linux's limit for a host name. Some distributions set the fully qualified name as the host name.
_HOSTNAME_CHARS_MAX: Final = 64
_REFERENCE_CHARS_MAX: Final = 128
# Keys are the largest part of a spec, and all specs of a host share one size limit (see `sections`).
_SSH_KEYS_CHARS_MAX: Final = 16 * KIB
_KEY_NAME_CHARS_MAX: Final = 64

_NAME: Final = re.compile(r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?")
TEST_OWNER: Final = "(check)"
"""The owner of the test VMs of `capacity check --full`. No customer can have this name."""
# A customer's token is scoped by a label whose value is the owner, so an owner must be a valid label value.
_OWNER: Final = re.compile(r"[A-Za-z0-9._:/@+~-]{0,256}")
_IDENTIFIER: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
_PCI_ADDRESS: Final = re.compile(r"[0-9a-f]{4,8}:[0-9a-f]{2}:[0-9a-f]{2}\.[0-7]")
_MAC: Final = re.compile(r"[0-9a-f]{2}(?::[0-9a-f]{2}){5}")
_DESIRED_STATES: Final = (
    messages.INSTANCE_STATE_RUNNING,
    messages.INSTANCE_STATE_STOPPED,
    messages.INSTANCE_STATE_DELETED,
)


def check_name(name: str) -> None:
    """Refuse what cannot be a guest's host name."""
    if not _NAME.fullmatch(name):
        problem = f"{shown(name)} cannot name an instance, because it becomes the guest's host name"
        fix = "use up to 63 lower-case letters, digits and inner hyphens, such as web-1"
        hostname_hint = ", and give a full host name with --hostname" if "." in name else ""
        raise refuse(Reason.BAD_REQUEST, problem, fix=fix + hostname_hint, customer_fix=fix)


def is_hostname(text: str) -> bool:
    """Return whether a guest can have this full host name."""
    return len(text) <= _HOSTNAME_CHARS_MAX and all(map(_NAME.fullmatch, text.split(".")))


def check_order(entry: messages.InstanceSpec) -> None:
    """Refuse an invalid host name, reference or plan from a shop's order."""
    if entry.hostname and not is_hostname(entry.hostname):
        raise _refuse(
            f"{shown(entry.hostname)} is no host name: use up to {_HOSTNAME_CHARS_MAX} letters, digits, dots and inner "
            "hyphens, such as server.example.com, and write other letters as Punycode"
        )
    if len(entry.reference) > _REFERENCE_CHARS_MAX or not entry.reference.isprintable():
        raise _refuse(f"a reference is one line of up to {_REFERENCE_CHARS_MAX} characters: shorten it")
    if (entry.plan or entry.plan_version) and not (
        _IDENTIFIER.fullmatch(entry.plan) and 0 < entry.plan_version < 1 << 31
    ):
        raise _refuse("its plan lacks a valid name or version")


def check_owner(owner: str) -> None:
    """Refuse an owner for which no token can be made. Empty means none."""
    if not _OWNER.fullmatch(owner):
        raise _refuse(f"{shown(owner)} cannot name an owner: use up to 256 letters, digits and any of . _ : / @ + ~ -")


def check_stored_owner(owner: str) -> None:
    """Refuse an owner that no instance or backup can have."""
    if owner != TEST_OWNER:
        check_owner(owner)


def checked_vcpus(vcpus: int) -> int:
    """Return a number of vCPUs, or refuse it."""
    if not 1 <= vcpus <= _VCPUS_MAX:
        raise _refuse(f"an instance cannot have {vcpus} vCPUs: give --vcpus a number from 1 to {_VCPUS_MAX}")
    return vcpus


def checked_memory(size_bytes: int) -> int:
    """Return a size of memory, rounded up to whole MiB, or refuse it."""
    return _checked_size(size_bytes, _MEMORY_BYTES_MIN_MAX, option="--memory", example="2GiB")


def checked_disk(size_bytes: int, *, option: str = "--disk") -> int:
    """Return the size of a disk, rounded up to whole MiB, or refuse it."""
    return _checked_size(size_bytes, _DISK_BYTES_MIN_MAX, option=option, example="20GiB")


def checked_volumes(sizes_bytes: Iterable[int]) -> list[int]:
    """Return the sizes of an instance's volumes, rounded up to whole MiB, or refuse them."""
    sizes = [checked_disk(size_bytes, option="--volume") for size_bytes in sizes_bytes]
    if len(sizes) > MAX_VOLUMES:
        raise _refuse(f"an instance cannot have {len(sizes)} volumes: use at most {MAX_VOLUMES} larger ones")
    return sizes


def check_unprotected(entry: messages.InstanceSpec) -> None:
    """Refuse a change that the provider's protection of an instance forbids."""
    if entry.protected:
        problem = f"instance {entry.name} is protected"
        fix = f"first run `better-compute instances set {entry.name} --no-protected`"
        raise conflict(Code.INSTANCE_PROTECTED, problem, fix, customer_fix="contact support to lift that")


def _checked_size(size_bytes: int, bounds: tuple[int, int], *, option: str, example: str) -> int:
    minimum, maximum = bounds
    if not minimum <= size_bytes <= maximum:
        problem = (
            f"cannot be {format_size(size_bytes)}: give a size from {format_size(minimum)} to {format_size(maximum)}"
        )
        text = f"{option} {problem} with its unit, such as {example}"
        raise refuse(Reason.BAD_REQUEST, text, for_customer=f"the size {problem}")
    return -(-size_bytes // MIB) * MIB


def check_fits_image(*, disk_bytes: int, image: str, image_bytes: int | None, cure: str = "give") -> None:
    """Refuse a root disk that is smaller than the disk in its image. If that is not known, the host checks it.

    `cure` is the text of the fix that precedes `--disk SIZE`.
    """
    if image_bytes is not None and disk_bytes < image_bytes:
        raise refuse(
            Reason.BAD_REQUEST,
            f"a disk of {format_size(disk_bytes)} is smaller than image {image}, which has {format_size(image_bytes)}",
            fix=f"{cure} --disk {-(-image_bytes // MIB)}MiB or more",
            customer_fix="choose another image or a plan with a larger disk, or contact support",
        )


def checked_limits(*, disk_iops: int, disk_bytes_per_second: int, bits_per_second: int) -> messages.InstanceLimits:
    """Return limits, or refuse them. 0 means none."""
    spec = messages.InstanceSpec()
    disk_limits = {"disk_iops": disk_iops, "disk_bytes_per_second": disk_bytes_per_second}
    settings.put(spec, disk_limits | {"bandwidth_bits_per_second": bits_per_second})
    return spec.limits


def secret_refs(entry: messages.InstanceSpec) -> list[str]:
    """Return the references of the secrets that belong to an instance."""
    user_data_refs = (entry.user_data_ref, entry.withheld_user_data_ref)
    return [ref for ref in (*user_data_refs, entry.password_ref, entry.vendor_data_ref, entry.kept_seed_ref) if ref]


def check_user_data(user_data: bytes) -> None:
    """Refuse user data that are too large. What they mean is cloud-init's business."""
    if len(user_data) > _USER_DATA_BYTES_MAX:
        raise _refuse(
            f"the user data have {len(user_data):,} bytes, and the limit is {_USER_DATA_BYTES_MAX:,}: compress them "
            "with gzip, which cloud-init reads, or `#include` a URL"
        )


def parse_ssh_keys(texts: Iterable[str]) -> list[str]:
    """Return the public keys in texts as lines of `authorized_keys`.

    No refusal quotes a text, because it may be a secret.
    """
    keys: list[str] = []
    for text in texts:
        try:
            keys += ssh_keys.parse(text, never="stored")  # its error says that a private key is never "stored"
        except ValueError as error:
            problem, _, fix = str(error).partition(": ")
            raise refuse(
                Reason.BAD_REQUEST, f"an SSH key cannot be used, because {problem}", fix=fix, customer_fix=fix
            ) from None
    return _checked_key_limits(list(dict.fromkeys(keys)))


def _are_stored_keys(lines: Iterable[str]) -> bool:
    """Return whether these lines are valid SSH keys in a stored spec.

    This is more lenient than `parse_ssh_keys`, because earlier releases accepted more, and their specs stay valid.
    """
    return all(line == printable(line) and ssh_keys.parse_key_line(line) for line in _checked_key_limits(list(lines)))


def _checked_key_limits(keys: list[str]) -> list[str]:
    if len(keys) > MAX_SSH_KEYS or sum(map(len, keys)) > _SSH_KEYS_CHARS_MAX:
        raise _refuse(
            f"there are {len(keys)} SSH keys with {sum(map(len, keys)):,} characters, and the limit is {MAX_SSH_KEYS} "
            f"with {_SSH_KEYS_CHARS_MAX:,}: add the others by user data"
        )
    return keys


def is_key_name(name: str) -> bool:
    """Return whether a text can name a saved SSH key. It becomes a segment of a URL's path."""
    is_segment = bool(name.strip(".")) and "/" not in name
    return is_segment and len(name) <= _KEY_NAME_CHARS_MAX and labels.is_safe_single_line(name)


def check_key_name(name: str) -> None:
    """Refuse what cannot name a saved SSH key. It is not quoted, because it may be a key in the wrong field."""
    if not is_key_name(name):
        fix = f"use one line of up to {_KEY_NAME_CHARS_MAX} characters without a slash, such as laptop"
        raise refuse(Reason.BAD_REQUEST, "this cannot be the name of an SSH key", fix=fix)


def check_key_names(entry: messages.InstanceSpec) -> None:
    """Refuse names of saved keys that no request could have given."""
    for name in entry.ssh_key_names:
        check_key_name(name)


def plain_addresses(entry: messages.InstanceSpec) -> list[str]:
    """Return the guest's own addresses, without their prefix lengths."""
    return [address.partition("/")[0] for network in entry.networks for address in network.addresses]


def default_route_nic(entry: messages.InstanceSpec) -> messages.InstanceNetwork:
    """Return the NIC with the guest's default route.

    For a guest with only private NICs, that is never the NIC behind NAT. With `single_nic`, the guest has no NIC for
    `entry.networks`. If no NIC has the route, the result is an empty message.
    """
    if (nic := private_cards.find_primary_nic(entry)) is None:
        return entry.networks[0] if entry.networks and not entry.single_nic else messages.InstanceNetwork()
    mac_address = private_cards.mac_address(nic)
    return messages.InstanceNetwork(name=nic.name, addresses=[nic.address], mac_address=mac_address)


def default_route_nic_addresses(entry: messages.InstanceSpec) -> list[str]:
    """Return the IP addresses of the NIC with the default route, without their prefix lengths."""
    return [address.partition("/")[0] for address in default_route_nic(entry).addresses]


def check_own_fields(entry: messages.InstanceSpec) -> None:
    """Refuse a spec whose fields no request could have made. `attachments.check_entry` checks its attachments too."""
    if not (is_uuid(entry.instance_id) and is_uuid(entry.allocation_id)):
        raise _refuse("its ids are not UUIDs")
    if entry.state not in _DESIRED_STATES or entry.changed_at_ms <= 0:
        raise _refuse("it lacks a wanted state or a time")
    if entry.machine_uuid and not is_uuid(entry.machine_uuid):
        raise _refuse("its machine's UUID is not a UUID")
    if entry.generation_id and not is_uuid(entry.generation_id):
        raise refuse(Reason.BAD_REQUEST, "its VM generation ID is no UUID")
    if entry.machine_type and not hardware.is_machine_type(entry.machine_type):
        raise _refuse("its machine type is not a version of q35 or pc")
    # `forced_at_ms` is the time of the last forced stop. A time in the future would force later stops too.
    if entry.forced_at_ms > entry.changed_at_ms:
        raise _refuse("it would cut the power at later stops")
    check_name(entry.name)
    check_stored_owner(entry.owner)
    check_order(entry)
    checked_vcpus(entry.vcpus)
    checked_memory(entry.memory_bytes)
    settings.check(settings.values_of(entry))
    settings.check({name: getattr(entry.overrides, name) for name in settings.LIMITS})
    settings.check({"bandwidth_bits_per_second": entry.throttle_bits_per_second})
    rules.egress(entry.overrides.deny_out)  # raises if a rule is invalid
    has_valid_keys = _are_stored_keys(entry.ssh_authorized_keys) and _are_stored_keys(entry.rescue_ssh_keys)
    if not (has_valid_keys and _is_valid_policy(entry.network_policy)):
        raise _refuse("its SSH keys or rules are not in the form that the control plane writes")
    if not _IDENTIFIER.fullmatch(entry.runtime):
        raise _refuse("its runtime has no valid name")


def _is_valid_policy(policy: messages.NetworkPolicy) -> bool:
    """Return whether firewall rules stay the same when they are written as texts and parsed again."""
    if rules.ingress(rules.allow_texts(policy)) != list(policy.ingress):
        return False
    return rules.egress(rules.deny_out_texts(policy), rules.allow_out_texts(policy)) == list(policy.egress)


def check_disks(entry: messages.InstanceSpec) -> None:
    """Refuse disks that no request could have made."""
    checked_disk(entry.root_disk_bytes)
    if entry.disk_beyond_plan_bytes > entry.root_disk_bytes:
        raise _refuse("it is billed for more than its root disk")
    checked_volumes(volume.size_bytes for volume in entry.volumes)
    if not all(_IDENTIFIER.fullmatch(volume.volume_id) for volume in entry.volumes):
        raise _refuse("a volume has no valid name")


def check_images(entry: messages.InstanceSpec) -> None:
    """Refuse images and backups that no request could have named."""
    for image in backup_store.images_of(entry):
        if image == entry.image and imports.has_imported_root_disk(entry):
            continue  # the disk came from the import's source, not from an image
        images.check_name(image.name)
        if image == entry.image and cd_drives.root_disk_starts_empty(entry) and not image.authorization_ref:
            continue  # the system is installed from an ISO file, so the root disk's image has only a name
        # An image with `authorization_ref` is a backup or a template. A streamed backup has a `backup:` URL.
        is_streamed = bool(image.authorization_ref and backup_chains.id_in(image.url))
        if not is_streamed and image.url != image_copies.url_of(image.sha256):
            images.check_url(image.url)
        if len(image.sha256) != SHA256_BYTES or len(image.origin_sha256) not in {0, SHA256_BYTES}:
            raise _refuse("an image lacks its hash")
        if not image.authorization_ref:
            continue
        # This spec gets signed, so it may refer only to the backup storage's secret. The secret broker checks that
        # the file is in that storage.
        has_storage_secret = image.authorization_ref == backup_store.AUTHORIZATION_REF
        if not (has_storage_secret and (is_streamed or backup_store.file_of(image.url))):
            raise _refuse("an image refers to a secret, and is no backup")


def check_gpus(entry: messages.InstanceSpec) -> None:
    """Refuse GPUs or a booking that no request could have given."""
    distinct_addresses = set(filter(_PCI_ADDRESS.fullmatch, entry.device_ids))
    if len(distinct_addresses) != len(entry.device_ids):
        raise _refuse("its devices are not the PCI addresses of different GPUs")
    if entry.booking_id and not is_uuid(entry.booking_id):
        raise _refuse("its booking's id is not a UUID")


def check_network(entry: messages.InstanceSpec) -> None:
    """Refuse a network or IP addresses that no request could have given."""
    if not 0 <= entry.addresses_changed_at_ms <= entry.changed_at_ms:
        raise _refuse("its addresses were changed later than the spec")
    if len(entry.networks) != 1 or not _MAC.fullmatch(entry.networks[0].mac_address):
        raise _refuse("it does not have one network with a MAC address")
    network = entry.networks[0]
    if not _IDENTIFIER.fullmatch(network.name):
        raise _refuse("its network has no valid name")
    try:
        addresses = [ipaddress.ip_interface(address) for address in network.addresses]
        for server in network.nameservers:
            ipaddress.ip_address(server)
    except ValueError:
        raise _refuse("an address or a name server is not an IP address") from None
    # A % begins an IPv6 zone, which `ipaddress` accepts.
    has_zone = any("%" in text for text in (*network.addresses, *network.nameservers))
    if has_zone or not _are_addresses_of_one_guest(addresses):
        raise _refuse("its addresses are not those of one guest")
    if list(map(gateway_text, parse_gateways(network.old_gateways))) != list(network.old_gateways):
        raise _refuse("its old gateways are not in the form that the control plane writes")


def _are_addresses_of_one_guest(addresses: list[ipaddress.IPv4Interface | ipaddress.IPv6Interface]) -> bool:
    """Return whether these are an IPv4 address in a /31, an IPv6 address in a /64, /112 or /128, or one of each."""
    ipv4_lengths = [address.network.prefixlen for address in addresses if address.version == 4]
    ipv6_lengths = [address.network.prefixlen for address in addresses if address.version == 6]
    return bool(addresses) and ipv4_lengths in ([], [31]) and ipv6_lengths in ([], [64], [112], [128])


def parse_mac_address(text: str) -> str:
    """Return a NIC's MAC address in lower case. Refuses one that no NIC can have."""
    mac = text.strip().lower().replace("-", ":")
    # The lowest bit of the first byte marks a multicast address.
    if not _MAC.fullmatch(mac) or int(mac[:2], 16) & 1 or mac == "00:00:00:00:00:00":
        raise _refuse(f"{shown(text)} is not the MAC address of a NIC: write a unicast one, like 52:54:00:12:34:56")
    return mac


def _refuse(message: str) -> Refused:
    return refuse(Reason.BAD_REQUEST, message)
