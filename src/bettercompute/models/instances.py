"""Instances, their backups and their usage. See docs/vms/instances.md.

An instance is a customer's VM, and the guest is the system inside it. Its owner is that customer, and the provider is
the company that runs the hosts. A plan is a product with a size, limits and a price. A shop is an external billing
system that orders instances through this API. A booking reserves GPUs for a period, but an instance can also have GPUs
permanently. A `...Request` is the body of a request, and a `...Shape` is a response or a part of one.
"""

from __future__ import annotations

import base64
import binascii
import unicodedata
from datetime import date
from typing import Annotated, Final, Literal

from pydantic import AfterValidator, Field

from bettercompute.models.address_blocks import BlockShape
from bettercompute.models.fields import Body, Id, LowerText, NodeId, Storable, Text
from bettercompute.models.firewalls import AttachedFirewallShape, FirewallNames, InboundShape
from bettercompute.models.labels import LabelledRequest
from bettercompute.models.model import Model, OneOf, Time
from bettercompute.models.nodes import Selector
from bettercompute.models.secret_fields import Secret
from bettercompute.protocol.limits import (
    MAX_BIGINT,
    MAX_CD_DRIVES,
    MAX_FLOATING_ADDRESSES,
    MAX_LICENCES,
    MAX_PRIVATE_CARDS,
    MAX_PUBLISHED_PORTS,
    MAX_SNAPSHOTS,
    MAX_SSH_KEYS,
    MAX_VOLUMES,
)
from bettercompute.vms.defaults import DEFAULT_MEMORY_BYTES, DEFAULT_NETWORK

__all__ = [
    "AddressChangeRequest",
    "BackupRequest",
    "FloatingAddressShape",
    "GuestRequest",
    "ImportShape",
    "InstanceRequest",
    "InstanceShape",
    "InstanceStateName",
    "LoginShape",
    "MediaRequest",
    "MetricsShape",
    "NewInstanceRequest",
    "OrderedVolumeRequest",
    "OverridesShape",
    "PasswordRequest",
    "PasswordShape",
    "PlacingRequest",
    "PrivateCardShape",
    "PublishedPortShape",
    "RebuildRequest",
    "RescueRequest",
    "ReservedShape",
    "RestartRequest",
    "RevertRequest",
    "RulesRequest",
    "SettingsRequest",
    "ShopTermsRequest",
    "SnapshotRequest",
    "SnapshotShape",
    "StartRequest",
    "StopRequest",
    "TransferRequest",
    "TransferShape",
    "UsageShape",
    "VolumeShape",
    "WorkflowShape",
]

# `OneOf` lists an enum's values in the OpenAPI document. `capacity.states` is the former name of `vms.states`.
InstanceStateName = Annotated[str, OneOf("capacity.states:State")]

_GPUS_MAX: Final = 16
_PASSWORD_CHARS_MIN: Final = 8
_PASSWORD_CHARS_MAX: Final = 128
_USER_CHARS_MAX: Final = 64
# This only bounds a number to PostgreSQL's bigint. `vms.entries` checks the real range, and its errors name the option
# and the fix.
Number = Annotated[int, Field(ge=-MAX_BIGINT, le=MAX_BIGINT, strict=True)]
Lines = Annotated[str, Storable]  # a text that PostgreSQL can store, without the length limit of `Text`
_Licences = Annotated[list[LowerText], Field(max_length=MAX_LICENCES)]
_PlanSetting = Literal[
    "bandwidth_bits_per_second",
    "connections",
    "disk_iops",
    "disk_bytes_per_second",
    "cpu_percent",
    "deny_out",
    "backup_plan",
]


def _check_base64(text: str) -> str:
    try:
        base64.b64decode("".join(text.split()), validate=True)
    except binascii.Error, ValueError:
        raise ValueError("is not base64: send what `base64 FILE` prints") from None
    return text


Base64 = Annotated[str, AfterValidator(_check_base64)]


def _check_password(text: str) -> str:
    if unprintable := next((character for character in text if not character.isprintable()), None):
        kind = "line break" if unprintable in "\r\n" else unicodedata.name(unprintable, "control character").lower()
        raise ValueError(
            f"has a character that cannot be typed at a console ({kind}, U+{ord(unprintable):04X}): remove it"
        )
    if not _PASSWORD_CHARS_MIN <= len(text) <= _PASSWORD_CHARS_MAX:
        fault = "short" if len(text) < _PASSWORD_CHARS_MIN else "long"
        raise ValueError(f"is too {fault}: use {_PASSWORD_CHARS_MIN} to {_PASSWORD_CHARS_MAX} characters")
    return text


def _check_user(text: str) -> str:
    # chpasswd would read a colon as the end of the name, and FreeBSD's pw would read a leading dash as an option.
    if not (0 < len(text) <= _USER_CHARS_MAX and text.isprintable()) or ":" in text or text.startswith("-"):
        raise ValueError(f"is no name of an account: use 1 to {_USER_CHARS_MAX} characters, no colon and no dash first")
    return text


_Password = Annotated[str, AfterValidator(_check_password)]


class GuestRequest(Body):
    """What the guest's operating system needs. Omitted fields get the defaults of a newly installed system."""

    isos: Annotated[list[Text], Field(max_length=MAX_CD_DRIVES)] | None = None
    """The ISO file for each of its two CD drives. An empty string or a shorter list leaves a drive empty. A new or
    rebuilt instance without `image` gets an empty root disk and DHCP. It boots the Windows ISO if there is one, and
    otherwise the first."""
    os: Literal["windows", "other", ""] | None = None
    """`windows` gives it Hyper-V features, ten minutes to shut down, DHCP, a TPM and, if it boots by UEFI, Secure Boot.
    An image or ISO file brings its own value. Empty means `other`, and is how an instance shows that. Not for
    customers."""
    timezone: Text | None = None
    """The time zone of its hardware clock, such as `Europe/Berlin`. Windows expects local time. The default is
    `UTC`."""
    secure_boot: bool | None = None
    """Let its firmware start only signed boot loaders. It needs UEFI."""
    tpm: bool | None = None
    """Give it a TPM 2.0. Taking it away erases its keys, as `new_tpm` does."""
    devices: Literal["virtio", "compatible"] | None = None
    """`compatible`: SATA disks and an e1000e NIC, which are slower, for a system without virtio drivers."""
    nested: bool | None = None
    """Let the guest run virtual machines of its own. By default Windows cannot, and for others the host decides."""


