"""`better-compute run`: run a command on nodes, all at once or a few at a time, and wait for the results.

The control plane drives a rolling run as a rollout. A control plane of the first release has no rollouts, so the CLI
then drives the run itself with `batch_run`.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Annotated, Any

import typer

from bettercompute.cli import confirmation, node_names, options, output, selector_hints
from bettercompute.cli.batch_run import (
    RESTART_S,
    STOP_S,
    TERMINAL,
    Rolling,
    Run,
    patiently,
    resumed,
    share_of,
    stop_rest,
    take_step,
)
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.durations import format_age, parse_duration_ms
from bettercompute.cli.json_arguments import read_object
from bettercompute.cli.live_output import Live, LiveOutput, Progress
from bettercompute.cli.options import Api, Json
from bettercompute.cli.results import print_outcome
from bettercompute.cli.rollout_watch import follow_begun, read_end
from bettercompute.errors import Refused
from bettercompute.protocol.limits import MAX_NOT_AFTER_MS, MAX_TIMEOUT_MS
from bettercompute.protocol.statuses import Status
from bettercompute.system import system_world

PAYLOAD_BYTES_MAX = 1 << 20
# The long-poll timeout, and the shorter one that keeps live output fresh.
WAIT_MS = 10_000
LIVE_WAIT_MS = 500
# The poll interval while the run awaits approval.
APPROVAL_WAIT_MS = 2_000
NAMED_MAX = 10
# The reason with which the API refuses a path that it does not have.
NO_ROUTE = "http"


@dataclass(frozen=True, slots=True, kw_only=True)
class RunOptions:
    """On which nodes a command runs, when, and on how many at once: the options that `run` and `script` share."""

    node: Sequence[str] | None
    selector: str | None
    all_nodes: bool
    timeout: str | None = None
    not_before: str | None = None
    not_after: str | None = None
    max_concurrency: str | None = None
    max_failures: str | None = None
    canary: str | None = None
    soak: str | None = None
    window: str | None = None
    unbatched: bool = False
    dry_run: bool = False
    detach: bool = False
    yes: bool = False
    json: bool = False

    @property
    def is_rollout(self) -> bool:
        """Return whether the run needs a rollout, rather than starting all nodes at once."""
        return any(option is not None for option in (self.max_concurrency, self.canary, self.soak, self.window))

    @property
    def deadline(self) -> str:
        """Return how long commands wait for their nodes."""
        return self.not_after or ("24h" if self.window is None else "7d")


@dataclass(frozen=True, slots=True, kw_only=True)
class Begun:
    """A started run: all its commands exist, or at least the first ones."""

    client: ApiClient
    body: dict[str, Any]
    """The request body that creates commands for further nodes."""
    state: Run
    rolling: Rolling | None = None
    """The limits, if the CLI drives the run. None: all commands already exist."""
    rollout: dict[str, Any] | None = None
    """The rollout, if the control plane drives the run."""


def run(
    kind: Annotated[str, typer.Argument(help="The kind of command, e.g. inventory.refresh.")],
    node: options.Node = None,
    selector: options.Selector = None,
    all_nodes: options.AllNodes = False,
    payload: Annotated[str, typer.Option(help="The payload as JSON, @FILE, or - for standard input.")] = "{}",
    timeout: options.Timeout = None,
    not_before: options.NotBefore = None,
    not_after: Annotated[
        str | None, typer.Option(help="How long it may wait to be delivered and begun, at most 7d. Default: 24h.")
    ] = None,
    max_concurrency: options.MaxConcurrency = None,
    max_failures: options.MaxFailures = None,
    canary: options.Canary = None,
    soak: options.Soak = None,
    window: options.Window = None,
    unbatched: options.Unbatched = False,
    dry_run: options.DryRun = False,
    detach: options.Detach = False,
    yes: confirmation.Yes = False,
    api: Api = None,
    json: Json = False,
) -> None:
    """Run a command on nodes and wait for all results. Exit code 0 only if all succeeded."""
    wanted = RunOptions(
        node=node,
        selector=selector,
        all_nodes=all_nodes,
        timeout=timeout,
        not_before=not_before,
        not_after=not_after,
        max_concurrency=max_concurrency,
        max_failures=max_failures,
        canary=canary,
        soak=soak,
        window=window,
        unbatched=unbatched,
        dry_run=dry_run,
        detach=detach,
        yes=yes,
        json=json,
    )
    body = request_body(wanted) | {
        "kind": kind,
        "payload": read_object(payload, name="--payload", limit_bytes=PAYLOAD_BYTES_MAX),
    }
    begun = begin(body, wanted, api=api)
    if begun is not None:
        _drive(begun, json=json)


def request_body(wanted: RunOptions) -> dict[str, Any]:
    """Return the request for a run, without kind and payload. Exits with an error for an invalid option."""
    try:
        node = [name for text in wanted.node or () for name in node_names.unfold(text)]
    except ValueError as error:
        output.fail(str(error), code=output.EXIT_USAGE)
    if [bool(node), wanted.selector is not None, wanted.all_nodes].count(True) != 1:
        output.fail(
            "name the nodes: --node ID (may be repeated), --selector LABELS or --all; one of the three",
            code=output.EXIT_USAGE,
        )
    if wanted.max_failures is not None and not wanted.is_rollout:
        output.fail("--max-failures needs --max-concurrency: else all nodes are asked at once", code=output.EXIT_USAGE)
    body: dict[str, Any] = {
        "not_after_ms": parse_duration_ms(wanted.deadline, option="--not-after", at_most_ms=MAX_NOT_AFTER_MS)
    }
    if wanted.timeout is not None:
        body["timeout_ms"] = parse_duration_ms(wanted.timeout, option="--timeout", at_most_ms=MAX_TIMEOUT_MS)
    if wanted.not_before is not None:
        body["not_before_ms"] = parse_duration_ms(wanted.not_before, option="--not-before", at_most_ms=MAX_NOT_AFTER_MS)
    if wanted.unbatched:
        body["unbatched"] = True
    return body | ({"all": True} if wanted.all_nodes else {"nodes": node} if node else {"selector": wanted.selector})


def begin(body: dict[str, Any], wanted: RunOptions, *, api: str | None, says_who_is_away: bool = True) -> Begun | None:
    """Create a run's commands or a rollout, after any confirmation. Return None if there is nothing to wait for.

    Prints the error and raises `typer.Exit` on failure.
    """
    client = output.run(lambda: ApiClient.from_environment(api))
    if wanted.dry_run:
        _print_preview(output.run(lambda: selector_hints.post(client, "/v1/commands/preview", body)), json=wanted.json)
        return None
    if len(body.get("nodes", ())) != 1 and confirmation.is_asked(yes=wanted.yes):
        preview = output.run(lambda: selector_hints.post(client, "/v1/commands/preview", body))
        # A run that needs approval needs no prompt: approvers review it before anything is sent.
        if preview.get("destructive") and not preview["approvals_required"]:
            nodes = [item["node_id"] for item in preview["nodes"]]
            confirmation.confirm_nodes(
                f"{preview['kind']} interrupts {len(nodes)} nodes: {_name_list(nodes)}", len(nodes)
            )
            # Run on the nodes that were shown, even if more match by now.
            body = _without(body, "all", "selector") | {"nodes": nodes}
    if body.get("not_before_ms"):
        output.note(_later_sentence(body["not_before_ms"]))
    if wanted.is_rollout:
        rollout = output.run(lambda: _unless_too_old(lambda: begin_rollout(client, body, wanted)))
        return _begin_client_driven(client, body, wanted) if rollout is None else _begun(client, rollout, wanted)
    made = output.run(lambda: selector_hints.post(client, "/v1/commands", body))
    state = Run(kind=body["kind"])
    state.add(made)
    if made["approvals_required"]:
        output.note(_approval_sentence(made, not_after=wanted.deadline))
    if made["without_session"] and (says_who_is_away or wanted.detach):
        output.note(_waiting_sentence(made, not_after=wanted.deadline, detach=wanted.detach))
    if wanted.detach:
        _print_made(made, json=wanted.json)
        return None
    return Begun(client=client, body=body, state=state)


def begin_rollout(client: ApiClient, body: dict[str, Any], wanted: RunOptions) -> dict[str, Any]:
    """Start a rollout with these options. Retrying after a lost response does not create a second one."""
    request = body | {"max_failures": wanted.max_failures or "0", "max_concurrency": wanted.max_concurrency or "100%"}
    if wanted.not_after is None:
        request = _without(request, "not_after_ms")  # its default depends on the window
    request |= {name: text for name, text in (("canary", wanted.canary), ("window", wanted.window)) if text is not None}
    if wanted.soak is not None:
        request["soak_ms"] = parse_duration_ms(wanted.soak, option="--soak", at_most_ms=MAX_NOT_AFTER_MS)
    key = system_world().ids.uuid7()
    made: dict[str, Any] = patiently(
        lambda: selector_hints.post(client, "/v1/rollouts", request, idempotency_key=key),
        until=time.monotonic() + RESTART_S,
    )
    return made


def _unless_too_old(request: Callable[[], dict[str, Any]]) -> dict[str, Any] | None:
    """Return the response to a rollout request, or None if the control plane is too old to have rollouts."""
    try:
        return request()
    except Refused as refusal:
        if (refusal.status, refusal.reason) != (Status.NOT_FOUND, NO_ROUTE):
            raise
        return None


def _begun(client: ApiClient, rollout: dict[str, Any], wanted: RunOptions) -> Begun | None:
    if rollout["approvals_required"]:
        output.note(_approval_sentence(rollout | {"batch_id": rollout["rollout_id"]}, not_after=wanted.deadline))
    if not wanted.detach:
        state = Run(kind=rollout["kind"], batch_id=rollout["rollout_id"], size=rollout["nodes"]["total"])
        return Begun(client=client, body={}, state=state, rollout=rollout)
    if wanted.json:
        output.print_json(rollout)
    else:
        output.console.print(rollout["rollout_id"], markup=False)
        output.note(f"how it stands: better-compute rollouts show {rollout['rollout_id']}")
    return None


def _begin_client_driven(client: ApiClient, body: dict[str, Any], wanted: RunOptions) -> Begun:
    """Start a rolling run that the CLI drives itself."""
    if wanted.detach or wanted.max_concurrency is None or (wanted.canary, wanted.soak, wanted.window) != (None,) * 3:
        output.fail(
            "the control plane is of an older release, which has no rollouts: upgrade it, or use --max-concurrency "
            "without --canary, --soak, --window and --detach",
            code=output.EXIT_USAGE,
        )
    preview = output.run(lambda: selector_hints.post(client, "/v1/commands/preview", body))
    nodes = [item["node_id"] for item in preview["nodes"]]
    rolling = Rolling(
        at_once=max(1, share_of(wanted.max_concurrency, len(nodes), option="--max-concurrency")),
        failures_max=share_of(wanted.max_failures or "0", len(nodes), option="--max-failures"),
    )
    body = _without(body, "all", "selector", "nodes")
    state = Run(kind=body["kind"], not_asked=nodes)
    if preview["approvals_required"]:
        # Approvers sign the whole batch: all its commands are made now, and released step by step.
        body["stepwise"] = True
        made = output.run(lambda: client.post("/v1/commands", body | {"nodes": nodes}))
        state.hold(made)
        output.note(_approval_sentence(made, not_after=wanted.deadline))
    else:
        # Each step is a request of its own, with the time that is left.
        state.sends_from = time.monotonic() + body.pop("not_before_ms", 0) / 1000
    return Begun(client=client, body=body, state=state, rolling=rolling)


def _without(body: dict[str, Any], *names: str) -> dict[str, Any]:
    return {name: value for name, value in body.items() if name not in names}


def resume(
    batch: Annotated[str, typer.Argument(help="The rollout, or the batch of a run that an older command line led.")],
    max_concurrency: Annotated[str, typer.Option(metavar="N|P%", help="At most this many nodes at once.")],
    max_failures: Annotated[
        str, typer.Option(metavar="N|P%", help="Halt when more nodes than this fail from now on.")
    ] = "0",
    api: Api = None,
    json: Json = False,
) -> None:
    """Resume a run that was paused, has halted, or lost its terminal. Exit code 0 only if all succeeded."""
    client = output.run(lambda: ApiClient.from_environment(api))
    limits = {"max_concurrency": max_concurrency, "max_failures": max_failures}
    path = path_of("rollouts", batch, "resume")
    rollout = output.run(lambda: _unless_too_old(lambda: client.post(path, limits)))
    if rollout is not None:
        _follow(client, rollout, json=json)
        return
    commands = output.run(lambda: list(client.pages("/v1/commands", batch_id=batch)))
    state = resumed(batch, commands)
    if not state.held:
        output.fail(f"batch {batch} holds no command back: there is nothing to lead on", code=output.EXIT_USAGE)
    rolling = Rolling(
        at_once=max(1, share_of(max_concurrency, len(commands), option="--max-concurrency")),
        failures_max=share_of(max_failures, len(commands), option="--max-failures"),
    )
    _drive(Begun(client=client, body={}, state=state, rolling=rolling), json=json)


def _drive(begun: Begun, *, json: bool) -> None:
    """Drive a run until it finishes or stops, and print the outcome."""
    client, state = begun.client, begun.state
    if begun.rollout is not None:
        _follow(client, begun.rollout, json=json)
        return
    try:
        commands = output.run(lambda: _proceed(begun, quiet=json))
    except typer.Exit:
        leave(client, state)
        raise
    unasked = {state.held[node] for node in state.not_asked if node in state.held}
    commands = [command for command in commands if command["id"] not in unasked]
    _print_commands(commands, json=json)
    print_not_asked(client, state)
    if state.not_asked or any(command["state"] != "succeeded" for command in commands):
        raise typer.Exit(output.EXIT_FAILED)


def _follow(client: ApiClient, rollout: dict[str, Any], *, json: bool) -> None:
    """Wait for a rollout to end, and print the outcome."""
    ended = output.run(lambda: read_end(client, follow_begun(client, rollout, quiet=json)))
    _print_commands(ended.commands, json=json)
    ended.print_rest()
    if not ended.succeeded:
        raise typer.Exit(output.EXIT_FAILED)


def _print_commands(commands: list[dict[str, Any]], *, json: bool) -> None:
    if json:
        for command in commands:
            output.print_json(command)
    else:
        print_outcome(commands)


def leave(client: ApiClient, state: Run) -> None:
    """Print how to find a run's commands after the CLI stops waiting. They keep running."""
    if state.batch_id:
        rest = stop_rest(client, state, within_s=STOP_S)
        output.note(
            f"stopped waiting; the commands go on: better-compute commands list --batch {state.batch_id}"
            + (f"; {output.counted(len(state.not_asked), 'node')} not asked" if state.not_asked else "")
            + (f"; {rest}" if rest else "")
        )


