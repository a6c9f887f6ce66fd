"""The kinds of things that an instance holds, and what each means for placement, quotas, bills and requests.

No field has a default, so a kind cannot omit one. None means that the kind has no such rule. What a kind keeps in the
database is in `services.instances.attachment_records`. See docs/internals/extending.md.

An attachment is a group of spec fields, such as the disks, the GPUs or the floating IP addresses. `KINDS` has one
`Attachment` for each, and other code loops over that table instead of listing the fields.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from enum import IntEnum
from typing import Final, Literal, NamedTuple

from bettercompute.delivery import selectors
from bettercompute.pki.identity import is_name
from bettercompute.protocol import capabilities
from bettercompute.protocol.messages import InstanceSpec
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.text.quantities import format_size
from bettercompute.vms import entries, imports, labels, lacks, spread
from bettercompute.vms.backups import backup_chains, snapshots
from bettercompute.vms.guest import agent_use, emulators, guest_options, kept_devices
from bettercompute.vms.images import cd_drives, image_copies, licences
from bettercompute.vms.network import blocks, firewalls, floating, mac_addresses, private_cards, published_ports
from bettercompute.vms.states import own_volumes
from bettercompute.vms.storage import pool_disks

__all__: list[str] = []


class HostRequirements(NamedTuple):
    """What an attachment needs of its host."""

    capabilities: Mapping[str, object] = {}
    """By capability name. The host needs each capability whose value is truthy."""
    disk_bytes: int = 0
    gpus: int = 0
    uefi: bool = False
    x86_level: int = 0
    """The lowest x86-64 microarchitecture level of its CPU, such as 2 for x86-64-v2. 0: any."""
    parts: Mapping[str, object] = {}
    """Devices and features by name, such as `lacks.TPM`. The host must not lack one whose value is truthy."""


class FieldCopyScope(IntEnum):
    """Which copies of a spec keep a field when a migration or a recovery makes a second spec.

    Levels up to `LEFTOVER` include the lower ones: a `MIGRATION` field is also kept by `LIVE_TARGET` and `INSTANCE`.
    """

    INSTANCE = 1
    """Only the instance itself, and none of the copies."""
    LIVE_TARGET = 2
    """The guest that waits on the new host of a live migration."""
    MIGRATION = 3
    """The stopped copy that any migration has on its other host."""
    LEFTOVER = 4
    """The stopped instance that stays after a recovery or a failed migration, such as `NAME-old`."""
    EACH_HOST = 5
    """The value belongs to the host, so the instance gets a new value on its new host."""


class RequestBlockers(NamedTuple):
    """How an attachment prevents requests. All functions but `live` raise the refusal."""

    migration: Callable[[InstanceSpec], None] | None
    live: Callable[[InstanceSpec], str] | None
    """Returns why only a cold migration is possible, as a clause, or else an empty text."""
    delete: Callable[[InstanceSpec], None] | None
    """Applies only to a customer's request."""


class Attachment(NamedTuple):
    """The rules for the spec's fields that belong to one kind of attachment."""

    fields: Mapping[str, FieldCopyScope]
    """The names of its fields in `InstanceSpec`, and which copies of the spec keep each."""
    check: Callable[[InstanceSpec], None] | None
    """Refuses invalid values. After a database restore, specs are adopted from hosts, which may have altered them."""
    needs: Callable[[InstanceSpec], HostRequirements] | None
    """What a host must offer before the instance can be placed on it."""
    counts: Callable[[InstanceSpec], Mapping[str, int]] | None
    """What counts against quotas: bytes or numbers, by the fields of `billing.quotas.Holding`."""
    costs: Callable[[InstanceSpec], Mapping[str, int]] | None
    """What is billed: bytes or numbers, by `billing.meters.Kind`."""
    terms: Callable[[InstanceSpec], Mapping[str, object]] | None
    """The values whose changes the event `instance.settings-changed` reports."""
    obstacles: RequestBlockers
    loses: Callable[[InstanceSpec], list[str]] | None
    """What a recovery cannot bring back, given the recovered spec."""


def check_entry(entry: InstanceSpec) -> None:
    """Refuse a spec that no request could have made. Its texts and lists must be within the protocol's limits."""
    entries.check_own_fields(entry)
    for kind in KINDS.values():
        if kind.check:
            kind.check(entry)


def check_request(entry: InstanceSpec, request: Literal["migration", "delete"]) -> None:
    """Refuse a request that an attachment prevents."""
    for kind in KINDS.values():
        if check := getattr(kind.obstacles, request):
            check(entry)