class PlacingRequest(Body):
    """The size of a new instance, and where it may go."""

    vcpus: Number = 1
    """Its virtual CPUs, from 1 to 255."""
    memory_bytes: Number = DEFAULT_MEMORY_BYTES
    """Its memory, which is rounded up to whole MiB."""
    disk_bytes: Number | None = None
    """The size of its root disk. Null: 10 GiB, or what the image needs if that is more."""
    volumes: list[Number] = Field(default_factory=list)
    """The sizes of further disks, in bytes."""
    network: Text = DEFAULT_NETWORK
    """The name of the network that gives it its addresses."""
    dedicated: bool = False
    """Give each vCPU a CPU that no other guest uses."""
    huge_pages: bool = False
    """Take its memory from the host's huge pages."""
    runtime: Text | None = None
    """What runs the guest, one of a host's `runtimes`. Null: the host's default."""
    node_id: NodeId | None = None
    """The host that it must go to. Null: the best one."""
    selector: Selector | None = None
    """The labels that its host must have, such as `site=fra,rack!=r7`. Null: any host."""
    gpus: Annotated[int, Field(ge=0, le=_GPUS_MAX, strict=True)] = 0
    """Whole GPUs, which are passed through. The instance then boots by UEFI."""
    gpu_model: Text | None = None
    """Words that the name of the GPU model must contain, such as `H100`. Null: any."""
    pool: LowerText | None = None
    """The storage pool of its disks. Null: its plan's, or else they are on its host."""


class NewInstanceRequest(LabelledRequest, PlacingRequest):
    """The settings of a new instance, whether it is created or imported."""

    name: LowerText
    """Its host name. No other instance of its owner may have it."""
    allow: list[Text] = Field(default_factory=list)
    """Inbound traffic to allow, such as `tcp/80` or `tcp/22@203.0.113.0/24`. Empty: everything, unless the network is
    NAT."""
    deny_out: list[Text] = Field(default_factory=list)
    """Outbound traffic to block, such as `tcp/25`."""
    ssh_host_only: bool = False
    """Let only its host reach port 22, so that SSH works only through a tunnel."""
    bandwidth_bits_per_second: Number | None = None
    """The limit of its network traffic in each direction. Null or 0: none."""
    disk_iops: Number | None = None
    """The limit of I/O operations per second, for each disk. Null or 0: none."""
    disk_bytes_per_second: Number | None = None
    """The limit of bytes read and written per second, for each disk. Null or 0: none."""
    owner: Text | None = None
    """The customer whose tokens see it and whose usage it is. Only a transfer changes it. Null: none."""
    protected: bool = False
    """Refuse to delete it, to rebuild it, and to remove its volumes."""
    cpu_percent: Number | None = None
    """The limit of all its vCPUs together, in percent of one CPU. Null or 0: none."""
    connections: Number | None = None
    """The limit of the connections that its host tracks for it. Null or 0: the host's default."""
    shutdown_timeout_ms: Number | None = None
    """How long the guest may take to shut down before its power is cut, up to 30 minutes. Null or 0: a minute."""
    backup_plan: Text | None = None
    """Its backup plan."""
    plan: Text | None = None
    """The plan that gives it its size, limits, network and price. A customer must name one."""
    reference: Text | None = None
    """The id of the order in your shop (billing system). Lists filter by it, and the ledger's lines have it."""
    over_quota: bool = False
    """Do it even if the owner has no quota left. Not for customers."""
    join: list[Text] = Field(default_factory=list, max_length=MAX_PRIVATE_CARDS)
    """The private networks of its owner to join, each as `NAME` or `NAME=ADDRESS`.

    Options may follow: `+filtered`, `+unfiltered`, or `+CIDR` for each further prefix that a filtered NIC may send
    from.
    """
    publish: list[Text] = Field(default_factory=list, max_length=MAX_PUBLISHED_PORTS)
    """Behind NAT: ports of the guest that get a public port, each as `tcp/22`, or as `tcp/22=20022` to choose it."""
    dhcp: bool | None = None
    """Let the host offer the instance's first IPv4 address by DHCP, for a guest without cloud-init. Null: only for
    Windows, and for a system from an ISO file."""
    freeze: bool | None = None
    """Let its guest agent, if it has one, freeze its file systems for backups and snapshots. Null: yes."""
    firewalls: FirewallNames = Field(default_factory=list)
    """Named firewalls of its owner, by name or id, in place of `allow`. Only what one of them allows may come in."""
    site: LowerText | None = None
    """Its location, as `GET /v1/locations` lists them. Migrations keep it there. Null: any that sells its plan."""
    delete_protection: bool = False
    """Refuse its customer's request to delete it. Unlike `protected`, this can be switched off by the customer."""
    backups: bool = False
    """Switch on the backups that its plan offers, at the plan's `backups_monthly`."""
    spread_group: Text | None = None
    """The name or id of a spread group of its owner. It gets a host that has no other member."""
    licences: _Licences | None = None
    """Licences that it pays for, in addition to those of its image. Not for customers."""


class ShopTermsRequest(Body):
    """What a shop has sold with an instance, besides its plan."""

    shop_billed: bool | None = None
    """Only the shop and the provider may change what it costs, or delete it. True by default for a shop's orders."""
    included_snapshots: Annotated[int, Field(ge=0, le=MAX_SNAPSHOTS)] | None = None
    """How many of its snapshots are included in its order, and do not count against a quota."""
    included_backups: Annotated[int, Field(ge=0, le=1000)] | None = None
    """How many of its manual backups are included in its order, and do not count against a quota."""
    traffic_reset_day: Annotated[int, Field(ge=0, le=31)] | None = None
    """The day of the month on which its own traffic allowance resets. 0: it shares its customer's traffic pool."""
    extra_traffic_bytes: Annotated[int, Field(ge=0, le=10**18)] | None = None
    """The monthly traffic allowance that it has in addition to its plan's."""


