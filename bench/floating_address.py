"""From the start of `addresses assign` until the router hears from the address's new host.

Everything is real, in the namespaces of tests/hosts, so it needs root and libvirt. The address passes back and forth
between running guests of two hosts, with the old host's signature and with `--now`.
"""

from __future__ import annotations

import socket
import statistics
import sys
import time
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the file also runs by its path

import pytest

from bench.measure import Figures, options, report
from bench.real_hosts import two_hosts
from tests.e2e.conftest import until
from tests.hosts.provider import WAIT

ADDRESS = IPv4Address("192.0.2.120")
ETHERTYPE_ARP = 0x0806


def handover_s(site: Any, provider: Any, host: Any, *flags: str) -> float:
    """Give the address to a host's guest, and return how long it takes until that host announces it."""
    own = bytes.fromhex(
        host.machine.network.ip("link show uplink").partition("link/ether")[2].split()[0].replace(":", "")
    )
    with site.router.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(ETHERTYPE_ARP)) as wire:
        wire.settimeout(60)
        began = time.perf_counter()
        provider.run("addresses", "assign", "shop", host.node_id, *flags)
        while wire.recv(128)[8:18] != own + ADDRESS.packed:
            pass
        took_s = time.perf_counter() - began
    until(lambda: all(provider.show(name)["state"] == "running" for name in ("host-1", "host-2")), what="both hosts")
    time.sleep(1)  # a host leaves a gap between two reports
    return took_s


def measure(site: Any, provider: Any, second: Any, *, turns: int) -> Figures:
    """Return the medians, and the slowest handover."""
    waiting, forced = (
        [handover_s(site, provider, host, *flags) for _ in range(turns) for host in (second, provider)]
        for flags in ((), ("--now",))
    )
    return {
        "handover_s": statistics.median(waiting),
        "forced_s": statistics.median(forced),
        "slowest_s": max(*waiting, *forced),
    }


def main() -> None:
    """Print the row."""
    wanted = options(__doc__).parse_args()
    turns, repeats = (1, 1) if wanted.quick else (3, 3)
    try:
        with two_hosts() as (_, site, provider, second):
            provider.run("networks", "add", "segment", "--range", f"192.0.2.100-{ADDRESS}")
            for name in (provider.node_id, second.node_id):
                small = ("--memory", "128MiB", "--disk", "1GiB", "--network", "segment")
                provider.run("instances", "create", name, "--image", "sector", "--node", name, *small, *WAIT)
            provider.run("addresses", "add", "shop", "--address", str(ADDRESS))
            provider.run("addresses", "assign", "shop", provider.node_id, *WAIT)
            runs = [measure(site, provider, second, turns=turns) for _ in range(wanted.repeats or repeats)]
    except pytest.skip.Exception as lacking:
        print(f"floating_address: not measured, because {lacking.msg}", file=sys.stderr)
    else:
        report("floating_address", runs)


if __name__ == "__main__":
    main()
