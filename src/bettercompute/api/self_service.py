"""What a self-service customer may send. See docs/customers/self-service.md.

A field or a parameter that is not listed here is refused, so only the provider can use a new one until it is added.
This check uses the field names of the HTTP request. Changes to instances are checked again in
`services.instances.rights`, whichever API they come through.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, get_args

from pydantic import BaseModel
from starlette.requests import HTTPConnection, Request

from bettercompute.models import (
    addresses,
    api_tokens,
    bookings,
    clusters,
    customers,
    firewalls,
    instances,
    labels,
    networks,
    reserved_addresses,
    reverse_dns,
    routers,
    spread_groups,
    ssh_keys,
    volumes,
)
from bettercompute.services.instances.rights import provider_only_error
from bettercompute.vms.guest.guest_options import OPTIONS

__all__ = ["FIELDS", "PARAMETERS", "body_of", "check"]

# The guest options that customers may set and that last, as opposed to one-time actions such as `new_tpm`.
_GUEST: Final = " ".join(name for name, option in OPTIONS.items() if option.for_customers and option.is_lasting)
_SWITCHES: Final = "delete_protection backups freeze"
# For each request model: the names of the allowed fields, separated by spaces.
FIELDS: Final[Mapping[type[BaseModel], str]] = {
    instances.InstanceRequest: "name image plan owner booking_id volumes ssh_keys user_data allow ssh_host_only "
    f"hostname password ssh_password new_tpm root_only firewalls join publish dhcp {_GUEST} ssh_key_names title labels "
    f"attach boot_disk_bytes site private_only for_addresses spread_group {_SWITCHES}",
    instances.SettingsRequest: "plan restart start add_volumes grow_volumes remove_volumes allow ssh_host_only "
    f"firewalls join leave publish unpublish dhcp {_GUEST} new_tpm new_variables {_SWITCHES} delete_backups keep_disk "
    "add_firewalls remove_firewalls spread_group restart_if_needed",
    instances.MediaRequest: "isos restart",
    instances.RulesRequest: "allow",
    instances.StartRequest: "boot_iso",
    instances.RestartRequest: "force boot_iso",
    instances.StopRequest: "force",
    instances.RebuildRequest: f"image ssh_keys user_data volumes erase_first {_GUEST} ssh_key_names "
    "password ssh_password hostname",
    instances.RescueRequest: "image off ssh_keys ssh_key_names",
    instances.PasswordRequest: "password user",
    instances.SnapshotRequest: "name",
    instances.RevertRequest: "snapshot",
    # A customer may not name a backup: image names are global, so "name taken" would reveal another customer's image.
    instances.BackupRequest: "root_only keep title labels",
    labels.LabelChangeRequest: "title set remove replace",
    spread_groups.SpreadGroupRequest: "name title owner soft",
    ssh_keys.SshKeyRequest: "public_key name owner",
    networks.PrivateNetworkRequest: "name range owner title labels nameservers allocation_pools gateway filtered",
    networks.PrivateNetworkChangeRequest: "range add_range remove_range subnet nameservers allocation_pools gateway",
    routers.RouterRequest: "name owner network nat title labels",
    routers.RouterChangeRequest: "network subnet nat title set remove replace",
    reserved_addresses.ReservedAddressRequest: "network owner address firewalls title labels",
    reserved_addresses.ReservedAddressChangeRequest: "firewalls title set remove replace",
    firewalls.FirewallRequest: "name owner description rules title",
    firewalls.FirewallChangeRequest: "name description rules add_rules remove_rules dry_run title only_new labels",
    firewalls.FirewallPreviewRequest: "instance allow firewalls ssh_host_only add_firewalls remove_firewalls",
    addresses.AddressRequest: "name network owner version nat title labels for_instance",
    addresses.AssignRequest: "instance force nat",
    volumes.VolumeRequest: "name size_bytes instance owner plan title labels image",
    volumes.AttachRequest: "instance",
    volumes.GrowRequest: "size_bytes",
    reverse_dns.ReverseNameRequest: "name",
    bookings.BookingRequest: "gpus model nodes starts_at ends_at duration_ms owner site",
    bookings.ExtendRequest: "ends_at",
    clusters.ClusterRequest: "name image plan volumes ssh_keys user_data allow range end_booking_on_failure",
    api_tokens.ApiTokenRequest: "name role ttl_ms owner self_service",
    api_tokens.CloudsYamlRequest: "name role ttl_ms address",
    customers.ServerPowerRequest: "action",
}
_QUOTE_PARAMETERS: Final = (
    "plan image isos volumes publish unpublish backups add_volumes grow_volumes remove_volumes snapshot rescue_image "
    "rebuild restore_volumes version gpus nodes model site starts_at ends_at duration_ms size_bytes "
    "private_only boot_disk_bytes"
)
# The allowed query parameters, on any route.
PARAMETERS: Final = frozenset(
    [
        "cascade",
        "after",
        "limit",
        "check_backups",
        "check_hosts",
        "owner",
        "name",
        "reference",
        "label",
        "search",
        "state",
        "all",
        "from",
        "until",
        "since",
        "from_ms",
        "until_ms",
        "month",
        "period",
        "instance_id",
        "backup_of",
        "kind",
        "why",
        "report",
        "from_offset",
        "newest_first",
        "type",
        "complete",
        "ipv6",
        "wait_ms",
        *_QUOTE_PARAMETERS.split(),
    ]
)


def body_of(route: Any) -> type[BaseModel] | None:
    """Return the model of a route's body."""
    field = getattr(route, "body_field", None)
    annotation = None if field is None else field.field_info.annotation
    candidates = (annotation, *get_args(annotation))  # an optional body is annotated `Model | None`
    return next((candidate for candidate in candidates if hasattr(candidate, "model_fields")), None)


async def check(request: HTTPConnection) -> None:
    """Refuse fields that only the provider may send. Fields with default values pass, because clients send those."""
    refused = [name for name in request.query_params if name not in PARAMETERS]
    model = body_of(request.scope["route"])
    if model is not None and isinstance(request, Request):
        try:
            body = await request.json()
        except ValueError, RecursionError:
            body = None  # the route refuses it
        if isinstance(body, dict):
            refused += [name for name, value in body.items() if _is_provider_only(model, name, value)]
    if refused:
        raise provider_only_error(refused)


def _is_provider_only(model: type[BaseModel], name: str, value: object) -> bool:
    """Return whether only the provider may send this value in a field. Unknown fields are left to validation."""
    field = model.model_fields.get(name)
    if field is None or name in FIELDS.get(model, "").split():
        return False
    return bool(value != field.get_default(call_default_factory=True))