class OrderedVolumeRequest(Body):
    """A volume of `/v1/volumes` that a new instance has from its first boot. Give `volume` or `size_bytes`."""

    volume: Text = ""
    """A detached volume of the instance's owner and storage pool, by name or id."""
    size_bytes: Number = 0
    """The size of a new volume. It is empty, or with `boot` made from the order's `image`."""
    boot: bool = False
    """Use it as the root disk. An existing volume keeps its data. The order then needs `image` only if the system on
    the volume is unknown."""
    delete_with_instance: bool = False
    """Deleting the instance deletes the volume too, unless it was detached before."""


class InstanceRequest(ShopTermsRequest, GuestRequest, NewInstanceRequest):
    """A new instance."""

    private_only: bool = False
    """With `join`: it gets no public IP address, and reaches the internet only by a router or a floating IP."""
    name: LowerText = ""
    """Its host name. No other instance of its owner may have it. Empty: it is derived from `title`."""
    image: Text = ""
    """The name of the image or backup that its root disk is made from. Give this, `isos`, or both."""
    boot_disk_bytes: Number | None = None
    """The size of its root disk, in place of its plan's. The part beyond the plan's size is billed as a volume."""
    attach: list[OrderedVolumeRequest] = Field(default_factory=list, max_length=MAX_VOLUMES + 1)
    """Standalone volumes to attach, in the order of the guest's devices. The instance must be in a storage pool."""
    new_tpm: bool = False
    """If `image` is a backup: give the instance an empty TPM instead of the backup's."""
    root_only: bool = False
    """If `image` is a backup: copy only its root disk, and not its volumes."""
    booking_id: Id | None = None
    """A GPU booking, by its id or a prefix of the id. The instance gets the booking's owner, one of its nodes, and its
    GPUs on that node. It runs from the start of the booking, and is stopped at its end."""
    ssh_keys: Secret[list[Lines]] = Field(default_factory=list)
    """Public keys. Each text may have several, as `authorized_keys` does."""
    ssh_key_names: list[Text] = Field(default_factory=list, max_length=MAX_SSH_KEYS)
    """The names of its owner's saved SSH keys, in addition to `ssh_keys`."""
    user_data: Secret[Base64 | None] = None
    """For cloud-init, in base64."""
    password: Secret[_Password | None] = None
    """For root, of 8 to 128 characters. Only its hash is stored."""
    ssh_password: bool = False
    """Let the guest's SSH server take that password. Otherwise it works only at the console."""
    hostname: LowerText | None = None
    """The guest's full host name, such as `server.example.com`. Null: `name`."""
    addresses: list[Text] = Field(default_factory=list, max_length=2)
    """Its IPv4 address, an address in its IPv6 prefix, or both. They decide its network. Not for customers."""
    for_addresses: list[Text] = Field(default_factory=list, max_length=MAX_FLOATING_ADDRESSES)
    """Choose a host that can use these floating IPs of its owner, by name or IP address. This does not assign them."""
    extra_addresses: Annotated[int, Field(ge=0, le=MAX_FLOATING_ADDRESSES)] = 0
    """The number of additional IPv4 addresses, which its guest has from the first boot. Not for customers."""
    extra_disk_bytes: Annotated[int, Field(ge=0, le=1 << 50)] = 0
    """The disk space that a shop has sold on top of the plan's root disk. Not for customers."""


