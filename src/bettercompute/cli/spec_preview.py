"""Show what a spec rollout would change, and warn of the settings that it removes.

A spec is a node's desired state, and consists of sections. A spec rollout sets sections on many nodes. Setting a whole
section removes each setting that the new value omits.
"""

from __future__ import annotations

from typing import Any

from bettercompute.cli import output, selector_hints
from bettercompute.cli.client import ApiClient
from bettercompute.cli.node_names import fold
from bettercompute.cli.spec_diff import differences, print_differences
from bettercompute.errors import Refused
from bettercompute.protocol.statuses import Status

__all__ = ["print_preview", "warn_of_removals"]


def print_preview(client: ApiClient, body: dict[str, Any], *, json: bool) -> None:
    """Print what the rollout request `body` would change, once for each group of nodes with the same change."""
    preview = _request_preview(client, body)
    if json:
        output.print_json(preview)
        return
    for group in preview["groups"]:
        print_differences(differences(group["before"], group["after"]), title=fold(group["nodes"]))
    if preview["other_nodes"]:
        output.note(f"not shown, because their specs differ in further ways: {fold(preview['other_nodes'])}")
    _print_removals(preview, verb="would remove")
    output.note("nothing was set")


def warn_of_removals(client: ApiClient, body: dict[str, Any]) -> None:
    """Name the settings that a rollout of whole sections removes."""
    # A dotted name, such as `daemon.log_level`, sets only a part of a section and leaves the rest alone.
    if all("." in part for part in body["sections"]):
        return
    try:
        _print_removals(_request_preview(client, body), verb="removes")
    except Refused as refusal:
        # NOT_FOUND has two causes, and both can be ignored: an older control plane has no previews, or a node is
        # unknown, which the rollout request will report.
        if refusal.status != Status.NOT_FOUND:
            raise


def _request_preview(client: ApiClient, body: dict[str, Any]) -> Any:
    request = {name: value for name, value in body.items() if name in {"sections", "nodes", "selector", "all"}}
    return selector_hints.post(client, "/v1/specs/preview", request)


def _print_removals(preview: dict[str, Any], *, verb: str) -> None:
    for setting, nodes in preview["removed"].items():
        output.note(f"this {verb} {setting} from {fold(nodes)}")
    if preview["removed"]:
        output.note("to keep the other settings of a section, set only one, as in --section daemon.log_level")
