"""`better-compute spec`: get, set and compare a node's desired state, and show its progress.

The desired state is one document, the node's *spec*, which consists of sections such as `host` and `daemon`. Each
change gives the spec a new *generation*, its version number. See docs/fleet/desired-state.md.
"""

from __future__ import annotations

from typing import Annotated, Any

import typer

from bettercompute.cli import output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.durations import parse_duration_ms
from bettercompute.cli.json_arguments import read_object, read_spec_part
from bettercompute.cli.options import Api, Json, Wide
from bettercompute.cli.spec_diff import SpecChange, differences, print_differences
from bettercompute.cli.tables import Column
from bettercompute.cli.times import dated, relative
from bettercompute.cli.waiting import deadline, poll_until

app = typer.Typer(no_args_is_help=True, help="Desired state of nodes.")

SPEC_BYTES_MAX = 2 << 20
POLL_S = 0.5
# The states that end a wait. `parked`: the node cannot apply the spec. `replaced`: there is a newer generation.
SETTLED = frozenset({"applied", "parked", "replaced"})

Generation = Annotated[int | None, typer.Option(min=1, help="An older generation. Default: the newest.")]


@app.command("show")
@app.command("get", hidden=True)
def get(node_id: str, generation: Generation = None, api: Api = None, json: Json = False) -> None:
    """Show the desired state of a node, and the status of each section."""
    status = output.run(lambda: ApiClient.from_environment(api).get(_path(node_id), generation=generation))
    if json:
        output.print_json(status)
        return
    _print_status(status)
    output.console.print_json(data=status["spec"])