class SettingsRequest(ShopTermsRequest, GuestRequest):
    """What to change. Omitted fields keep their values, and a limit of 0 means no limit.

    A running guest's disks grow at once. Other sizes need a stopped instance, `restart` or `restart_if_needed`.
    """

    vcpus: Number | None = None
    """Its virtual CPUs, from 1 to 255."""
    memory_bytes: Number | None = None
    """Its memory, which is rounded up to whole MiB."""
    disk_bytes: Number | None = None
    """The size of its root disk, which can only grow."""
    add_volumes: list[Number] = Field(default_factory=list)
    """The sizes of new volumes, in bytes. Send an `Idempotency-Key`, or a repeated request adds them again."""
    grow_volumes: dict[Id, Number] = Field(default_factory=dict)
    """The new size in bytes, by the volume's id."""
    remove_volumes: list[Id] = Field(default_factory=list)
    """The ids of volumes to delete with their data."""
    allow: list[Text] | None = None
    """It replaces all rules for what comes in, such as `tcp/80`. Refused while the instance keeps its `firewalls`."""
    firewalls: FirewallNames | None = None
    """Named firewalls of its owner, by name or id, or as the objects in an instance's `firewalls`. They replace its
    current firewalls, or its own rules. An empty list detaches all firewalls, and the instance keeps their rules as its
    own unless you give `allow`."""
    add_firewalls: FirewallNames | None = None
    """Further firewalls, by name or id. Refused while it has rules of its own, which they would erase."""
    remove_firewalls: FirewallNames | None = None
    """Firewalls to detach, together with their rules. If you detach the last one, nothing comes in but ICMP."""
    deny_out: list[Text] | None = None
    """It replaces all rules for outbound traffic to block, such as `tcp/25`."""
    ssh_host_only: bool | None = None
    """Let only its host reach port 22, so that SSH works only through a tunnel."""
    bandwidth_bits_per_second: Number | None = None
    """The limit of its network traffic in each direction."""
    disk_iops: Number | None = None
    """The limit of I/O operations per second, for each disk."""
    disk_bytes_per_second: Number | None = None
    """The limit of bytes read and written per second, for each disk."""
    protected: bool | None = None
    """Refuse to delete it, to rebuild it, and to remove its volumes."""
    suspended: bool | None = None
    """Stop it, and give its owner read-only access. It stays stopped when this is lifted, unless you add `start`."""
    cpu_percent: Number | None = None
    """The limit of all its vCPUs together, in percent of one CPU."""
    connections: Number | None = None
    """The limit of the connections that its host tracks for it. 0: the host's default."""
    shutdown_timeout_ms: Number | None = None
    """How long the guest may take to shut down before its power is cut, up to 30 minutes. 0: a minute."""
    backup_plan: Text | None = None
    """Its backup plan. Empty: none, and its existing backups are kept."""
    plan: Text | None = None
    """Another plan, whose settings it gets except for its `overrides`. Empty: none, and it keeps its settings."""
    join: list[Text] = Field(default_factory=list, max_length=MAX_PRIVATE_CARDS)
    """The private networks of its owner to join, written as for a new instance. A running guest needs `restart`, unless
    only the options of a network that it is already in change."""
    leave: list[Text] = Field(default_factory=list, max_length=MAX_PRIVATE_CARDS)
    """The names of the private networks to leave. A running guest needs `restart`."""
    publish: list[Text] = Field(default_factory=list, max_length=MAX_PUBLISHED_PORTS)
    """Behind NAT: ports of the guest that get a public port, each as `tcp/22`, or as `tcp/22=20022` to choose it."""
    unpublish: list[Text] = Field(default_factory=list, max_length=MAX_PUBLISHED_PORTS)
    """Guest ports to stop publishing, such as `tcp/22`. Their connections are closed."""
    dhcp: bool | None = None
    """Let the host offer the instance's first IPv4 address by DHCP, for a guest without cloud-init."""
    freeze: bool | None = None
    """Let its guest agent freeze its file systems for backups and snapshots. Either value clears `freeze_failed`."""
    restart: bool = False
    """If the guest runs and its size or devices change, restart it. If its host is full, it keeps running unchanged."""
    restart_if_needed: bool = False
    """Like `restart`, but if only disks grow and its host can do that while the guest runs, it is not restarted."""
    start: bool = False
    """Start it afterwards, unless it runs."""
    over_quota: bool = False
    """Do it even if the owner has no quota left. Not for customers."""
    from_plan: list[_PlanSetting] = Field(default_factory=list)
    """Settings to remove from its `overrides`, so that they follow its plan again."""
    new_tpm: bool = False
    """Replace its TPM with an empty one. Keys in the old one, such as BitLocker's, are lost. It needs a boot."""
    new_variables: bool = False
    """Reset its UEFI variables, such as boot entries and enrolled keys. It needs a boot."""
    ordered_image: Text | None = None
    """The image whose licences its shop bills from now on. Nothing is reinstalled."""
    delete_protection: bool | None = None
    """Refuse its customer's request to delete it. Unlike `protected`, this can be switched off by the customer."""
    backups: bool | None = None
    """Switch the backups that its plan offers on or off. See `delete_backups`."""
    delete_backups: bool = False
    """Delete its scheduled backups if `backups` or `plan` ends its backup plan. A customer must set this to confirm
    such a change."""
    keep_disk: bool = False
    """The root disk keeps its size with `plan`, so that a downgrade stays possible."""
    ordered_site: LowerText | None = None
    """The site in which later migrations keep it. Empty: any. Setting this does not migrate it. Not for customers."""
    spread_group: Text | None = None
    """The name or id of the spread group that it joins. Empty: none. This does not migrate it."""
    licences: _Licences | None = None
    """They replace the licences that it pays for. Those of its image and its ISO files stay. Not for customers."""


class RulesRequest(Body):
    """An instance's own inbound rules."""

    allow: list[Text]
    """They replace all that it has. With none, all ports of a public IP address are open."""


class MediaRequest(Body):
    """What is in an instance's CD drives."""

    isos: list[Text] = Field(max_length=MAX_CD_DRIVES)
    """The ISO file for each drive. An empty string or a shorter list ejects. An ISO that is already inserted stays
    in."""
    restart: bool = False
    """If the guest runs and has no drives yet, restart it."""


class PasswordRequest(Body):
    """A new password in a guest."""

    password: Secret[_Password | None] = None
    """8 to 128 characters. Null: a random one."""
    user: Annotated[str, AfterValidator(_check_user)] | None = None
    """An account that exists in the guest. Null: `Administrator` in Windows, and otherwise `root`."""


class StopRequest(Body):
    """How the guest is turned off."""

    force: bool = False
    """Cut its power at once, also if it is shutting down already. It loses what it has not written to its disks."""


class StartRequest(Body):
    """What the guest boots."""

    boot_iso: Text | None = None
    """An ISO file for its first CD drive, which boots before the disk until the next stop or restart."""
    over_quota: bool = False
    """Start a `left_over` instance even if it then exceeds the owner's quota. Not for customers."""


class RestartRequest(StartRequest, StopRequest):
    """How the guest is turned off, and what it boots."""


class RebuildRequest(GuestRequest):
    """What the new root disk is made from. Omitted fields keep the instance's values."""

    image: Text | None = None
    """The name of an image or a backup."""
    ssh_keys: Secret[list[Lines] | None] = None
    """Public keys that replace all that it has. An empty list removes them, as for a login by password alone."""
    ssh_key_names: Annotated[list[Text], Field(max_length=MAX_SSH_KEYS)] | None = None
    """The names of its owner's saved SSH keys. Alone or together with `ssh_keys`, they replace all its keys."""
    user_data: Secret[Base64 | None] = None
    """For cloud-init, in base64. An empty text removes it."""
    volumes: bool = False
    """If `image` is a backup, restore its volumes too. Volumes that are not in the backup stay as they are."""
    erase_first: bool = False
    """If the host has no space for the backup beside the old disks, it first reads the whole backup, and then erases
    the old disks to make space."""
    password: Secret[_Password | None] = None
    """Root's password in the new system, which otherwise has none. Not for Windows, an ISO or a backup."""
    ssh_password: bool = False
    """Let the guest's SSH server accept `password`. Otherwise that works only at the console. If you send false or new
    SSH keys, a freshly installed system also refuses SSH logins with a password that is set later."""
    hostname: LowerText | None = None
    """The new system's full host name, such as `server.example.com`. An empty text returns to the instance's name."""


