"""`better-compute rollouts`: apply changes to many nodes, a few at a time. See docs/fleet/rollouts.md.

The change is a command, a part of the nodes' spec (their desired configuration), an upgrade of the daemon `bcd`, or
work on physical machines. Canaries are the nodes that go first, and the soak is the time for which they are watched
before the other nodes start. A rollout that follows a selector stays open, and also changes nodes that match later. It
has caught up when only offline nodes are left.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from typing import Annotated, Any, Final

import typer

from bettercompute.cli import options, output, selector_hints, spec_preview
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.json_arguments import read_spec_part
from bettercompute.cli.live_output import RunProgress
from bettercompute.cli.node_names import fold
from bettercompute.cli.options import Api, Json, Wide
from bettercompute.cli.rollout_watch import (
    FINAL_STATES,
    MACHINE_TYPES,
    RolloutWatch,
    describe_step,
    follow_own_rollout,
    has_caught_up,
    ignore_ceph_hint,
    resume_hint,
)
from bettercompute.cli.run import RunOptions, begin_rollout, request_body
from bettercompute.cli.tables import Column
from bettercompute.cli.times import local, relative

app = typer.Typer(no_args_is_help=True, help="Apply changes to many nodes, a few at a time.")

SPEC_BYTES_MAX: Final = 2 << 20
# The most nodes that a message lists by name.
NAMED_MAX: Final = 3

Rollout = Annotated[str, typer.Argument(metavar="ROLLOUT", help="Its id, or a unique prefix.")]
AtOnce = Annotated[str, typer.Option(metavar="N|P%", help="At most this many nodes at once.")]
Canary = Annotated[str, typer.Option(metavar="N|P%|LABELS", help="These nodes go first; '' for none.")]
NotAfter = Annotated[str | None, typer.Option(help="Wait this long for offline nodes, at most 7d. Default: 24h.")]


@app.command("list")
def list_rollouts(
    limit: Annotated[int, typer.Option(help="How many, newest first.", min=1)] = 50,
    api: Api = None,
    json: Json = False,
    wide: Wide = False,
    following: Annotated[bool, typer.Option("--following", help="Only open rollouts that follow a selector.")] = False,
) -> None:
    """List rollouts, the newest first."""
    # `output.run` and `output.each` turn an error of a call or an iterator into a message and an exit code.
    client = output.run(lambda: ApiClient.from_environment(api))
    found = output.each(islice(client.pages("/v1/rollouts", following=following or None), limit))
    if json:
        output.print_json_lines(found)
        return
    output.print_table(
        (
            "rollout",
            "what",
            Column(name="state", state=True),
            "done",
            "failed",
            Column(name="begun", show=relative),
            "by",
            Column(name="message", text=True),
        ),
        (
            (
                item["rollout_id"],
                _describe_change(item),
                item["state"],
                f"{_done_count(item)}/{item['nodes']['total']}",
                item["nodes"]["failed"],
                item["created_at"],
                item["created_by"],
                item["message"],
            )
            for item in found
        ),
        order=("rollout", "state", "what", "done", "failed", "begun", "message", "by"),
        wide=wide,
        empty="no rollout follows a selector: `better-compute rollouts spec --follow` begins one"
        if following
        else "no rollouts: `better-compute run inventory.refresh --all --max-concurrency 1` begins one",
    )


@app.command()
def show(rollout: Rollout, api: Api = None, json: Json = False) -> None:
    """Show a rollout's progress, and what it waits for."""
    client = output.run(lambda: ApiClient.from_environment(api))
    status = output.run(lambda: client.get(path_of("rollouts", rollout)))
    if json:
        output.print_json(status)
        return
    _print_status(client, status)
    _print_reasons(client, status, state="failed", style="red")


@app.command()
def nodes(
    rollout: Rollout,
    state: Annotated[
        str | None, typer.Option(help="Only these: waiting, running, succeeded, failed, cancelled or skipped.")
    ] = None,
    api: Api = None,
    json: Json = False,
    wide: Wide = False,
) -> None:
    """List the nodes of a rollout, and why each waits or has failed."""
    client = output.run(lambda: ApiClient.from_environment(api))
    found = output.each(client.pages(f"{path_of('rollouts', rollout)}/nodes", state=state))
    if json:
        output.print_json_lines(found)
        return
    output.print_table(
        ("node", Column(name="state", state=True), Column(name="reason", text=True), "command"),
        ((node["node_id"], node["state"], _describe_reason(node), node["command_id"] or "") for node in found),
        order=("node", "state", "reason", "command"),
        wide=wide,
        empty="no node is in this state" if state else "no nodes",
    )