@app.command("set")
def set_spec(
    node_id: str,
    spec: Annotated[str, typer.Argument(help="JSON, @FILE, or - for standard input. With --section: null removes it.")],
    section: Annotated[
        str | None, typer.Option(help="Set only this section, or a part such as host.telemetry or daemon.log_level.")
    ] = None,
    expect: Annotated[
        int | None, typer.Option(min=0, help="Refuse if the spec was set after this generation. Default: the newest.")
    ] = None,
    why: Annotated[str, typer.Option(help="The reason, for the audit log and the history.")] = "",
    dry_run: Annotated[bool, typer.Option(help="Check it and show what would change; set nothing.")] = False,
    wait: Annotated[
        str | None, typer.Option(help="Wait up to this long, e.g. 30s, until the node has applied it.")
    ] = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Set the desired state of a node: the whole spec, or one section with --section."""
    value = read_spec_part(spec, section=section, limit_bytes=SPEC_BYTES_MAX, null=section is not None)
    wait_ms = None if wait is None else parse_duration_ms(wait, option="--wait")
    client = output.run(lambda: ApiClient.from_environment(api))
    before = output.run(lambda: client.get(_path(node_id)))
    body = {"expected_generation": before["generation"] if expect is None else expect, "why": why, "dry_run": dry_run}
    if section is not None:
        result = output.run(lambda: client.patch(_path(node_id), {**body, "sections": {section: value}}))
    else:
        result = output.run(lambda: client.put(_path(node_id), {**body, "spec": value}))
    # A change that needs approval comes with a batch for the approvers to sign.
    if batch_id := result.get("approval_batch_id"):
        output.note(
            f"APPROVAL_REQUIRED: unless the node was allowed this value before, it waits for approvers: "
            f"better-compute approve {batch_id}"
        )
    status = None
    if wait_ms is not None and not dry_run:
        status = output.run(lambda: _wait(client, node_id, result["generation"], until_s=deadline(wait_ms)))
    if json:
        output.print_json(
            result if status is None else {**result, "state": status["state"], "sections": status["sections"]}
        )
    else:
        _print_result(result, differences(before["spec"], result["spec"]))
        if status is not None:
            _print_status(status)
    if status is not None and (_is_replaced(status, result["generation"]) or status["state"] != "applied"):
        output.fail(_why_not_applied(status, result["generation"], waited=wait or ""))


@app.command("diff")
def diff(
    node_id: str,
    from_generation: Annotated[
        int | None, typer.Option("--from", min=1, help="Default: the one before the newest.")
    ] = None,
    to_generation: Annotated[int | None, typer.Option("--to", min=1, help="Default: the newest.")] = None,
    against: Annotated[
        str | None, typer.Option(help="A whole spec that is not set yet: JSON, @FILE or -, in place of --to.")
    ] = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Show what differs between two generations, or between the newest and a spec that is not set yet."""
    if against is not None and to_generation is not None:
        output.fail("give --to or --against, not both", code=output.EXIT_USAGE)
    draft = None if against is None else read_object(against, name="--against", limit_bytes=SPEC_BYTES_MAX)
    client = output.run(lambda: ApiClient.from_environment(api))
    before, after = output.run(
        lambda: _read_both_sides(
            client, node_id, from_generation=from_generation, to_generation=to_generation, draft=draft
        )
    )
    changes = differences(before["spec"], after["spec"])
    if json:
        output.print_json(
            {
                "node_id": node_id,
                "from": before["generation"],
                "to": after["generation"],
                "changes": [change.as_json() for change in changes],
            }
        )
        return
    print_differences(changes, title=f"{_label(before)} -> {_label(after)}")


@app.command("history")
def history(node_id: str, api: Api = None, json: Json = False, wide: Wide = False) -> None:
    """List the generations that are kept, newest first."""
    items = output.run(lambda: _history(ApiClient.from_environment(api), node_id))
    if json:
        output.print_json_lines(items)
        return
    output.print_table(
        ("generation", Column(name="set", show=relative), "by", "changed", Column(name="why", text=True)),
        [
            (item["generation"], item["issued_at"], item["issued_by"], output.cell(item["changed"]), item["why"])
            for item in items
        ],
        wide=wide,
        empty=f"{node_id} has never had a spec: set one with `better-compute specs set`",
    )


def _path(node_id: str) -> str:
    return f"{path_of('nodes', node_id)}/spec"


def _history(client: ApiClient, node_id: str) -> list[Any]:
    found: list[Any] = []
    before: int | None = None
    while True:
        page = client.get(f"{_path(node_id)}/history", before=before)
        found += page["items"]
        before = page["next"]
        if before is None:
            return found


def _read_both_sides(
    client: ApiClient,
    node_id: str,
    *,
    from_generation: int | None,
    to_generation: int | None,
    draft: dict[str, Any] | None,
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the old and the new side of a diff, each with a `generation` and a `spec`.

    The generation is None for a `draft` (the spec of --against), and 0 if there is no older spec.
    """
    nothing: dict[str, Any] = {"generation": 0, "spec": {}}
    after = client.get(_path(node_id), generation=to_generation)
    if draft is not None:
        before = after if from_generation is None else client.get(_path(node_id), generation=from_generation)
        validated = client.put(_path(node_id), {"spec": draft, "dry_run": True})
        return before, {"generation": None, "spec": validated["spec"]}
    if from_generation is None:
        # A node without a spec has generation 0, but `before` must be at least 1.
        older = client.get(f"{_path(node_id)}/history", before=max(1, after["generation"]), limit=1)["items"]
        if not older:
            return nothing, after
        from_generation = older[0]["generation"]
    return client.get(_path(node_id), generation=from_generation), after


def _label(side: dict[str, Any]) -> str:
    if side["generation"] is None:
        return "not set yet"
    return f"generation {side['generation']}" if side["generation"] else "nothing"


def _wait(client: ApiClient, node_id: str, generation: int, *, until_s: float) -> Any:
    """Wait until this generation has settled on the node or the time is up, and return the node's status."""
    return poll_until(
        lambda: client.get(_path(node_id)),
        lambda status: _is_replaced(status, generation) or status["state"] in SETTLED,
        until_s=until_s,
        longest_s=POLL_S,
    )


def _is_replaced(status: dict[str, Any], generation: int) -> bool:
    """Return whether somebody has set a newer generation than this one."""
    # The control plane also raises `generation` whenever an instance on the node changes. `set_generation` leaves
    # those generations out. An older API does not report it.
    return bool(status.get("set_generation", status["generation"]) > generation)


def _why_not_applied(status: dict[str, Any], generation: int, *, waited: str) -> str:
    node_id = status["node_id"]
    if _is_replaced(status, generation):
        return f"generation {generation} of {node_id} was replaced by {status['generation']} meanwhile"
    if status["state"] == "parked":
        stuck = [
            f"{item['section'] or item['field_number']}: {item['message'] or item['reason']}"
            for item in status["sections"]
            if item["convergence"] != "converged"
        ]
        return f"{node_id} cannot apply generation {generation}: {'; '.join(stuck)}"
    return (
        f"{node_id} has not applied generation {generation} within {waited}, it is {status['state']}; it stays set: "
        f"`better-compute nodes show {node_id}` says whether the node is connected"
    )


def _print_result(result: dict[str, Any], changes: list[SpecChange]) -> None:
    has_spec = result["generation"] > 0
    if has_spec and not result["changed"]:
        output.console.print(
            f"{result['node_id']}: nothing to change, generation {result['generation']} is identical", markup=False
        )
        return
    title = f"{result['node_id']}: generation {result['before_generation']} -> {result['generation']}"
    if result["dry_run"]:
        title = f"{result['node_id']}: would change generation {result['before_generation']}; nothing was set"
    print_differences(changes, title=title)


def _print_status(status: dict[str, Any]) -> None:
    by_whom = f" by {status['issued_by']}" if status["issued_at"] and status["issued_by"] else ""
    output.print_facts(
        {
            "node": status["node_id"],
            "generation": status["generation"] or "none",
            "state": status["state"],
            "observed": status["observed_generation"],
            "applied": status["applied_generation"],
            "set": f"{dated(status['issued_at'])}{by_whom}" if status["issued_at"] else None,
            "why": status["why"],
        }
    )
    for item in status["sections"]:
        name = item["section"] or f"section {item['field_number']}"
        detail = " ".join(part for part in (item["reason"], item["message"]) if part)
        output.console.print(f"  {name:<10} {item['convergence']}  {output.one_line(detail)}".rstrip(), markup=False)