class RescueRequest(Body):
    """The image to boot, or `off` to return to the instance's own system."""

    image: Text | None = None
    """The name of an image. It must not be a backup, or the same file that the instance was made from."""
    off: bool = False
    """End the rescue. Give this or `image`."""
    ssh_keys: Secret[list[Lines]] = Field(default_factory=list)
    """Public keys for the rescue system alone, in place of the instance's."""
    ssh_key_names: list[Text] = Field(default_factory=list, max_length=MAX_SSH_KEYS)
    """The names of its owner's saved SSH keys, in addition to `ssh_keys`."""


class LoginShape(Model):
    """How to log in to the system that an instance boots. Changes inside the guest are not known."""

    protocol: Annotated[str, OneOf(("ssh", "rdp"))]
    """`rdp` is Remote Desktop."""
    user: str
    """The account to name in an e-mail: `password_user` for a login by password, or else the image's default user.
    Empty: it is not known."""
    key_user: str
    """The account that has the SSH keys. Empty: there are none, or it is not known."""
    password_user: str
    """The account whose password is set by an order or a password reset."""
    address: str
    """Where clients connect. Empty: it has neither a public IP address nor a published port for this."""
    port: int
    """The port at that address. `inbound` says whether it is open."""
    command: str
    """The line for `ssh`, or what to enter in Remote Desktop. Empty without an `address`."""
    text: str
    """Login instructions for the customer, which say which credentials work where."""
    console_only: bool = False
    """The instance has no key or password that SSH would accept, so `command` does not log in yet."""


class VolumeShape(Model):
    """A further disk of an instance."""

    volume_id: str
    """Such as `vol-1a2b3c4d`. The guest sees it as the disk's serial."""
    size_bytes: int
    """The size that the guest sees."""
    delete_with_instance: bool = True
    """Deleting the instance deletes the volume."""
    standalone: bool = False
    """It outlives the instance, and is changed and billed as one of `/v1/volumes`."""


class FloatingAddressShape(Model):
    """A floating address that an instance has."""

    name: str
    """For `GET /v1/addresses/NAME`."""
    address: str
    """The address itself."""
    nat: bool = False
    """The host translates it to the guest's own address."""
    ordered: bool = False
    """It was ordered with an instance, as an extra IP address. It stays with that instance, and needs no quota."""


class PublishedPortShape(Model):
    """A port of a host that leads to a guest behind NAT."""

    protocol: str
    """`tcp` or `udp`."""
    guest_port: int
    """Where the guest listens."""
    address: str
    """Where clients connect."""
    port: int
    """The port at that address."""


class PrivateCardShape(Model):
    """A NIC of an instance in a private network."""

    name: str
    """The name of the private network."""
    address: str
    """The instance's IP address with the subnet's prefix length, such as `10.0.0.5/24`."""
    mac_address: str
    """The MAC address, by which the guest identifies the NIC."""
    network_id: str = ""
    """The network's id."""
    reservation_id: str = ""
    """The id of the reservation of its IP address. Empty: the address is not reserved."""
    filtered: bool = False
    """The instance's rules apply to it, and it sends only from its own IP addresses. False: everything passes."""
    allowed_addresses: list[str] = Field(default_factory=list)
    """Further prefixes from which a filtered NIC may send."""
    gateway: str = ""
    """The guest's default gateway. Floating addresses then arrive on this NIC. Empty: the default route uses another
    NIC."""


class SnapshotShape(Model):
    """The disks of an instance at one moment, on its host."""

    name: str
    """Its name, which a revert takes as `snapshot`."""
    state: Annotated[str, OneOf(("taking", "taken", "reverting", "removing"))]
    """Every state except `taken` lasts until the host has confirmed the result."""
    taken_at: Time
    """When it was asked for."""
    size_bytes: int
    """The capacity that it reserves on the host."""


class WorkflowShape(Model):
    """A backup or a migration."""

    workflow_id: str
    """A UUID. A later workflow's id sorts after an earlier one's."""
    instance_id: str
    """The instance that is backed up or moved."""
    type: str
    """`backup` or `move`."""
    state: Annotated[str, OneOf("rollouts.workflows:WorkflowState")]
    """It has ended unless this is `waiting` or `running`."""
    step: str
    """Its latest step. A backup is `copying`. A migration is `stopping`, `copying`, `arriving`, `starting` and then
    `cleaning`, or `returning` when it is rolled back. A migration to a storage pool begins with `preparing`."""
    reason: str
    """A code for programs that says why it has failed or waits. Empty: nothing is wrong."""
    message: str
    """A sentence about `reason`. It may name backup storage and the host's files, so it is empty for a customer."""
    image: str | None
    """The name of a backup's image. Null: it is a migration."""
    disks: int
    """How many disks it copies. 0: copying has not begun."""
    disks_copied: int
    """How many of `disks` are whole in the backup storage."""
    live: bool = False
    """It moves a running guest. Its steps are `copying`, `starting` and `cleaning`, or `returning`."""
    percent: int | None = None
    """How much a live migration has copied."""
    pause_ms: int | None = None
    """For how long a live migration has paused the guest. Null: that is not known, or not yet."""
    why_not_live: str = ""
    """Why a migration is not live, unless a cold migration was requested. Empty for a customer's token."""
    started_at: Time | None
    """When it was asked for."""
    ended_at: Time | None
    """Null: it has not ended."""
    operation_id: str | None = None
    """For `GET /v1/operations/{operation_id}`."""
    image_title: str = ""
    """The title that a backup's image gets."""
    by_customer: bool = False
    """A customer's token has requested this backup."""
    leaves_running: bool = False
    """The VM will be running after this migration, even if the migration stops it for a while."""


