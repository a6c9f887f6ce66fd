"""The rights of the keys that an agent makes. Ceph calls them capabilities.

Ceph's usual `profile rbd` lets a key blocklist any other client. A write capability with `pool=` lets a key remove the
snapshots of every image in that pool. So a host's key has neither.

In Ceph 18.2.7, a write capability without `pool=` also allows that removal (Ceph's tracker 69679), which
`storage.check` reports. No form of capability avoids this: the monitor denies the removal only to capabilities with
`tag`, and Ceph's grammar does not combine `tag` with `object_prefix`.
"""

from __future__ import annotations

import re
from ipaddress import ip_network
from typing import Final

from bettercompute.daemon.storage.cluster import Grant, Image

__all__: list[str] = []

# Matches the OSD capabilities that `for_host_key` returns.
_HOSTS_KEY: Final = re.compile(
    r"allow rwx object_prefix rbd_data\.(?P<id>\w+)\. network (?P<address>[0-9a-f.:]+)/\d+, .*"
    r"pool=(?P<pool>\S+) object_prefix rbd_id\.(?P<name>\S+) network .*"
)


def for_host_key(grant: Grant, data_prefix: str = "") -> list[str]:
    """Return the rights to read and write one image from one IP address, as `ceph auth` takes them.

    `data_prefix` begins the names of the image's objects in a data pool, and is empty without one.
    """
    network_clause = f" network {ip_network(grant.address)}" if grant.address else ""
    monitors, osds = _image_capabilities(grant.image, data_prefix, network_clause=network_clause)
    return ["mon", monitors, "osd", osds]


def for_agent_key(image: Image, data_prefix: str = "") -> list[str]:
    """Return the rights with which the agent opens one image.

    A host can forge the image's header. With these rights, a forged header cannot lead the agent to another image.
    """
    monitors, osds = _image_capabilities(image, data_prefix, network_clause="")
    return ["mon", f'{monitors}, allow command "osd pool op unmanaged-snap"', "osd", osds]


def parse_grant(user: str, osds: str) -> Grant | None:
    """Return what `for_host_key` was given, or None for any other key."""
    if (found := _HOSTS_KEY.fullmatch(osds)) is None:
        return None
    image = Image(pool=found["pool"], name=found["name"], id=found["id"])
    return Grant(user=user, image=image, address=found["address"])


def _image_capabilities(image: Image, data_prefix: str, *, network_clause: str) -> tuple[str, str]:
    """Return the monitor and the OSD capabilities for an image. With an empty clause, they hold from any address."""
    osds = [
        f"allow rwx object_prefix rbd_data.{image.id}.{network_clause}",
        f"allow rwx object_prefix rbd_header.{image.id}{network_clause}",
        f"allow r class-read pool={image.pool} object_prefix rbd_id.{image.name}{network_clause}",
        # librbd reads the pool's settings at each open.
        f"allow class rbd metadata_list pool={image.pool} object_prefix rbd_info",
    ]
    if data_prefix:
        osds.append(f"allow rwx object_prefix {data_prefix}{network_clause}")
    return f"allow service mon r{network_clause}, allow service osd r{network_clause}", ", ".join(osds)
