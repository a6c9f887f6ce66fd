"""Which fields a transfer to another customer keeps, and what blocks a transfer. See docs/customers/transfers.md."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from bettercompute.errors import Refused
from bettercompute.protocol.messages import InstanceSpec, InstanceVolume
from bettercompute.protocol.statuses import Code, conflict
from bettercompute.vms import imports
from bettercompute.vms.network import firewalls, floating
from bettercompute.vms.storage import volumes

__all__: list[str] = []

TRANSFERRED_FIELDS: Final = """
    instance_id allocation_id name runtime state changed_at_ms boots forced_at_ms shutdown_timeout_ms move took_over
    vcpus memory_bytes resizing placement limits device_ids site machine_uuid machine_type kept_devices kept_seed_ref
    disk_beyond_plan_bytes
    root_disk_bytes volumes pool snapshots reverted_at_ms made rebuilds rebuild_cancelled erases_for imported
    image licences cd_drives boots_iso from_iso os timezone secure_boot new_variables_at_ms tpm new_tpm_at_ms
    networks addresses_changed_at_ms original_addresses contested_prefixes blocks ports dhcp network_policy private_only
    ssh_host_only plan plan_version overrides backups throttle_bits_per_second left_over protected delete_protection
    suspended suspended_with_owner starts_at_resume selector generation_id nested arrival single_nic
    freeze freeze_on_at_ms shares_cpus floating_addresses upstream_macs
"""
# These are transferred only with `keep_keys`.
FIELDS_TRANSFERRED_WITH_KEYS: Final = """
    ssh_authorized_keys ssh_key_names ssh_password password_ref first_password_ref user_data_ref hostname title labels
    withheld_user_data_ref
"""


def clear_untransferred_fields(entry: InstanceSpec, *, keep_keys: bool) -> None:
    """Clear every field that is not listed as transferred."""
    transferred = TRANSFERRED_FIELDS.split()
    if keep_keys:
        transferred += FIELDS_TRANSFERRED_WITH_KEYS.split()
    for field in set(InstanceSpec.DESCRIPTOR.fields_by_name).difference(transferred):
        entry.ClearField(field)  # type: ignore[arg-type] # the stubs list the fields as literals
    firewalls.sync_outbound_rules(entry)  # its firewalls are gone, so their outbound rules go too
    firewalls.remove_firewall_source_rules(entry)  # the next owner may have a firewall of the same name


def keeps_order(before: InstanceSpec, *, reference: str) -> bool:
    """Return whether a transfer with this reference moves the instance's order to another client."""
    return bool(reference) and reference == before.reference


def check(entry: InstanceSpec) -> None:
    """Refuse an instance with something that cannot be transferred, and that a separate request must remove first."""
    imports.check_finished(entry)
    if names := ",".join(nic.name for nic in entry.private_cards):
        fix = f"first run `better-compute instances set {entry.name} --leave {names} --restart`"
        raise refusal(entry, "is in a private network, which stays with its owner", fix)
    # An address that was ordered together with the instance is transferred with it.
    if staying := [address.name for address in entry.floating_addresses if not floating.is_ordered(address.name)]:
        fix = f"first run `better-compute addresses unassign {staying[0]}`"
        raise refusal(entry, "has a floating address, which stays with its owner", fix)
    if entry.HasField("rescue_image"):
        raise refusal(entry, "runs a rescue system", f"first run `better-compute instances rescue {entry.name} --off`")
    if entry.rebuilding or entry.revert_to_ms:
        verb = "rebuild" if entry.rebuilding else "revert"
        fix = f"wait for it, or run `better-compute instances {verb} {entry.name} --cancel`"
        raise refusal(entry, f"has a {verb} under way", fix)


def check_backups(entry: InstanceSpec, backups: Mapping[str, Sequence[InstanceVolume]]) -> None:
    """Refuse to transfer backups that contain a volume which has since been detached.

    `backups` has each backup's volumes, by its name. Snapshots need no such check, because a volume cannot be detached
    while a snapshot includes it.
    """
    if names := [
        name for name, saved in backups.items() if any(volumes.was_detached(volume, entry) for volume in saved)
    ]:
        fix = f"leave --with-backups out, or first remove {', '.join(names)} with `better-compute images remove`"
        raise refusal(entry, "has backups of a volume that stays with its owner", fix)


def refusal(entry: InstanceSpec, problem: str, fix: str) -> Refused:
    """Return the refusal of a transfer."""
    return conflict(Code.WRONG_STATE, f"instance {entry.name} cannot be transferred, because it {problem}", fix)