class OverridesShape(Model):
    """The settings in which the provider has overridden an instance's plan.

    They survive a change of plan. A field that is null follows the plan.
    """

    bandwidth_bits_per_second: int | None = None
    """The limit of its network traffic in each direction."""
    connections: int | None = None
    """The limit of the connections that its host tracks for it."""
    disk_iops: int | None = None
    """The limit of I/O operations per second, for each disk."""
    disk_bytes_per_second: int | None = None
    """The limit of bytes read and written per second, for each disk."""
    cpu_percent: int | None = None
    """The limit of all its vCPUs together, in percent of one CPU."""
    deny_out: list[str] = Field(default_factory=list)
    """Outbound traffic that is blocked, whatever the plan says."""
    lifted: list[str] = Field(default_factory=list)
    """Rules of the plan's `deny_out` that do not apply."""
    backup_plan: str | None = None
    """Its backup plan. Empty: none."""


class ImportShape(Model):
    """The import that an instance has come from."""

    source_uuid: str
    """The UUID of the virtual machine that it is copied from. The guest keeps it."""
    ready: bool
    """The host has created the disks and the import is not finished, so the tunnel `disk` can write to them."""
    finished: bool
    """The disks are complete, and are never written through the tunnel again."""


class PendingChangeShape(Model):
    """A change that a shop has sold, and that its instance does not have yet."""

    state: Annotated[str, OneOf(("waiting", "blocked"))]
    """`waiting`: it will be applied automatically. `blocked`: the provider must act, and is alerted."""
    since: Time | None
    """The time of the last request."""
    may_restart: bool
    """The instance is running, and the change has a new plan or a larger disk, which can need one restart."""


