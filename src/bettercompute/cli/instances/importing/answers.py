"""Have an instance's host probe which of the instance's IP addresses are reachable.

Before the cutover of an import, the original VM still has these addresses and replies. Afterwards the new guest does.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, Final

from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.waiting import deadline, poll_until
from bettercompute.delivery.commands import TERMINAL, CommandState
from bettercompute.errors import Unavailable
from bettercompute.protocol import capabilities
from bettercompute.protocol.kinds import PROBE_KIND

__all__: list[str] = []

_PROBE_TIMEOUT_MS: Final = 60_000
# The pause between probes grows to this, because the control plane stores each probe as a command.
_PAUSE_S_MAX: Final = 5.0


def probe_addresses(client: ApiClient, instance: Mapping[str, Any]) -> dict[str, bool]:
    """Return for each address whether it answers. Empty: the host is simulated, or its `bcd` cannot probe."""
    node_id = instance["node_id"]
    labels = {label["key"] for label in client.get(path_of("nodes", node_id))["labels"]}
    if capabilities.LABEL_PREFIX + capabilities.INSTANCE_PROBE not in labels:
        return {}
    request = {"kind": PROBE_KIND, "nodes": [node_id], "payload": {"allocation_id": instance["allocation_id"]}}
    [sent] = client.post("/v1/commands", request | {"not_after_ms": _PROBE_TIMEOUT_MS})["commands"]
    command = poll_until(
        lambda: client.get(path_of("commands", sent["id"])),
        lambda latest: CommandState[latest["state"].upper()] in TERMINAL,
        until_s=deadline(_PROBE_TIMEOUT_MS),
    )
    if command["state"] != "succeeded":
        why = command["message"] or f"the command {PROBE_KIND} is {command['state']}"
        raise Unavailable(f"{node_id} cannot ask whether the guest answers ({why}): fix that, or give --no-check")
    result = command["result"] or {}
    return dict.fromkeys(result.get("answering", ()), True) | dict.fromkeys(result.get("silent", ()), False)


def wait_for_addresses(
    client: ApiClient, instance: Mapping[str, Any], *, excused: Collection[str], wait_ms: int
) -> dict[str, bool]:
    """Probe until all addresses but the `excused` ones answer, or the time is up. Return the last result."""
    return poll_until(
        lambda: probe_addresses(client, instance),
        lambda found: set(list_unreachable_addresses(found)).issubset(excused),
        until_s=deadline(wait_ms),
        longest_s=_PAUSE_S_MAX,
    )


def list_unreachable_addresses(found: Mapping[str, bool]) -> list[str]:
    """Return the addresses that have not answered."""
    return [address for address, has_answered in found.items() if not has_answered]
