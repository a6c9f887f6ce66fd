"""Notice that an operator's blackhole route for a range hides the route to a guest.

That happens if the range is a single lease, so that both routes have the same prefix and the lower metric wins. The
forwarding test in probe.py may miss it, because it tries only one guest.
"""

from __future__ import annotations

import json
from collections.abc import Collection
from ipaddress import ip_network
from typing import Final

from bettercompute.daemon.instances.network.routing import Routing, run_ip

__all__: list[str] = []

# `ip` names no protocol for its own routes, and network managers use `static`. Other blackholes are null routes: ours,
# or those that a BGP daemon has learned.
_OPERATOR_PROTOCOLS: Final = (None, "static")


async def describe_hidden_route(taps: Collection[str], routing: Routing) -> str:
    """Return a sentence about the first route to one of these taps that a blackhole hides, or an empty text."""
    # Only IPv4: there a route has metric 0 by default, and in IPv6 the same as ours.
    for blackhole in json.loads(await run_ip(["route show type blackhole"], "-4", "-json")):
        if blackhole.get("protocol") not in _OPERATOR_PROTOCOLS or blackhole["dst"] == "default":
            continue
        for route in routing.installed.get(ip_network(blackhole["dst"]), ()):
            if route.tap in taps and blackhole.get("metric", 0) < route.metric:
                return (
                    f"the host's blackhole route for {route.prefix} hides the route to a VM: delete it, and add it "
                    "again with `metric 4096`, also in the host's network configuration"
                )
    return ""
