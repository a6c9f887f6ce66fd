"""`nodes label`, `lock` and `unlock` for many nodes: targets, confirmation and a single request."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, Any, Final

import typer

from bettercompute.cli import confirmation, node_names, output, selector_hints
from bettercompute.cli.client import ApiClient
from bettercompute.errors import Refused

__all__ = ["DryRun", "NodeGroup", "Nodes", "change", "targets_of"]

# A change to more nodes than this needs confirmation.
UNCONFIRMED_NODES_MAX: Final = 100
NAMES_CHARACTERS_MAX: Final = 200
# The API's reason code for an unknown route.
UNKNOWN_ROUTE_REASON: Final = "http"

Nodes = Annotated[str | None, typer.Argument(help="A node's id, a,b,c or web-[1-40].")]
DryRun = Annotated[bool, typer.Option("--dry-run", help="List the nodes and change nothing.")]


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeGroup:
    """The nodes that a command names, and how to treat them."""

    targets: dict[str, Any]
    """The request field that selects the nodes: `nodes`, `selector` or `all`."""
    dry_run: bool
    yes: bool
    json: bool

    @property
    def only_node(self) -> str | None:
        """Return the node's id if exactly one is named and this is no dry run.

        The caller then uses the API route for a single node, whose response has the node's details.
        """
        nodes: list[str] = self.targets.get("nodes", [])
        return nodes[0] if len(nodes) == 1 and not self.dry_run else None


def targets_of(names: Sequence[str | None], *, selector: str | None, all_nodes: bool) -> dict[str, Any]:
    """Return the targets as the API takes them. Exits unless they are given in exactly one way."""
    try:
        nodes = [name for text in names for name in node_names.unfold(text or "")]
    except ValueError as error:
        output.fail(str(error), code=output.EXIT_USAGE)
    if [bool(nodes), selector is not None, all_nodes].count(True) != 1:
        output.fail(
            "name the nodes: by id, with --selector LABELS or with --all; one of the three. `better-compute nodes "
            "list` shows them",
            code=output.EXIT_USAGE,
        )
    if nodes:
        return {"nodes": nodes}
    return {"all": True} if all_nodes else {"selector": selector}


def change(client: ApiClient, verb: str, body: dict[str, Any], group: NodeGroup, *, done: str) -> None:
    """Label, lock or unlock all nodes in one request, as `verb` says, and print the result. `done` is its past form."""
    targets = group.targets
    if group.dry_run or confirmation.should_prompt(yes=group.yes):
        preview = _post(client, verb, body | targets | {"dry_run": True})
        nodes = preview["nodes"]
        if group.dry_run:
            _note_locks(preview, verb)
            _print_preview(nodes, verb, json=group.json)
            return
        _confirm_if_risky(preview, verb)
        targets = {"nodes": nodes}  # change only the previewed nodes, even if more match by now
    answer = _post(client, verb, body | targets)
    unchanged = set(answer["unchanged"])
    if group.json:
        for node_id in answer["nodes"]:
            output.print_json({"node_id": node_id, "changed": node_id not in unchanged})
    else:
        changed = [node_id for node_id in answer["nodes"] if node_id not in unchanged]
        output.console.print(f"{done} {_describe_nodes(changed)}", markup=False)
        if unchanged and verb == "unlock":
            output.note(f"not locked before: {_describe_nodes(answer['unchanged'])}")
    _note_locks(answer, verb)


def _confirm_if_risky(preview: dict[str, Any], verb: str) -> None:
    nodes = preview["nodes"]
    # `nodes_by_reason` groups the locked nodes by the reason given for their lock. With several reasons, the user
    # may be lifting locks that were set for another purpose.
    if verb == "unlock" and len(preview["nodes_by_reason"]) > 1:
        _note_locks(preview, verb)
        confirmation.confirm_nodes(f"this unlocks {_describe_nodes(nodes)}, whatever their reasons", len(nodes))
    elif len(nodes) > UNCONFIRMED_NODES_MAX:
        confirmation.confirm_nodes(f"this {verb}s {_describe_nodes(nodes)}", len(nodes))


def _note_locks(answer: dict[str, Any], verb: str) -> None:
    """Print the existing locks by reason: those that `lock` leaves unchanged, or those that `unlock` lifts.

    For `unlock`, nothing is printed if all locks have the same reason.
    """
    nodes_by_reason = answer["nodes_by_reason"]
    if verb == "unlock" and len(nodes_by_reason) <= 1:
        return
    for reason, nodes in nodes_by_reason.items():
        why = f'for "{reason}"' if reason else "without a reason"
        action = f"lifting the lock {why} from" if verb == "unlock" else f"keeping the earlier lock {why} on"
        output.note(output.one_line(f"{action} {_describe_nodes(nodes)}"))


def _post(client: ApiClient, verb: str, body: dict[str, Any]) -> Any:
    def ask() -> Any:
        try:
            return selector_hints.post(client, f"/v1/nodes/{verb}", body)
        except Refused as refusal:
            if refusal.reason != UNKNOWN_ROUTE_REASON:
                raise
            output.fail(f"the control plane runs an older release, which {verb}s one node at a time: name one node")

    return output.run(ask)


def _print_preview(nodes: Sequence[str], verb: str, *, json: bool) -> None:
    for node_id in nodes:
        if json:
            output.print_json({"node_id": node_id, "changed": False})
        else:
            output.console.print(node_id, markup=False)
    output.note(f"this would {verb} {output.pluralize(len(nodes), 'node')}; nothing was changed")


def _describe_nodes(nodes: Sequence[str]) -> str:
    names = node_names.fold(nodes)
    if len(names) > NAMES_CHARACTERS_MAX:
        names = f"{', '.join(nodes[:3])} and {len(nodes) - 3:,} more"
    return output.pluralize(len(nodes), "node") + (f": {names}" if names else "")