class InstanceShape(Model):
    """An instance. A limit of 0 means no limit."""

    instance_id: str
    """A UUID that stays the same through rebuilds, moves and repairs, and is never used again."""
    name: str
    """Its host name, which is unique for its owner. It is free again as soon as the instance is `deleting`."""
    owner: str
    """The customer whose tokens see it. Empty: none."""
    state: InstanceStateName
    """`off`: the guest has turned itself off. `lost`: its host no longer has its disk. `starting`, `stopping` and
    `deleting` last until the host has confirmed the result. `importing`: until its import is finished, the only
    possible action is to delete it."""
    reason: str
    """A code for programs that says why it has failed or waits. Empty: nothing is wrong. `power-cut`: the last stop or
    restart was carried out, but the guest did not shut down in time. `disk-full`: the guest is only paused."""
    message: str
    """The host's sentence about `reason`. It may name the host's files, so a customer's token gets a generic sentence
    or none."""
    state_since: Time
    """When `state` last changed."""
    node_id: str
    """The host that it is on. Empty for a self-service token."""
    allocation_id: str
    """The id of its capacity on that host. A migration or a recovery gives it another."""
    addresses: list[str]
    """The IPv4 and IPv6 addresses of its NIC with the default route, without the length of their prefixes."""
    network: str
    """The name of the network that its addresses are from."""
    host_away_since: Time | None
    """When its host went offline. Null: the host is connected. While this is set, `state` is only the last known one,
    and changes wait."""
    image: str
    """The name of the image that its root disk was made from. That image may have been removed or replaced since.
    Empty: the disk was imported."""
    licences: list[str] = Field(default_factory=list)
    """The licences that it pays for until a rebuild, because it has used an image or an ISO file that has them."""
    rescue_image: str | None
    """The image that it boots for a rescue. Null: it boots its own disk."""
    runtime: str
    """What runs the guest on its host."""
    vcpus: int
    """Its virtual CPUs."""
    memory_bytes: int
    """Its memory, in whole MiB."""
    disk_bytes: int
    """The size of its root disk, without its volumes."""
    volumes: list[VolumeShape]
    """Its further disks, in the order in which the guest finds them."""
    takes_volumes: bool = False
    """Its disks are in a storage pool, so volumes that outlive it can be attached."""
    allow: list[str]
    """The allowed inbound traffic, such as `tcp/80`, including the rules of its `firewalls`. Empty: everything, unless
    the network is NAT."""
    deny_out: list[str]
    """The outbound traffic that is blocked, such as `tcp/25`."""
    ssh_host_only: bool
    """Only its host reaches port 22, so SSH works only through a tunnel."""
    bandwidth_bits_per_second: int
    """The limit of its network traffic in each direction."""
    disk_iops: int
    """The limit of I/O operations per second, for each disk."""
    disk_bytes_per_second: int
    """The limit of bytes read and written per second, for each disk."""
    dedicated: bool
    """Its vCPUs have CPUs that no other guest uses."""
    huge_pages: bool
    """Its memory is taken from the host's huge pages."""
    protected: bool
    """Deleting it, rebuilding it and removing its volumes are refused."""
    suspended: bool
    """The provider has stopped it, and its owner has read-only access."""
    rebuilds: int
    """A number that rises with each rebuild, not necessarily by 1. It returns to its old value if the rebuild is
    cancelled."""
    rebuilding: bool = False
    """Its host has not confirmed the new disk, so the rebuild may still be cancelled."""
    starting_after_rebuild: bool = False
    """It is `starting` because of a rebuild. This outlasts `rebuilding`, which ends when the disk is ready."""
    provisioning: bool = False
    """Its first start has not completed: so far, it has only been `starting` or `failed`."""
    changed_at: Time
    """When a request last changed it."""
    created_at: Time
    """When it was asked for."""
    created_by: str | None
    """The name of the token or user that asked for it. A customer's token gets null."""
    device_ids: list[str] = Field(default_factory=list)
    """The PCI addresses of its GPUs on its host."""
    workflow: WorkflowShape | None = None
    """The backup or migration that is running, or else the last one. Null: it has had none lately."""
    cpu_percent: int = 0
    """The limit of all its vCPUs together, in percent of one CPU."""
    connections: int = 0
    """The limit of the connections that its host tracks for it. 0: the host's default."""
    shutdown_timeout_ms: int = 0
    """How long the guest may take to shut down before its power is cut. 0: a minute."""
    booking_id: str | None = None
    """The GPU booking that it was created in. It has `device_ids` only while that booking is active. Null: none."""
    backup_plan: str | None = None
    """Its backup plan."""
    backup_due_at: Time | None = None
    """When its next scheduled backup is due. This stays in the past until that backup has succeeded."""
    backup_overdue: bool = False
    """`backup_due_at` was more than six hours ago."""
    backup_problem: str = ""
    """Why the last attempt at a scheduled backup has failed. Empty for a customer's token."""
    snapshots: list[SnapshotShape] = Field(default_factory=list)
    """The oldest first."""
    plan: str | None = None
    """The plan that it is billed by."""
    plan_version: int | None = None
    """The version of that plan, which stays until its plan is set again."""
    hostname: str = ""
    """The guest's full host name. Empty: `name`."""
    reference: str = ""
    """The id of its order in the shop (the billing system)."""
    gpu_model: str = ""
    """The model of the GPUs that it has permanently, rather than through a booking."""
    left_over: bool = False
    """It is an old copy that a migration or a recovery has left behind. It costs nothing and needs no quota until it is
    started."""
    private_networks: list[PrivateCardShape] = Field(default_factory=list)
    """Its further NICs."""
    floating_addresses: list[FloatingAddressShape] = Field(default_factory=list)
    """Its further public addresses."""
    blocks: list[BlockShape] = Field(default_factory=list)
    """Those of its addresses that the provider has null-routed."""
    ports: list[PublishedPortShape] = Field(default_factory=list)
    """Its public ports."""
    dhcp: bool = False
    """The host offers the instance's first IPv4 address by DHCP."""
    overrides: OverridesShape | None = None
    """The settings that are not its plan's. Null: it has no plan, or the token is a customer's."""
    throttle_bits_per_second: int = 0
    """The bandwidth to which it is throttled because its traffic allowance is used up. 0: it is not throttled."""
    operation_id: str | None = None
    """For `GET /v1/operations/{operation_id}`: its last change, or in the answer to a migration, that migration."""
    system_image: str = ""
    """The image that its system was installed from. It differs from `image` if that is a backup.
    Empty: it is not known, as after an import."""
    confirmed: bool = True
    """False: its host has not carried out the last change yet. A change without a restart does not show in `state`."""
    mac_address: str = ""
    """The MAC address of its first NIC."""
    title: str = ""
    """Its display name. Empty: it has none."""
    labels: dict[str, str] = Field(default_factory=dict)
    """Its customer's labels. They have no effect on selectors or on the scope of tokens."""
    ssh_key_names: list[str] = Field(default_factory=list)
    """The saved keys that it was created or last rebuilt with. They may have been removed since."""
    imported: ImportShape | None = None
    """Null: it was created here."""
    kept_devices: str | None = None
    """The devices that its guest has kept from another platform, as one line for people. Null: the usual ones."""
    isos: list[str] = Field(default_factory=list)
    """The ISO file in each of its CD drives, or an empty text. It has two drives, or none."""
    boots_iso: bool = False
    """Its first CD drive boots before its disk, until the next stop or restart."""
    from_iso: bool = False
    """Its system is installed from an ISO file, and gets no SSH keys or user data."""
    os: str = ""
    """`windows`, or empty for any other system."""
    timezone: str = ""
    """The time zone of its hardware clock. Empty: UTC."""
    secure_boot: bool = False
    """Its firmware starts only signed boot loaders."""
    tpm: bool = False
    """It has a TPM 2.0."""
    nested: bool | None = None
    """Its guest can run virtual machines of its own. Null: its host decides."""
    freeze: bool = True
    """Its guest agent, if it has one, freezes its file systems for backups and snapshots."""
    freeze_failed: bool = False
    """`freeze` is off because a freeze or a thaw has failed."""
    generation_id: str = ""
    """Its VM generation ID, which changes at a revert or a restore. Empty: it has none."""
    devices: Annotated[str, OneOf(("virtio", "compatible", "imported"))] = "virtio"
    """The kind of its disks and its NIC. For `compatible` and `imported`, `kept_devices` has the details."""
    password_by_agent: bool = False
    """A new password is set by its guest agent, without a restart. The password works once the request's operation has
    succeeded."""
    firewalls: list[AttachedFirewallShape] = Field(default_factory=list)
    """The named firewalls that its `allow` comes from. Empty: those rules are its own."""
    private_only: bool = False
    """It was ordered without a public IP address."""
    isolated: bool = False
    """It is private-only, and cannot reach the internet, because it has neither a router nor a floating IP."""
    inbound: InboundShape | None = None
    """The ports that are open. Null: the server is older than this field."""
    site: str = ""
    """The site that it is in."""
    location: str = ""
    """The title of that site, or else its name."""
    ordered_site: str | None = None
    """The site in which migrations keep it. Null: its order named none."""
    delete_protection: bool = False
    """Its customer cannot delete it without first switching this off."""
    shop_billed: bool = False
    """A shop bills it, so its customer cannot change what it costs, or delete it."""
    sold_licences: list[str] = Field(default_factory=list)
    """If a shop bills it: the licences that its order includes. Its customer may install systems that need these
    licences, or those that it has now."""
    included_snapshots: int = 0
    """How many of its snapshots are included in its order, and do not count against a quota."""
    included_backups: int = 0
    """How many of its manual backups are included in its order, and do not count against a quota."""
    traffic_reset_day: int = 0
    """The day of the month on which its own traffic allowance resets. 0: it shares its customer's traffic pool."""
    extra_traffic_bytes: int = 0
    """The monthly traffic allowance that it has in addition to its plan's."""
    backups: bool = False
    """It has the optional backups of its plan, and pays for them."""
    ordered_backups: bool = False
    """Its optional backups were switched on by a shop, rather than by the provider."""
    sold_image: str | None = None
    """The image that a shop has sold with it, whatever is installed. Null: that is not known."""
    has_ssh_keys: bool | None = None
    """It was given SSH keys, saved or not. Null: the server is older than this field."""
    ssh_password: bool = False
    """Its SSH server was set up to take root's password."""
    has_password: bool = False
    """cloud-init is given a password for root. A rebuild erases that. After a rescue or a restore, the system on the
    disk may have a password even if this is false."""
    pool: str | None = None
    """The storage pool of its disks. Null: they are on its host, or the token is a customer's."""
    boot_volume: VolumeShape | None = None
    """The volume of `/v1/volumes` that is its root disk. Null: that disk is a part of the instance."""
    disk_beyond_plan_bytes: int = 0
    """The part of its root disk that is billed as a volume."""
    outdated: bool = False
    """The database was restored from a backup, and the instance's host has not reported since. The instance may have
    changed after that backup was made."""
    spread_group: str | None = None
    """The name of its spread group. Null: it is in none."""
    selector: str | None = None
    """The host selector that it was ordered with. Migrations and failovers prefer hosts that match it. Null: it had
    none, or the token is a customer's."""
    login: LoginShape | None = None
    """How to log in. Null: the server is older than this field."""
    pending_change: PendingChangeShape | None = None
    """The paid change that it waits for. Null: none. The provider reads more at `/v1/instances/{instance_id}/order`."""