def why_no_live_migration(entry: InstanceSpec) -> str:
    """Return why an attachment prevents a live migration, as a clause, or else an empty text."""
    for kind in KINDS.values():
        if kind.obstacles.live and (why := kind.obstacles.live(entry)):
            return why
    return ""


def _checked_by(are_valid: Callable[[InstanceSpec], bool], noun: str) -> Callable[[InstanceSpec], None]:
    """Make an `Attachment.check` from a predicate. `noun` names the fields in its refusal."""

    def check(spec: InstanceSpec) -> None:
        if not are_valid(spec):
            raise refuse(Reason.BAD_REQUEST, f"its {noun} are not in the form that the control plane writes")

    return check


def _own_volume_sizes(spec: InstanceSpec) -> list[int]:
    """Return the sizes of the volumes, except standalone ones, which are themselves counted and billed."""
    return [volume.size_bytes for volume in own_volumes(spec) if not volume.deleted]


def _volume_sizes(spec: InstanceSpec) -> list[int]:
    return [volume.size_bytes for volume in spec.volumes if not volume.deleted]


def _count_own_gpus(spec: InstanceSpec) -> int:
    """Return the number of GPUs, except those of a booking, which is itself counted and billed."""
    return 0 if spec.booking_id else len(spec.device_ids)


def _refuse_booked_gpus(spec: InstanceSpec) -> None:
    if spec.booking_id and spec.device_ids:
        problem = f"{spec.name} has the GPUs of booking {spec.booking_id}, which would stay behind"
        raise conflict(Code.CANNOT_MIGRATE, problem, "first end or repair that booking")


def _gpus_need_restart(spec: InstanceSpec) -> str:
    return "it has GPUs" if spec.device_ids else ""


def _count_public_ipv4s(spec: InstanceSpec) -> int:
    public_addresses = [address for network in spec.networks if not network.nat for address in network.addresses]
    return sum(":" not in address for address in public_addresses)


def _refuse_null_routed(spec: InstanceSpec) -> None:
    if blocked := blocks.blocks_of_own_addresses(spec):
        # Otherwise the customer could escape the null route by replacing the instance.
        raise blocks.release_blocked_error(blocked[0].prefix)


def _must_download_image_copy(spec: InstanceSpec) -> bool:
    """Return whether the host must download an image that is kept as a copy in backup storage."""
    wanted = [spec.rescue_image, *cd_drives.media(spec)]
    if not spec.made:  # once the host has made the root disk, it needs that image no more
        wanted.append(spec.image)
    return any(image_copies.hash_from_url(image.url) for image in wanted)


def _rescue_needs_restart(spec: InstanceSpec) -> str:
    return "it is being rescued, which `instances rescue --cancel` ends" if spec.HasField("rescue_image") else ""


def _refuse_delete_protected(spec: InstanceSpec) -> None:
    if spec.delete_protection:
        raise conflict(Code.INSTANCE_PROTECTED, f"instance {spec.name} has delete protection", "switch that off first")