@app.command()
def watch(rollout: Rollout, api: Api = None, json: Json = False) -> None:
    """Follow a rollout to its end; Ctrl-C only stops watching. Exit code 0 if it has succeeded."""
    client = output.run(lambda: ApiClient.from_environment(api))
    watcher = RolloutWatch(client, output.run(lambda: client.get(path_of("rollouts", rollout))), steps=not json)
    counts = watcher.rollout["nodes"]
    with RunProgress(
        counts["waiting"] + counts["running"], kind=_describe_change(watcher.rollout), quiet=json
    ) as progress:
        output.run(lambda: watcher.follow(progress))
    finish(client, watcher.rollout, json=json)


@app.command()
def pause(rollout: Rollout, api: Api = None, json: Json = False) -> None:
    """Start no more nodes until the rollout is resumed. Work in progress continues."""
    _send_action(rollout, "pause", {}, api=api, json=json)


@app.command()
def resume(
    rollout: Rollout,
    retry_failed: Annotated[bool, typer.Option("--retry-failed", help="Retry the nodes that have failed.")] = False,
    max_concurrency: Annotated[
        str | None, typer.Option(metavar="N|P%", help="At most this many nodes at once. Default: as before.")
    ] = None,
    max_failures: Annotated[
        str | None, typer.Option(metavar="N|P%", help="Halt when more nodes than this have failed. Default: as before.")
    ] = None,
    api: Api = None,
    json: Json = False,
    ignore_ceph: Annotated[
        bool, typer.Option("--ignore-ceph", help="Reboot Ceph servers also while Ceph is degraded. VMs may hang.")
    ] = False,
) -> None:
    """Resume a paused or halted rollout despite earlier failures. A running rollout only gets the new limits.

    If it needs approval, its limits can only be lowered, and its failures keep counting.
    """
    limits = {"max_concurrency": max_concurrency, "max_failures": max_failures}
    body = {"retry_failed": retry_failed} | {name: text for name, text in limits.items() if text is not None}
    if ignore_ceph:  # an older control plane refuses the field
        body["ignore_ceph"] = True
    _send_action(rollout, "resume", body, api=api, json=json)


@app.command()
def cancel(rollout: Rollout, api: Api = None, json: Json = False) -> None:
    """Stop the rollout permanently. Work in progress continues; `commands cancel --batch` ends that, too."""
    _send_action(rollout, "cancel", {}, api=api, json=json)


@app.command()
def exclude(
    rollout: Rollout,
    node: Annotated[str, typer.Argument(metavar="NODE", help="Its id.")],
    api: Api = None,
    json: Json = False,
) -> None:
    """Take a node out of a rollout. It is skipped if it waits, not retried if it failed, and no longer watched."""
    _send_action(rollout, "exclude", {"node_id": node}, api=api, json=json)


@app.command()
def spec(
    value: Annotated[str, typer.Argument(metavar="SPEC", help="JSON, @FILE, or - for standard input.")],
    section: Annotated[
        str | None,
        typer.Option(help="SPEC is this section, or a part such as daemon.log_level. Default: sections by name."),
    ] = None,
    node: options.Node = None,
    selector: options.Selector = None,
    all_nodes: options.AllNodes = False,
    max_concurrency: AtOnce = "10%",
    max_failures: options.MaxFailures = None,
    canary: Canary = "1",
    soak: options.Soak = None,
    window: options.Window = None,
    not_after: NotAfter = None,
    why: Annotated[str, typer.Option(help="The reason, for the audit log and the history of each spec.")] = "",
    detach: options.Detach = False,
    api: Api = None,
    json: Json = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Show what would change on the nodes; set nothing.")
    ] = False,
    pause: options.Pause = None,
    watch: options.Watch = None,
    follow: Annotated[
        bool, typer.Option("--follow", help="Keep the rollout open, and apply it to nodes that match later.")
    ] = False,
) -> None:
    """Set sections of the spec on many nodes. Nodes that have them already are skipped; other sections stay."""
    content = read_spec_part(value, section=section, limit_bytes=SPEC_BYTES_MAX)
    run_options = RunOptions(
        node=node,
        selector=selector,
        all_nodes=all_nodes,
        max_concurrency=max_concurrency,
        max_failures=max_failures,
        canary=canary,
        soak=soak,
        pause=pause,
        watch=watch,
        window=window,
        not_after=not_after,
    )
    change = {"sections": content if section is None else {section: content}, "why": why}
    if follow:  # an older control plane refuses the field
        change["follow"] = True
    body = request_body(run_options) | change
    client = output.run(lambda: ApiClient.from_environment(api))
    if dry_run:
        output.run(lambda: spec_preview.print_preview(client, body, json=json))
        return
    output.run(lambda: spec_preview.warn_of_removals(client, body))
    _begin(change, run_options, detach=detach, api=api, json=json)


