"""Judge a Ceph cluster by what its monitors print. Asking a manager would need rights that an agent's key may lack."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Mapping
from typing import Any, Final

from bettercompute.daemon.storage import answers

__all__: list[str] = []

# `remapped` and `backfilling` alone only move data that has all its replicas, as the balancer does all day.
_LACKS_REPLICAS: Final = frozenset({"degraded", "undersized", "stale", "recovering", "recovery_wait"})
_OSDS_NAMED_MAX: Final = 5
# The list of services also has these while they report on a task.
_DAEMON_KINDS: Final = frozenset({"mds", "mgr", "mon", "osd"})


def server_addresses(reply: Mapping[str, Any]) -> frozenset[str]:
    """Return the IP addresses of the monitors and OSDs. One that is down keeps its last address."""
    return _addresses_of((*reply["mon dump"]["mons"], *reply["osd dump"]["osds"]))


def up_osd_addresses(reply: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the IP addresses of the OSDs that are up, each once for every such OSD."""
    return tuple(sorted(address for osd in reply["osd dump"]["osds"] if osd["up"] for address in _addresses_of([osd])))


def describe_degradation(reply: Mapping[str, Any], pools: Collection[Mapping[str, Any]]) -> str:
    """Return why I/O may hang if one more server stops. Empty: the cluster has its full redundancy.

    `HEALTH_OK` would ask too much: `noout`, which operators set for a reboot, is already a warning.
    """
    monitors, status = reply["mon dump"], reply["status"]
    down = [f"mon.{monitor['name']}" for monitor in monitors["mons"] if monitor["rank"] not in status["quorum"]]
    # The data of an OSD that is `out` belongs elsewhere, and the placement groups show whether it has arrived.
    down += [f"osd.{osd['osd']}" for osd in reply["osd dump"]["osds"] if osd["in"] and not osd["up"]][:_OSDS_NAMED_MAX]
    problems = [f"{name} is down" for name in down]
    problems += (f"all OSDs at {address} are down" for address in _lost_servers(reply["osd dump"]["osds"]))
    # Without a manager, the monitors go on printing the last states that they have heard of.
    if not status["mgrmap"]["available"] or not status["pgmap"]["num_pgs"]:
        problems.append("no Ceph manager reports the placement groups")
    elif count := sum(each["count"] for each in status["pgmap"]["pgs_by_state"] if _is_degraded(each["state_name"])):
        problems.append(f"{count} of {status['pgmap']['num_pgs']} placement groups are degraded or inactive")
    problems += (
        f"the Ceph pool {pool['pool_name']} needs all its replicas (size {pool['size']}, min_size {pool['min_size']})"
        for pool in pools
        if pool["size"] <= pool["min_size"]
    )
    return ", ".join(problems)


def find_services(reply: Mapping[str, Any], address: str) -> list[str]:
    """Return the live metadata servers and gateways at an IP address. They are clients, so a fence would stop them.

    A dead one must not count, or its host would never fail over. Monitors, OSDs and managers work on behind a fence.
    """
    found = [
        (f"mds.{server['name']}", server["addr"])
        for file_system in reply["fs dump"]["filesystems"]
        for server in file_system["mdsmap"]["info"].values()
        if "laggy_since" not in server  # a dead one keeps its rank until a standby takes it
    ]
    # Only a manager removes a dead gateway from the list.
    if reply["status"]["mgrmap"]["available"]:
        found += (
            (f"{kind}.{daemon['metadata'].get('id', name)}", daemon["addr"])
            for kind, service in reply["status"]["servicemap"]["services"].items()
            if kind not in _DAEMON_KINDS
            for name, daemon in service["daemons"].items()
            if name != "summary"
        )
    return sorted(name for name, printed in found if address in answers.parse_addresses(printed))


def _lost_servers(osds: Collection[Mapping[str, Any]]) -> list[str]:
    """Return the addresses at which no OSD is up, and Ceph has marked one `out` by itself.

    The data may have been recovered elsewhere, but a reboot that has killed these OSDs may kill the next server's.
    One dead disk among others does not count, nor does a server that an operator has taken out.
    """
    lost = [osd for osd in osds if "autoout" in osd["state"] and "destroyed" not in osd["state"]]
    return sorted(_addresses_of(lost) - _addresses_of(osd for osd in osds if osd["up"]))[:_OSDS_NAMED_MAX]


def _addresses_of(daemons: Iterable[Mapping[str, Any]]) -> frozenset[str]:
    return answers.parse_addresses(json.dumps([daemon["public_addrs"] for daemon in daemons]))


def _is_degraded(state_name: str) -> bool:
    states = state_name.split("+")
    return "active" not in states or not _LACKS_REPLICAS.isdisjoint(states)