# The order decides which of several obstacles is reported.
KINDS: Final[Mapping[str, Attachment]] = {
    "imports": Attachment(
        fields={"imported": FieldCopyScope.INSTANCE},
        check=_checked_by(imports.is_valid, "import's fields"),
        needs=lambda spec: HostRequirements({capabilities.INSTANCE_IMPORT: imports.is_unfinished(spec)}),
        counts=None,
        costs=None,
        terms=None,
        obstacles=RequestBlockers(migration=imports.check_finished, live=None, delete=None),
        loses=None,
    ),
    "disks": Attachment(
        fields=dict.fromkeys(("root_disk_bytes", "disk_beyond_plan_bytes", "volumes"), FieldCopyScope.LEFTOVER),
        check=entries.check_disks,
        needs=lambda spec: HostRequirements(
            {capabilities.INSTANCE_VOLUMES: _volume_sizes(spec)},
            disk_bytes=spec.root_disk_bytes + sum(_volume_sizes(spec)),
        ),
        counts=lambda spec: {"disk_bytes": pool_disks.own_root_bytes(spec) + sum(_own_volume_sizes(spec))},
        costs=lambda spec: {"volume": sum(_own_volume_sizes(spec))},
        terms=lambda spec: {"disk_bytes": spec.root_disk_bytes, "volumes_bytes": _own_volume_sizes(spec)},
        obstacles=RequestBlockers(migration=None, live=None, delete=None),
        loses=lambda spec: [
            f"all data on volume {volume.volume_id} ({format_size(volume.size_bytes)}), which starts empty"
            for volume in spec.volumes
            if not volume.HasField("image")
        ],
    ),
    # The Ceph keys in `pool` belong to one allocation. `placement.demand_of` charges no pooled disk to the host.
    "pool": Attachment(
        fields={"pool": FieldCopyScope.EACH_HOST},
        check=_checked_by(pool_disks.is_valid, "pooled disks"),
        needs=lambda spec: HostRequirements({capabilities.INSTANCE_POOLS: spec.pool.name}),
        counts=None,  # the kind "disks" counts and bills them, wherever they are
        costs=None,
        terms=None,  # customers read `instance.settings-changed`, and must not see the pool
        obstacles=RequestBlockers(migration=None, live=None, delete=None),
        loses=None,
    ),
    "volumes": Attachment(
        fields={},  # standalone volumes, which outlive an instance, are listed in the fields of "disks" and "pool"
        check=None,
        needs=None,
        counts=None,  # each is counted and billed, with or without an instance
        costs=None,
        terms=None,
        obstacles=RequestBlockers(migration=None, live=None, delete=None),
        loses=None,
    ),
    "GPUs": Attachment(
        fields={"device_ids": FieldCopyScope.EACH_HOST, "booking_id": FieldCopyScope.INSTANCE},
        check=entries.check_gpus,
        needs=lambda spec: HostRequirements(gpus=_count_own_gpus(spec)),
        counts=lambda spec: {"gpus": _count_own_gpus(spec)},
        costs=lambda spec: {"gpu": _count_own_gpus(spec)},
        terms=None,
        obstacles=RequestBlockers(migration=_refuse_booked_gpus, live=_gpus_need_restart, delete=None),
        loses=None,
    ),
    "snapshots": Attachment(
        fields={"snapshots": FieldCopyScope.EACH_HOST},
        check=_checked_by(snapshots.are_valid, "snapshots"),
        # A removed snapshot keeps its space until the host has confirmed the removal.
        needs=lambda spec: HostRequirements(disk_bytes=snapshots.reserved_bytes(spec)),
        counts=lambda spec: {"snapshots": max(len(spec.snapshots) - spec.shop.included_snapshots, 0)},
        costs=lambda spec: {
            "snapshot": sum(snapshot.size_bytes for snapshot in snapshots.kept(spec) if snapshot.taken)
        },
        terms=lambda spec: {"snapshots": len(snapshots.kept(spec))},
        obstacles=RequestBlockers(migration=None, live=None, delete=None),  # `moves.check_movable` checks the host
        loses=None,
    ),
    "private NICs": Attachment(
        fields={
            "private_cards": FieldCopyScope.MIGRATION,
            "private_only": FieldCopyScope.LEFTOVER,
            "single_nic": FieldCopyScope.LEFTOVER,
        },
        check=_checked_by(private_cards.are_valid, "private NICs"),
        needs=lambda spec: HostRequirements(
            {
                capabilities.INSTANCE_PRIVATE_NETWORKS: spec.private_cards,
                capabilities.INSTANCE_PRIVATE_ONLY: spec.private_only
                or any(nic.other_ranges for nic in spec.private_cards),
                capabilities.INSTANCE_SINGLE_NIC: spec.single_nic,
                capabilities.INSTANCE_PRIVATE_MTU: any(nic.mtu for nic in spec.private_cards),
                capabilities.INSTANCE_PRIVATE_FILTER: any(nic.filtered for nic in spec.private_cards),
                capabilities.INSTANCE_KEPT_MACHINES: any(nic.mac_address for nic in spec.private_cards),
            }
        ),
        counts=None,  # the network is counted and billed
        costs=None,
        terms=None,
        obstacles=RequestBlockers(migration=None, live=None, delete=None),
        loses=None,
    ),
    "ports": Attachment(
        fields={"ports": FieldCopyScope.INSTANCE},
        check=_checked_by(published_ports.are_valid, "ports"),
        needs=None,  # `ports.steer` finds hosts with free ports
        counts=lambda spec: {"ports": len(spec.ports)},
        costs=lambda spec: {"port": len(spec.ports)},
        terms=lambda spec: {"ports": list(map(published_ports.text_of, spec.ports))},
        obstacles=RequestBlockers(migration=None, live=None, delete=None),
        loses=lambda spec: ["its public ports: it gets others if its new host gives some out"] if spec.ports else [],
    ),
    "IP addresses": Attachment(
        fields=dict.fromkeys(
            ("networks", "addresses_changed_at_ms", "original_addresses", "contested_prefixes"), FieldCopyScope.LEFTOVER
        ),
        check=entries.check_network,
        needs=lambda spec: HostRequirements(
            {
                capabilities.INSTANCE_ADDRESS_CHANGE: spec.addresses_changed_at_ms,
                capabilities.INSTANCE_PUBLIC_IPV6: any(network.public_ipv6 for network in spec.networks),
                capabilities.INSTANCE_OLD_NETWORK: floating.needs_old_network(spec),
            }
        ),
        counts=lambda spec: {"addresses": _count_public_ipv4s(spec)},
        costs=lambda spec: {"address": _count_public_ipv4s(spec)},
        terms=lambda spec: {
            "network": spec.networks[0].name if spec.networks else "",
            "addresses": entries.plain_addresses(spec),
        },
        obstacles=RequestBlockers(migration=None, live=None, delete=None),
        loses=None,  # the recovery request decides whether they are kept, with --host-is-off
    ),
    "floating addresses": Attachment(
        fields={"floating_addresses": FieldCopyScope.LIVE_TARGET},
        check=_checked_by(floating.are_valid, "floating addresses"),
        needs=lambda spec: HostRequirements(
            {
                capabilities.INSTANCE_ADDRESSES: spec.floating_addresses,
                capabilities.INSTANCE_FLOATING_NAT: floating.find_nat_address(spec) is not None,
            }
        ),
        counts=None,  # the address is counted and billed, with or without an instance
        costs=None,
        terms=lambda spec: {
            "floating_addresses": [address.prefix for address in spec.floating_addresses],
            "ordered_addresses": [address.prefix for address in floating.list_ordered_addresses(spec)],
        },
        obstacles=RequestBlockers(migration=None, live=None, delete=None),
        loses=None,
    ),
    "MAC addresses": Attachment(
        fields={"upstream_macs": FieldCopyScope.LEFTOVER},
        check=_checked_by(mac_addresses.are_valid, "MAC addresses"),
        needs=lambda spec: HostRequirements({capabilities.INSTANCE_UPSTREAM_MACS: spec.upstream_macs}),
        counts=None,
        costs=None,
        terms=None,  # they concern only the provider and its upstream network
        obstacles=RequestBlockers(migration=None, live=None, delete=None),
        loses=None,
    ),
    "null routes": Attachment(
        fields={"blocks": FieldCopyScope.LEFTOVER},
        check=_checked_by(blocks.are_valid, "blocks"),
        needs=lambda spec: HostRequirements({capabilities.INSTANCE_NULL_ROUTES: spec.blocks}),
        counts=None,
        costs=None,
        terms=lambda spec: {
            "blocked_addresses": [
                f"{blocks.format_prefix(block.prefix)} ({block.reason})"
                for block in blocks.blocks_of_own_addresses(spec)
            ]
        },
        obstacles=RequestBlockers(migration=None, live=None, delete=_refuse_null_routed),
        loses=None,
    ),
    "firewalls": Attachment(
        # A migration's copy keeps the rules, but is not a member of the firewalls.
        # `relocation.set_aside` makes `NAME-old` a member.
        fields={"firewalls": FieldCopyScope.INSTANCE},
        check=_checked_by(firewalls.are_valid, "firewalls"),
        needs=lambda spec: HostRequirements(
            {capabilities.INSTANCE_FIREWALL_SOURCES: firewalls.source_firewall_names(spec)}
        ),
        counts=None,
        costs=None,
        terms=lambda spec: {"firewalls": [firewall.name for firewall in spec.firewalls]},
        obstacles=RequestBlockers(migration=None, live=None, delete=None),
        loses=None,
    ),
    "images": Attachment(
        fields={
            "image": FieldCopyScope.LEFTOVER,
            "rescue_image": FieldCopyScope.INSTANCE,
            "from_iso": FieldCopyScope.LEFTOVER,
        },
        check=entries.check_images,
        needs=lambda spec: HostRequirements(
            {
                capabilities.INSTANCE_BACKUP_CHAINS: not spec.made and backup_chains.id_in(spec.image.url),
                capabilities.INSTANCE_IMAGE_COPIES: _must_download_image_copy(spec),
            },
            x86_level=max(spec.image.x86_level, spec.rescue_image.x86_level),
            uefi="uefi" in (spec.image.firmware, spec.rescue_image.firmware),
        ),
        counts=None,  # a backup is counted and billed by itself
        costs=None,
        terms=None,
        obstacles=RequestBlockers(migration=None, live=_rescue_needs_restart, delete=None),
        loses=None,
    ),
    "licences": Attachment(
        fields={"licences": FieldCopyScope.LEFTOVER},
        check=licences.check_entry,
        needs=None,
        counts=None,
        costs=None,  # each has a price of its own, so `meters_of` lists them
        terms=lambda spec: {"licences": list(spec.licences)},
        obstacles=RequestBlockers(migration=None, live=None, delete=None),
        loses=None,
    ),
    "kept devices": Attachment(
        fields={"kept_devices": FieldCopyScope.LEFTOVER},
        check=kept_devices.check_entry,
        needs=lambda spec: HostRequirements(
            {
                capabilities.INSTANCE_KEPT_DEVICES: spec.HasField("kept_devices"),
                capabilities.INSTANCE_KEPT_MACHINES: kept_devices.need_kept_machines_capability(spec.kept_devices),
                capabilities.INSTANCE_BOOT_ORDER: kept_devices.has_boot_volumes(spec.kept_devices),
            },
            parts=dict.fromkeys(emulators.list_required_devices(spec.kept_devices), True),
        ),
        counts=None,
        costs=None,
        terms=lambda spec: {"devices": guest_options.device_kind_of(spec)},
        obstacles=RequestBlockers(migration=None, live=None, delete=None),
        loses=None,
    ),
    "CD drives": Attachment(
        # A stopped copy needs no media, and must not keep their files in its host's cache.
        fields={"cd_drives": FieldCopyScope.LIVE_TARGET, "boots_iso": FieldCopyScope.LIVE_TARGET},
        check=_checked_by(cd_drives.are_valid, "CD drives"),
        needs=lambda spec: HostRequirements({capabilities.INSTANCE_CD_DRIVES: spec.cd_drives or spec.from_iso}),
        counts=None,  # ISO files are the provider's, and a host's guests share them
        costs=None,
        terms=lambda spec: {"isos": [iso.name for iso in cd_drives.media(spec)]},
        obstacles=RequestBlockers(migration=None, live=None, delete=None),
        loses=None,
    ),
    "profile": Attachment(
        fields={"os": FieldCopyScope.LEFTOVER, "timezone": FieldCopyScope.LEFTOVER, "nested": FieldCopyScope.LEFTOVER},
        check=_checked_by(
            lambda spec: guest_options.is_valid_profile(spec) and agent_use.is_valid(spec),
            "operating system and time zone",
        ),
        needs=lambda spec: HostRequirements(
            {
                capabilities.INSTANCE_WINDOWS: spec.os or spec.timezone,
                capabilities.INSTANCE_NESTED: guest_options.has_chosen_nesting(spec),
                capabilities.INSTANCE_NO_FREEZE: spec.freeze in (agent_use.OFF, agent_use.FAILED),
            },
            parts={emulators.NESTED: guest_options.wants_nested_virtualization(spec)},
        ),
        counts=None,
        costs=None,
        terms=lambda spec: {
            "os": spec.os,
            "timezone": spec.timezone or "UTC",
            "nested": guest_options.wants_nested_virtualization(spec),
            "freeze": spec.freeze == agent_use.ON,
        },
        obstacles=RequestBlockers(migration=None, live=None, delete=None),
        loses=None,
    ),
    # A request to replace the UEFI variables or a TPM stays with its host, because another host would repeat it.
    # Only `handover.share_disks` passes it on.
    "Secure Boot": Attachment(
        fields={"secure_boot": FieldCopyScope.LEFTOVER, "new_variables_at_ms": FieldCopyScope.EACH_HOST},
        check=_checked_by(lambda spec: 0 <= spec.new_variables_at_ms <= spec.changed_at_ms, "UEFI variables"),
        needs=lambda spec: HostRequirements(
            {capabilities.INSTANCE_SECURE_BOOT: spec.secure_boot or spec.new_variables_at_ms},
            parts={lacks.SECURE_BOOT: spec.secure_boot},
        ),
        counts=None,
        costs=None,
        terms=lambda spec: {"secure_boot": spec.secure_boot},
        obstacles=RequestBlockers(migration=None, live=None, delete=None),
        loses=None,
    ),
    "TPM": Attachment(
        fields={"tpm": FieldCopyScope.LEFTOVER, "new_tpm_at_ms": FieldCopyScope.EACH_HOST},
        check=_checked_by(lambda spec: 0 <= spec.new_tpm_at_ms <= spec.changed_at_ms, "TPM's fields"),
        needs=lambda spec: HostRequirements({capabilities.INSTANCE_TPM: spec.tpm}, parts={lacks.TPM: spec.tpm}),
        counts=None,
        costs=None,
        terms=lambda spec: {"tpm": spec.tpm},
        obstacles=RequestBlockers(migration=None, live=None, delete=None),
        # An image with `authorization_ref` is a backup, which brings the TPM's state back.
        loses=lambda spec: ["the keys in its TPM"] if spec.tpm and not spec.image.authorization_ref else [],
    ),
    # A program that finds its servers by a label must not find `NAME-old` too.
    "labels": Attachment(
        fields={"title": FieldCopyScope.INSTANCE, "labels": FieldCopyScope.INSTANCE},
        check=labels.check_entry,
        needs=None,
        counts=None,
        costs=None,
        terms=lambda spec: {"title": spec.title, "labels": labels.labels_of(spec)},
        obstacles=RequestBlockers(migration=None, live=None, delete=None),
        loses=None,
    ),
    "saved keys": Attachment(
        fields={"ssh_key_names": FieldCopyScope.LEFTOVER},
        check=entries.check_key_names,
        needs=None,
        counts=None,
        costs=None,
        terms=None,
        obstacles=RequestBlockers(migration=None, live=None, delete=None),
        loses=None,
    ),
    "location": Attachment(
        fields={"site": FieldCopyScope.LEFTOVER},
        check=_checked_by(lambda spec: not spec.site or is_name(spec.site), "location's fields"),
        needs=None,  # `locations.restrict_to_sold_sites` decides, because an operator can override it
        counts=None,
        costs=None,
        terms=lambda spec: {"ordered_site": spec.site or None},
        obstacles=RequestBlockers(migration=None, live=None, delete=None),
        loses=None,
    ),
    "selector": Attachment(
        fields={"selector": FieldCopyScope.LEFTOVER},
        check=_checked_by(lambda spec: not spec.selector or bool(selectors.parse(spec.selector)), "host's labels"),
        needs=None,  # it is only a preference
        counts=None,
        costs=None,
        terms=None,
        obstacles=RequestBlockers(migration=None, live=None, delete=None),
        loses=None,
    ),
    "spread group": Attachment(
        fields={"spread_group": FieldCopyScope.INSTANCE},
        check=spread.check_entry,
        needs=None,  # `spread_groups.avoid_group_hosts` finds the other members' hosts
        counts=None,
        costs=None,
        terms=lambda spec: {"spread_group": spec.spread_group.name or None},
        obstacles=RequestBlockers(migration=None, live=None, delete=None),
        loses=None,
    ),
    "delete protection": Attachment(
        fields={"delete_protection": FieldCopyScope.INSTANCE},
        check=None,
        needs=None,
        counts=None,
        costs=None,
        terms=None,  # it is reported with the other settings of `vms.settings`
        obstacles=RequestBlockers(migration=None, live=None, delete=_refuse_delete_protected),
        loses=None,
    ),
    "optional backups": Attachment(
        fields={"backups": FieldCopyScope.INSTANCE},
        check=_checked_by(lambda spec: bool(spec.plan) or not spec.backups, "optional backups"),
        needs=None,
        counts=None,  # the backup plan limits how many are kept
        costs=None,  # the plan has the price, so `meters_of` lists it
        terms=None,  # it is reported with the other settings of `vms.settings`
        obstacles=RequestBlockers(migration=None, live=None, delete=None),
        loses=None,
    ),
    "secrets": Attachment(
        fields=dict.fromkeys(
            ("user_data_ref", "withheld_user_data_ref", "password_ref", "vendor_data_ref", "kept_seed_ref"),
            FieldCopyScope.INSTANCE,
        )
        | {"first_password_ref": FieldCopyScope.EACH_HOST},
        check=None,  # `sections.read_report` checks that they are the instance's own
        needs=lambda spec: HostRequirements({capabilities.INSTANCE_VENDOR_DATA: spec.vendor_data_ref}),
        counts=None,
        costs=None,
        terms=None,
        obstacles=RequestBlockers(migration=None, live=None, delete=None),
        loses=None,
    ),
}