@app.command()
def upgrade(
    version: Annotated[str, typer.Argument(help="A version from `releases list`. An older one rolls back.")],
    node: options.Node = None,
    selector: options.Selector = None,
    all_nodes: options.AllNodes = False,
    max_concurrency: AtOnce = "10%",
    max_failures: options.MaxFailures = None,
    canary: Canary = "1",
    soak: options.Soak = None,
    window: options.Window = None,
    timeout: Annotated[
        str | None, typer.Option(help="A node rolls back if the new version has no session by then. Default: 30m.")
    ] = None,
    not_before: options.NotBefore = None,
    not_after: NotAfter = None,
    why: Annotated[str, typer.Option(help="The reason, for the audit log.")] = "",
    detach: options.Detach = False,
    api: Api = None,
    json: Json = False,
    pause: options.Pause = None,
    watch: options.Watch = None,
    dry_run: options.DryRun = False,
) -> None:
    """Upgrade bcd on many nodes. It skips nodes that already run the version, are pinned or have no release keys."""
    run_options = RunOptions(
        node=node,
        selector=selector,
        all_nodes=all_nodes,
        max_concurrency=max_concurrency,
        max_failures=max_failures,
        canary=canary,
        soak=soak,
        pause=pause,
        watch=watch,
        window=window,
        timeout=timeout,
        not_before=not_before,
        not_after=not_after,
    )
    if dry_run:
        _preview_upgrade(ApiClient.from_environment(api), request_body(run_options), version, json=json)
    else:
        _begin({"version": version, "why": why}, run_options, detach=detach, api=api, json=json)


def _preview_upgrade(client: ApiClient, body: dict[str, Any], version: str, *, json: bool) -> None:
    if version not in {release["version"] for release in client.get("/v1/releases")["items"]}:
        output.fail(f"there is no release {version}: `better-compute releases list` shows them", code=output.EXIT_USAGE)
    # Preview a kind of command that every node supports, just to learn which nodes are selected.
    preview = selector_hints.post(client, "/v1/commands/preview", body | {"kind": "inventory.refresh"})
    chosen = {node["node_id"] for node in preview["nodes"]}
    rows = [
        {"node_id": node["node_id"], "state": node["state"], "version": node["session"]["daemon_version"]}
        for node in client.pages("/v1/nodes")
        if node["node_id"] in chosen
    ]
    if json:
        output.print_json_lines(rows)
        return
    output.print_table(("node", "state", "runs"), (tuple(row.values()) for row in rows), wide=True, empty="no nodes")
    to_change = output.pluralize(sum(row["version"] != version for row in rows), "node")
    output.note(
        f"{version} would go to {to_change}, except those that are pinned or have no release keys; nothing was sent"
    )


def _begin(change: dict[str, Any], run_options: RunOptions, *, detach: bool, api: str | None, json: bool) -> None:
    body = request_body(run_options) | change
    client = output.run(lambda: ApiClient.from_environment(api))
    rollout = output.run(lambda: begin_rollout(client, body, run_options))
    if rollout.get("follows") and not rollout["nodes"]["total"]:
        hint = output.run(lambda: selector_hints.likely_label(client, rollout["follows"]))
        output.note("; ".join(filter(None, ("no node matches the selector yet", hint))))
    if rollout["approvals_required"]:
        version = rollout["version"]  # empty for a change of the spec
        why = f"{version} is a downgrade for some of these nodes" if version else "this value acts as root on the nodes"
        output.note(
            f"APPROVAL_REQUIRED: {why}, and approvers must sign before any node gets it: "
            f"better-compute approve {rollout['rollout_id']}"
        )
    if not detach:
        finish(client, output.run(lambda: follow_own_rollout(client, rollout, quiet=json)), json=json)
    elif json:
        output.print_json(rollout)
    else:
        output.console.print(rollout["rollout_id"], markup=False)


