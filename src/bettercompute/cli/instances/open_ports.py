"""Say which ports a change opens and closes, and warn if it closes SSH or opens everything.

A change is the API's preview of a firewall request for one instance. Its `before` and `after` describe the inbound
traffic that is allowed. A published port is one that is forwarded to an instance behind NAT.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, Final

from bettercompute.cli import output
from bettercompute.cli.client import ApiClient
from bettercompute.errors import Refused

__all__: list[str] = []

_NAMES_MAX: Final = 3
_RULE_FIELDS: Final = ("allow", "firewalls", "add_firewalls", "remove_firewalls")
_Change = Mapping[str, Any]


def preview_port_changes(client: ApiClient, instance: str, request: Mapping[str, Any]) -> list[_Change]:
    """Return what a request that is about to be sent does to an instance's open ports."""
    if not request.keys() & set(_RULE_FIELDS):
        return []
    settings = {name: request[name] for name in (*_RULE_FIELDS, "ssh_host_only") if name in request}
    try:
        change = client.post("/v1/firewall-previews", {"instance": instance, **settings})
    except Refused:  # the real request will report the same refusal, or the server is too old for previews
        return []
    # Do not warn that SSH closes if the request has --ssh-host-only, whose purpose is to close port 22.
    return [change | {"closes_ssh": change["closes_ssh"] and not request.get("ssh_host_only")}]


def summarize_port_changes(changes: Sequence[_Change]) -> list[str]:
    """Return a line for each group of instances that have the same ports open afterwards."""
    groups = defaultdict(list)
    for change in changes:
        groups[describe_open_ports(change["after"])].append(change)
    return [f"open on {_names(group)}: {text}" for text, group in groups.items()]


def describe_open_ports(inbound: Mapping[str, Any]) -> str:
    """Return the open ports as readable text."""
    return "all ports" if inbound["open"] == ["all"] else ", ".join(inbound["open"]) or "nothing"


def warn_of_risky_changes(changes: Sequence[_Change]) -> None:
    """Warn of changes that are usually unintended."""
    if locked_out := [change for change in changes if change["closes_ssh"]]:
        output.note(f"warning: this closes port 22 (SSH) of {_names(locked_out)}: allow tcp/22 to keep it open")
    if exposed := [change for change in changes if change["opens_everything"]]:
        output.note(f"warning: this opens all ports of {_names(exposed)} to everybody")
    for change in changes:
        before, after = (change[when]["published"] for when in ("before", "after"))
        if ports := [port for port in after if port not in before]:
            output.note(
                f"warning: {change['name']} publishes {', '.join(ports)}, which is open to everybody without a rule: "
                "close it with `better-compute instances set NAME --unpublish`"
            )


def warn_if_ssh_closed(instances: Sequence[Mapping[str, Any]]) -> None:
    """Warn if the rules of new instances leave SSH out."""
    inbound = instances[0].get("inbound")
    # The instances come from one request, so the first stands for all. `public`: it has a public IP address.
    if inbound and inbound["public"] and inbound["ssh"] == "closed" and not instances[0]["ssh_host_only"]:
        output.note(f"warning: port 22 (SSH) of {_names(instances)} is closed: allow tcp/22 to open it")


def _names(named: Sequence[Mapping[str, Any]]) -> str:
    more = f" and {len(named) - _NAMES_MAX:,} more" if len(named) > _NAMES_MAX else ""
    return ", ".join(item["name"] for item in named[:_NAMES_MAX]) + more
