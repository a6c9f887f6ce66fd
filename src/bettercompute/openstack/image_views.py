"""An image as Glance and Nova show it. What a client may set besides its name is kept in the backup's labels.

Our native API lists a customer's backups as images, with `backup_of` set to the id of their server. They are the only
images that a customer can change.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from decimal import Decimal
from typing import Any, Final

from bettercompute.models.billing import PricesShape
from bettercompute.models.images import ImageShape
from bettercompute.models.labels import HIDDEN_KEY, RESCANNED_KEY
from bettercompute.openstack import pins, refusals, tags
from bettercompute.openstack.cloud import GIB, Cloud, Json, derived_id

__all__: list[str] = []

# The label that stores each of these Glance fields.
_MINIMA: Final = {"min_disk": "openstack/min-disk", "min_ram": "openstack/min-ram"}
_NUMBER: Final = re.compile("[0-9]{1,9}")
# Matches the start of an image's name, such as `debian-13`. The groups are the distribution and its version.
_SYSTEM: Final = re.compile(
    r"(almalinux|alpine|arch|centos|debian|fedora|freebsd|opensuse|rhel|rocky|ubuntu|windows)(?![a-z])-?([0-9.]*)"
)
_NOVA_STATUSES: Final = {"killed": "ERROR", "deactivated": "DELETED"}


def image_id(name: str) -> str:
    """Return the id of the image that we know by this name."""
    return derived_id("image", name)


def is_hidden(image: ImageShape) -> bool:
    """Return whether lists leave an image out.

    Unless a label decides, a backup is listed only if its customer has requested it and given it a title. Otherwise a
    Terraform configuration that takes the newest image would replace its servers after every scheduled backup.
    """
    if HIDDEN_KEY in image.labels:
        return image.labels[HIDDEN_KEY] == "true"
    return bool(image.backup_of) and not (image.by_customer and image.title)


def minimum(image: ImageShape, field: str) -> int:
    """Return the `min_disk` or `min_ram` that a client has set."""
    text = image.labels.get(_MINIMA[field], "")
    return int(text) if _NUMBER.fullmatch(text) else 0


def with_field(labels: dict[str, str], field: str, value: Any) -> dict[str, str]:
    """Return the labels of an image in which one of Glance's own fields has another value."""
    if field == "os_hidden":
        if not isinstance(value, bool):
            raise refusals.invalid("os_hidden is not valid: give true or false")
        return labels | {HIDDEN_KEY: str(value).lower()}
    if field == "tags":
        if not (isinstance(value, list) and all(isinstance(tag, str) for tag in value)):
            raise refusals.invalid("the tags are not valid: give a list of strings")
        # `RESCANNED_KEY` warns that tags may have been lost in a database restore. Setting the tags ends that warning.
        return tags.replace_in_labels({key: text for key, text in labels.items() if key != RESCANNED_KEY}, value)
    if field not in _MINIMA:
        raise refusals.unsupported(f"changing an image's {field}")
    if not _NUMBER.fullmatch(str(value)):
        raise refusals.invalid(f"{field} is not valid: give a whole number of up to 9 digits")
    return labels | {_MINIMA[field]: str(value)}


def minimal_view(cloud: Cloud, name: str, *, title: str, status: str, created_at: str) -> Json:
    """Return the minimal view of an image, with defaults for all other fields."""
    key = image_id(name)
    created_at = f"{created_at[:19]}Z"  # Glance's times have whole seconds
    return {
        "id": key,
        "name": title,
        "status": status,
        "visibility": "private",
        "owner": cloud.project_id,
        "protected": False,
        "os_hidden": False,
        "container_format": "bare",
        "disk_format": "qcow2",
        "checksum": None,
        "size": None,
        "min_disk": 0,
        "min_ram": 0,
        "tags": [],
        "created_at": created_at,
        "updated_at": created_at,
        "self": f"/v2/images/{key}",
        "file": f"/v2/images/{key}/file",
        "schema": "/v2/schemas/image",
    }


def view(cloud: Cloud, image: ImageShape, prices: PricesShape | None) -> Json:
    """Return a stored image with its properties."""
    # A backup's own name says nothing about its system, so use the image that the system was installed from.
    system = _SYSTEM.match(image.system_image if image.backup_of else image.name)
    distro, version = system.groups() if system else ("", "")
    properties = {"os_distro": image.os or distro, "os_version": version}
    properties["licences"] = ",".join(image.licences)
    if prices and image.licences:
        fee = sum(Decimal(prices.licences.get(licence, 0)) for licence in image.licences)
        properties["licence_fee"] = f"{fee} {prices.currency} a month for each server"
    customer_properties = pins.metadata_in(image.labels)
    return _non_empty(properties) | customer_properties | fields_of(cloud, image)


def fields_of(cloud: Cloud, image: ImageShape) -> Json:
    """Return the fields of an image that a customer's properties cannot override."""
    disk_gib = ((image.disk_bytes or 0) + GIB - 1) // GIB
    fields = minimal_view(cloud, image.name, title=image.title, status="active", created_at=image.created_at) | {
        "disk_format": image.format,
        "size": image.size_bytes,
        "min_disk": max(disk_gib, minimum(image, "min_disk")),
        "min_ram": minimum(image, "min_ram"),
        "os_hidden": is_hidden(image),
        "tags": tags.from_labels(image.labels),
    }
    if not image.owner:
        fields |= {"visibility": "public", "owner": derived_id("provider").replace("-", "")}
    return fields | _non_empty({"os_admin_user": image.default_user, "instance_uuid": image.backup_of})


def _non_empty(properties: Json) -> Json:
    return {name: value for name, value in properties.items() if value}


def as_nova(cloud: Cloud, view: Json, labels: Mapping[str, str]) -> Json:
    """Return Glance's view of an image as Nova's."""
    return {
        "id": view["id"],
        "name": view["name"],
        "status": _NOVA_STATUSES.get(view["status"], view["status"].upper()),
        "progress": 100 if view["status"] == "active" else 0,
        "minDisk": view["min_disk"],
        "minRam": view["min_ram"],
        "metadata": pins.metadata_in(labels),
        "created": view["created_at"],
        "updated": view["updated_at"],
        "links": cloud.links(f"/compute/v2.1/images/{view['id']}"),
    }