def _send_action(rollout: str, action: str, body: dict[str, Any], *, api: str | None, json: bool) -> None:
    client = output.run(lambda: ApiClient.from_environment(api))
    status = output.run(lambda: client.post(path_of("rollouts", rollout, action), body))
    if json:
        output.print_json(status)
    else:
        _print_status(client, status)
        if status["state"] == "running":
            output.note(f"to follow it: better-compute rollouts watch {status['rollout_id']}")
        elif status["state"] == "cancelled" and status["nodes"]["running"] and status["kind"]:
            stop = f"better-compute commands cancel --batch {status['rollout_id']}"
            output.note(f"running commands go on: `{stop}` stops them")


def finish(client: ApiClient, rollout: dict[str, Any], *, json: bool) -> None:
    """Print a rollout's outcome and its failed nodes, and exit with the matching code."""
    is_for_machines = rollout["type"] in MACHINE_TYPES
    machines = output.each(
        client.pages(f"{path_of('rollouts', rollout['rollout_id'])}/nodes") if is_for_machines else ()
    )
    if json:
        output.print_json(rollout | {"machines": list(machines)} if is_for_machines else rollout)
    else:
        _print_status(client, rollout)
        _print_differences(machines)
        _print_reasons(client, rollout, state="skipped", style="yellow")
        _print_reasons(client, rollout, state="failed", style="red")
    # A rollout that follows a selector stays open, so for it, catching up without a failure counts as success.
    has_succeeded = rollout["state"] == "succeeded" or (not rollout["nodes"]["failed"] and has_caught_up(rollout))
    if not has_succeeded:
        raise typer.Exit(output.EXIT_FAILED)
    is_upgrade = bool(rollout["version"])
    if is_upgrade and rollout["nodes"]["skipped"]:
        skipped = output.each(client.pages(f"{path_of('rollouts', rollout['rollout_id'])}/nodes", state="skipped"))
        # Fail for nodes that cannot upgrade, but not for pinned ones, which the operator holds back on purpose.
        if unable := [node["node_id"] for node in skipped if node["reason"].endswith("unsupported")]:
            output.fail(f"{fold(unable)} cannot take {rollout['version']}: fix the cause there, and upgrade again")


def _print_differences(machines: Iterable[dict[str, Any]]) -> None:
    """Print how the hardware of each machine differs from its previous inspection."""
    for node in machines:
        for difference in node["differences"]:
            output.console.print(output.one_line(f"{node['node_id']}: {difference}"), style="yellow", markup=False)


def _print_reasons(client: ApiClient, rollout: dict[str, Any], *, state: str, style: str) -> None:
    """Print the nodes that are in `state`, with one line for each reason."""
    if not rollout["nodes"][state]:
        return
    nodes_by_reason: dict[str, list[str]] = {}
    for node in output.each(client.pages(f"{path_of('rollouts', rollout['rollout_id'])}/nodes", state=state)):
        nodes_by_reason.setdefault(_describe_reason(node), []).append(node["node_id"])
    for why, names in nodes_by_reason.items():
        output.console.print(output.one_line(f"{fold(names)}: {why}"), style=style, markup=False)


def _print_status(client: ApiClient, rollout: dict[str, Any]) -> None:
    output.console.print(output.one_line(_headline(rollout)), markup=False)
    if rollout["state"] not in FINAL_STATES:
        output.console.print(output.one_line(_describe_next(client, rollout)), markup=False)
    if offline := rollout.get("offline_after_change"):
        output.console.print(f"{fold(offline)}: offline since the change", style="yellow", markup=False)
    if error := rollout.get("step_error"):
        output.console.print(output.one_line(f"its next step keeps failing: {error}"), style="red", markup=False)


def _headline(rollout: dict[str, Any]) -> str:
    """Summarize the change, its author and its progress."""
    counts = rollout["nodes"]
    parts = [f"{counts['succeeded']} of {counts['total']} succeeded"]
    parts += [f"{counts[name]} {name}" for name in ("skipped", "failed", "cancelled", "running") if counts[name]]
    if counts["waiting"]:
        parts.append(f"{counts['waiting']} waiting" + (f" ({counts['away']} offline)" if counts["away"] else ""))
    return f"{_describe_change(rollout)} by {rollout['created_by']}, {rollout['state']}: {', '.join(parts)}"