def print_not_asked(client: ApiClient, state: Run) -> None:
    """End the rest of a rolling run that stopped, and say which nodes it did not reach."""
    if state.not_asked:
        output.note(
            f"{state.failed} failed and {len(state.waiting)} did not answer; "
            f"{output.counted(len(state.not_asked), 'node')} not asked: {_name_list(state.not_asked)}"
        )
        rest = stop_rest(client, state)
        if rest:
            output.note(rest)


def wait_for_batch(client: ApiClient, made: dict[str, Any], *, quiet: bool) -> list[dict[str, Any]]:
    """Return each command's final state, or its current state if the node did not answer by the deadlines."""
    state = Run(kind=made["kind"])
    state.add(made)
    return _proceed(Begun(client=client, body={}, state=state, rolling=None), quiet=quiet)


def _proceed(begun: Begun, *, quiet: bool) -> list[dict[str, Any]]:
    live = None if quiet else LiveOutput(begun.client)
    with Progress(begun.state.total, kind=begun.state.kind, quiet=quiet) as progress:
        proceed(begun, live=live, progress=progress)
    return patiently(
        lambda: list(begun.client.pages("/v1/commands", batch_id=begun.state.batch_id)),
        until=time.monotonic() + RESTART_S,
    )


def proceed(
    begun: Begun,
    *,
    live: Live | None,
    progress: Callable[[str, str], None],
    wait_ms: int = WAIT_MS,
    on_silence: Callable[[], None] = lambda: None,
) -> None:
    """Drive a run until all its commands have finished or can no longer finish.

    `on_silence` is called when a wait of `wait_ms` brought no news.
    """
    client, state, rolling = begun.client, begun.state, begun.rolling
    while True:
        if rolling is not None:
            take_step(client, begun.body, state, rolling)
        left_s = state.gives_up_at - time.monotonic()
        unapproved = state.approval == "waiting" and bool(state.not_asked)
        if not (state.waiting or unapproved) or left_s <= 0:
            return
        often_ms = APPROVAL_WAIT_MS if unapproved else LIVE_WAIT_MS if live is not None else wait_ms
        path, news_ms = path_of("batches", state.batch_id), max(0, min(often_ms, int(left_s * 1000)))
        batch = patiently(
            lambda path=path, wait_ms=news_ms: client.get(  # type: ignore[misc]
                path, wait_ms=wait_ms, since=state.cursor, size=state.size
            ),
            until=state.gives_up_at,
        )
        state.cursor = batch["cursor"]
        if live is not None:
            live.show(state.batch_id, state.waiting)
        ended = [command for command in batch["items"] if command["state"] in TERMINAL]
        for command in ended:
            if state.drop_held(command):
                progress(command["node_id"], command["state"])
            elif command["id"] in state.waiting:
                if live is not None:
                    live.end(command["id"])
                state.failed += command["state"] != "succeeded"
                progress(state.waiting.pop(command["id"]), command["state"])
        if not ended:
            on_silence()