class PasswordShape(InstanceShape):
    """An instance and its new password."""

    password: Secret[str | None] = None
    """The new password. It is not stored, so the response to a repeated request has null."""
    user: str = "root"
    """The account that gets it."""


class AddressChangeRequest(Body):
    """New IP addresses for an instance. Within the same network, an IP version that you omit keeps its address."""

    addresses: list[Text] = Field(default_factory=list, max_length=2)
    """Its new IPv4 address, an address in its new IPv6 prefix, or both."""
    next_versions: list[Literal[4, 6]] = Field(default_factory=list, max_length=2)
    """The IP versions for which it gets the next free address. Send an `Idempotency-Key`, or a repeated request changes
    the address again."""
    network: Text | None = None
    """The network to take all its addresses from. Null: the network of `addresses`, or else its current one."""
    restart: bool = False
    """If the guest runs, restart it. Without this, the instance must be stopped."""
    retire: bool = False
    """Take its former IPv4 address out of its network, so that nobody gets it again. Only for admins."""
    over_quota: bool = False
    """Do it even if the owner has no quota left."""


class TransferRequest(Body):
    """Who gets an instance, and what goes with it."""

    owner: Text
    """The new owner, who must have an account or already own something. Empty: none."""
    with_backups: bool = False
    """Its backups too. Otherwise the former owner keeps them, and pays for them."""
    keep_keys: bool = False
    """Keep its SSH keys, user data, password, host name, titles and labels. Use it to correct a mistyped owner."""
    reference: Text | None = None
    """The id of the new owner's order in your shop. Null: the instance has no reference from now on."""
    over_quota: bool = False
    """Do it even if the new owner has no quota left."""
    dry_run: bool = False
    """Only say what would be done."""


class TransferShape(Model):
    """An instance that has another owner."""

    instance: InstanceShape
    """As it is now."""
    former_owner: str
    """Empty: none."""
    backups_given: list[str]
    """The names of the backups that have passed to the new owner."""
    backups_left: list[str]
    """The names of those that the former owner keeps."""
    warning: str
    """A sentence to pass on to the new owner."""
    dry_run: bool = False
    """Nothing was changed."""
    loses: list[str] = Field(default_factory=list)
    """What the instance had, and the new owner does not get."""


class ReservedShape(Model):
    """How long an instance had one size on one day, whether it ran or not."""

    reserved_ms: int
    """How long it had this size."""
    plan: str | None
    """Its plan."""
    vcpus: int
    """Its virtual CPUs."""
    memory_bytes: int
    """Its memory."""
    disk_bytes: int
    """Its root disk. The ledger has its volumes."""


class UsageShape(Model):
    """What an instance has used on one day (UTC)."""

    instance_id: str
    """Add rows up by this, because several instances may have had one name."""
    name: str
    """The instance's host name."""
    owner: str
    """The customer to bill. Empty: none."""
    day: date
    """The day on which its host reported it. A day without a report has no row."""
    running_ms: int
    """How long the guest ran. After its host was offline, this may be more than a day."""
    cpu_ms: int
    """The CPU time of all its vCPUs together."""
    received_bytes: int
    """The network traffic to the guest."""
    sent_bytes: int
    """The network traffic from the guest."""
    gpus: int = 0
    """The GPUs that it has permanently. GPUs of a booking are counted in `/v1/booking-usage`."""
    gpu_model: str = ""
    """The model of those GPUs."""
    reserved: list[ReservedShape] = Field(default_factory=list)
    """The sizes that it had, in their order."""


class MetricsShape(Model):
    """What an instance has used between two reports of its host."""

    since: Time
    """The earlier report."""
    until: Time
    """The later report."""
    running_ms: int
    """How long the guest ran. Divide the other fields by it for their rates."""
    cpu_ms: int
    """CPU time, of all vCPUs together."""
    received_bytes: int
    """From the network."""
    sent_bytes: int
    """To the network."""
    read_bytes: int
    """Read from its disks. This is also 0 if its runtime does not report it."""
    written_bytes: int
    """To its disks."""


class BackupRequest(LabelledRequest):
    """A new backup."""

    name: Text | None = None
    """The name of its image. Null: the instance's name with the time."""
    keep: Annotated[int, Field(ge=-MAX_BIGINT, le=MAX_BIGINT, strict=True)] | None = None
    """When it has succeeded, remove all but this many of the instance's backups, the oldest first."""
    store: Text | None = None
    """Where it goes. The default is the backup storage of the instance's plan, or else the default one."""
    whole: bool = False
    """Make a full backup, which begins a new chain."""
    over_quota: bool = False
    """Do it even if the owner has no quota left, and do not count this backup against it. Not for customers."""
    root_only: bool = False
    """Leave the volumes out. They are copied anyway if the host lacks the capability `instance.root-backups`, or does
    not make streamed backups."""


class SnapshotRequest(Body):
    """A new snapshot."""

    name: Text | None = None
    """Up to 63 lower-case letters, digits, dots, hyphens and underscores. The default is its time in UTC."""
    over_quota: bool = False
    """Do it even if the owner has no quota left. Not for customers."""


class RevertRequest(Body):
    """A return to a snapshot."""

    snapshot: Text
    """Its name."""