def _describe_next(client: ApiClient, rollout: dict[str, Any]) -> str:
    """Describe what must happen before the next node starts, and how many failures halt the rollout."""
    rollout_id = rollout["rollout_id"]
    if rollout["state"] != "running":
        return f"{rollout['message']}; {resume_hint(rollout)}"
    if has_caught_up(rollout):  # it follows a selector, and only offline nodes are left
        return (
            f"next node: when one {'connects or ' if rollout['nodes']['waiting'] else ''}comes to match; "
            f"{_describe_halt(rollout)}; `better-compute rollouts cancel {rollout_id}` ends it"
        )
    if rollout["waits_for"] == "ceph" and not rollout["nodes"]["waiting"]:
        return f"every node was started, but {rollout['message']}; {ignore_ceph_hint(rollout)}"
    moment = f"{local(rollout['waits_until'])} ({relative(rollout['waits_until'])})" if rollout["waits_until"] else ""
    match rollout["waits_for"]:
        case "approval":
            when = f"when approvers have signed: better-compute approve {rollout_id}"
        case "dispatch-paused":
            when = f"after `better-compute dispatch resume`, because {rollout['message']}"
        case "recovery":
            when = "when you resume it, or the database turns out to have lost nothing: better-compute recovery list"
        case "ceph":
            when = f"when Ceph can spare a server ({rollout['message']}); {ignore_ceph_hint(rollout)}"
        case "failover":
            when = f"when the failover has finished ({rollout['message']})"
        case "changed-nodes":
            when = "when the changed nodes and their VMs are back, or have failed"
        case "not-before" | "pause":
            when = moment
        case "window":
            when = f"{moment}, when the window opens" if moment else "never: the window does not open for long enough"
        case "soak":
            when = f"{moment}, if the canaries stay healthy"
        case "canaries" if not rollout["nodes"]["running"]:
            when = "when a canary connects"
        case "nodes" if not rollout["nodes"]["running"]:
            when = f"when one of them is available: better-compute rollouts nodes {rollout_id} --state waiting"
        case _ if not rollout["nodes"]["running"]:
            when = "now"
        case _:
            when = f"when {_running_nodes(client, rollout_id)} has ended"
    return f"next node: {when}; {_describe_halt(rollout)}" if rollout["nodes"]["waiting"] else "every node was started"


def _describe_halt(rollout: dict[str, Any]) -> str:
    """Say which failure halts the rollout. Like the headline, the count includes failures before a resume."""
    failed = rollout["nodes"]["failed"]
    # How many more failures are tolerated. The one after them halts the rollout.
    failures_left = rollout.get("failures_left", rollout["max_failures"])
    if failures_left < 0:
        return "halts now"
    if failures_left == 0:
        return "halts at the next failure" if failed else "halts at the 1st failure"
    at_failure = f"at the {_ordinal(failed + failures_left + 1)} failure"
    if rollout.get("canaries_left"):
        return f"halts if a canary fails, or {at_failure}"
    return f"halts {at_failure}"


def _running_nodes(client: ApiClient, rollout_id: str) -> str:
    path = f"{path_of('rollouts', rollout_id)}/nodes"
    page = output.run(lambda: client.get(path, state="running", limit=NAMED_MAX + 1))
    running = [node["node_id"] for node in page["items"]]
    return " or ".join(running) if 0 < len(running) <= NAMED_MAX else "one of the running nodes"


def _ordinal(number: int) -> str:
    ending = "th" if number % 100 in {11, 12, 13} else {1: "st", 2: "nd", 3: "rd"}.get(number % 10, "th")
    return f"{number}{ending}"


def _describe_change(rollout: dict[str, Any]) -> str:
    if rollout["type"] in MACHINE_TYPES:
        return f"{rollout['type']} {rollout['image']}".rstrip()
    if rollout["version"]:
        return f"upgrade to {rollout['version']}"
    # `follows` is the selector that the rollout follows. Empty: all nodes. None: it follows none.
    following = "" if rollout.get("follows") is None else f" following {rollout['follows'] or 'all nodes'}"
    # `kind` is the kind of the command, and is empty for a change of the spec.
    return str(rollout["kind"]) or f"spec {', '.join(rollout['sections'])}{following}"


def _done_count(rollout: dict[str, Any]) -> int:
    return int(rollout["nodes"]["succeeded"] + rollout["nodes"]["skipped"])


def _describe_reason(node: dict[str, Any]) -> str:
    # Do not repeat the reason if the message begins with it, as in "excluded by anna".
    if node["message"].startswith(f"{node['reason']} by "):
        return str(node["message"])
    step = describe_step(node) if node["state"] == "running" else ""
    return ": ".join(part for part in (step, node["reason"], node["message"]) if part)