def _name_list(node_ids: Sequence[str]) -> str:
    more = f" and {len(node_ids) - NAMED_MAX} more" if len(node_ids) > NAMED_MAX else ""
    return ", ".join(node_ids[:NAMED_MAX]) + more


def _waiting_sentence(made: dict[str, Any], *, not_after: str, detach: bool) -> str:
    """Say which nodes are away, how long their commands wait, and how to stop that."""
    stop = "" if detach else "Ctrl-C stops waiting here; "
    return (
        f"not connected: "
        f"{_name_list(made['without_session'])}. Their commands wait for up to {not_after} (--not-after).\n"
        f"{stop}`better-compute commands cancel ID` ends a command, and this lists them:\n"
        f"better-compute commands list --batch {made['batch_id']}"
    )


def _later_sentence(not_before_ms: int) -> str:
    """Return why commands of the run wait, if they do."""
    return (
        f"nothing is sent before {format_age(not_before_ms)} from now; --detach does not wait, and `better-compute "
        "commands cancel` ends what was not sent"
    )


def _approval_sentence(made: dict[str, Any], *, not_after: str) -> str:
    """Return what a run that needs approval waits for."""
    signers = output.counted(made["approvals_required"], "approver")
    return (
        f"APPROVAL_REQUIRED: {made['kind']} is destructive, and {signers} must sign the "
        f"batch before any of it is sent, within {not_after}: better-compute approve {made['batch_id']}"
    )


def _print_preview(preview: dict[str, Any], *, json: bool) -> None:
    if json:
        for node in preview["nodes"]:
            output.print_json(node)
        return
    output.print_table(
        ("node", "state"), [(node["node_id"], node["state"]) for node in preview["nodes"]], empty="no nodes"
    )
    signers = preview["approvals_required"]
    approvals = f"; {output.counted(signers, 'approver')} would have to sign" if signers else ""
    nodes = output.counted(len(preview["nodes"]), "node")
    output.note(f"{preview['kind']} would be asked of {nodes}; none was asked{approvals}")


def _print_made(made: dict[str, Any], *, json: bool) -> None:
    if json:
        output.print_json(made)
        return
    for command in made["commands"]:
        output.console.print(f"{command['id']}  {command['node_id']}", markup=False)
