"""`better-compute run`: run a command on nodes, all at once or a few at a time, and wait for the results.

A run creates one command for each node; together these commands form a batch. A rolling run starts only a few nodes at
a time. Normally the control plane drives it, and it is then called a rollout. A control plane of the first release has
no rollouts, so the CLI then drives the run itself with `batch_run`.

If such a CLI-driven run needs approval, all its commands are created at the start, but *held*: none is sent until the
CLI *releases* it. `Run.not_asked` lists the nodes whose turn has not come yet.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Annotated, Any

import typer

from bettercompute.cli import confirmation, node_names, options, output, selector_hints
from bettercompute.cli.batch_results import BatchResults
from bettercompute.cli.batch_run import (
    STOP_S,
    TERMINAL,
    RollingLimits,
    Run,
    parse_count_or_percent,
    rebuild_run,
    retry_unavailable,
    stop_rest,
    take_step,
)
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.durations import format_age, parse_duration_ms
from bettercompute.cli.json_arguments import read_object
from bettercompute.cli.live_output import Live, LiveOutput, RunProgress
from bettercompute.cli.options import Api, Json
from bettercompute.cli.pause_notice import PauseNotice
from bettercompute.cli.results import print_outcome
from bettercompute.cli.rollout_watch import follow_own_rollout, read_outcome
from bettercompute.delivery.limits import BATCH_NODES_MAX, describe_too_many
from bettercompute.errors import Refused
from bettercompute.protocol.limits import MAX_NOT_AFTER_MS, MAX_TIMEOUT_MS
from bettercompute.protocol.statuses import Status
from bettercompute.text.quantities import format_duration

PAYLOAD_BYTES_MAX = 1 << 20
# The long-poll timeout, and the shorter one that keeps live output fresh.
WAIT_MS = 10_000
LIVE_WAIT_MS = 500
# The poll interval while the run awaits approval.
APPROVAL_WAIT_MS = 2_000
# The most nodes that a message lists by name.
NAMED_MAX = 10
# The API's reason code for an unknown route.
NO_ROUTE = "http"


@dataclass(frozen=True, slots=True, kw_only=True)
class RunOptions:
    """The options that `run` and `script` share: on which nodes to run, when, and on how many at once."""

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
    pause: str | None = None
    watch: str | None = None
    window: str | None = None
    unbatched: bool = False
    """Skip approval. This counts against each node's hourly allowance of unapproved destructive commands."""
    dry_run: bool = False
    detach: bool = False
    yes: bool = False
    json: bool = False
    skip_occupied: bool = False
    drain: bool = False

    @property
    def is_rollout(self) -> bool:
        """Return whether the run needs a rollout, rather than starting all nodes at once."""
        limits = (self.max_concurrency, self.canary, self.soak, self.pause, self.watch, self.window)
        # --skip-occupied and --drain need a rollout, because only a rollout checks a node again just before its start.
        return self.skip_occupied or self.drain or any(option is not None for option in limits)

    @property
    def deadline(self) -> str:
        """Return how long commands wait for their nodes."""
        return self.not_after or ("24h" if self.window is None else "7d")


@dataclass(frozen=True, slots=True, kw_only=True)
class StartedRun:
    """A started run: all its commands exist, or at least the first ones."""

    client: ApiClient
    body: dict[str, Any]
    """The request body that creates commands for further nodes."""
    state: Run
    rolling: RollingLimits | None = None
    """The limits, if the CLI drives the run. None: all commands already exist."""
    rollout: dict[str, Any] | None = None
    """The rollout, if the control plane drives the run."""

    def results(self) -> BatchResults:
        """Return a reader of the run's results that omits commands which are still held. Do not use for a rollout."""
        state = self.state
        unreleased = {state.held[node] for node in state.not_asked if node in state.held}
        return BatchResults(
            client=self.client,
            batch_id=state.batch_id,
            node_by_command={key: node for key, node in state.node_by_command.items() if key not in unreleased},
            succeeded=state.succeeded,
        )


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
    no_detach: Annotated[bool, typer.Option("--no-detach", hidden=True)] = False,  # the first release had it
    pause: options.Pause = None,
    watch: options.Watch = None,
    skip_occupied: options.SkipOccupied = False,
    drain: options.Drain = False,
) -> None:
    """Run a command on nodes and wait for all results. Exit code 0 only if all succeeded."""
    run_options = RunOptions(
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
        pause=pause,
        watch=watch,
        window=window,
        unbatched=unbatched,
        skip_occupied=skip_occupied,
        drain=drain,
        dry_run=dry_run,
        detach=detach and not no_detach,
        yes=yes,
        json=json,
    )
    body = request_body(run_options) | {
        "kind": kind,
        "payload": read_object(payload, name="--payload", limit_bytes=PAYLOAD_BYTES_MAX),
    }
    started = begin(body, run_options, api=api)
    if started is not None:
        _drive(started, json=json)


def request_body(run_options: RunOptions) -> dict[str, Any]:
    """Return the request body for a run, without kind and payload. Exits with an error for an invalid option."""
    try:
        nodes = [name for text in run_options.node or () for name in node_names.unfold(text)]
    except ValueError as error:
        output.fail(str(error), code=output.EXIT_USAGE)
    if [bool(nodes), run_options.selector is not None, run_options.all_nodes].count(True) != 1:
        output.fail(
            "name the nodes: --node ID (may be repeated), --selector LABELS or --all; one of the three",
            code=output.EXIT_USAGE,
        )
    if run_options.drain and run_options.skip_occupied:
        output.fail(
            "--drain empties the hosts that --skip-occupied leaves out: give one of them", code=output.EXIT_USAGE
        )
    if run_options.max_failures is not None and not run_options.is_rollout:
        output.fail("--max-failures needs --max-concurrency: otherwise all nodes start at once", code=output.EXIT_USAGE)
    body: dict[str, Any] = {
        "not_after_ms": parse_duration_ms(run_options.deadline, option="--not-after", at_most_ms=MAX_NOT_AFTER_MS)
    }
    if run_options.timeout is not None:
        body["timeout_ms"] = parse_duration_ms(run_options.timeout, option="--timeout", at_most_ms=MAX_TIMEOUT_MS)
    if run_options.not_before is not None:
        body["not_before_ms"] = parse_duration_ms(
            run_options.not_before, option="--not-before", at_most_ms=MAX_NOT_AFTER_MS
        )
    if run_options.unbatched:
        body["unbatched"] = True
    if run_options.all_nodes:
        return body | {"all": True}
    if nodes:
        return body | {"nodes": nodes}
    return body | {"selector": run_options.selector}


def begin(
    body: dict[str, Any], run_options: RunOptions, *, api: str | None, report_offline: bool = True
) -> StartedRun | None:
    """Create a run's commands or a rollout, after any confirmation. Return None if there is nothing to wait for.

    Prints the error and raises `typer.Exit` on failure.
    """
    client = output.run(lambda: ApiClient.from_environment(api))
    if run_options.dry_run:
        preview = _preview(client, body, run_options)
        if run_options.drain:
            _print_drains(client, preview, run_options)
        else:
            _print_preview(preview, run_options)
        return None
    is_one_node = len(body.get("nodes", ())) == 1
    is_script = body["kind"].startswith("script.")
    # Do not list the affected customers for a script: most scripts disturb nobody, and stderr is for their output.
    lists_affected = not is_script
    may_need_prompt = not (is_script and is_one_node)
    if may_need_prompt and confirmation.should_prompt(yes=run_options.yes):
        preview = _preview(client, body, run_options)
        confirmed_nodes = _confirm_if_disruptive(preview, run_options, is_one_node=is_one_node)
        if confirmed_nodes:
            lists_affected = False  # the prompt has already listed them
            body = _limited_to_confirmed(body, confirmed_nodes, matched_count=len(preview["nodes"]))
    if body.get("not_before_ms"):
        output.note(_delay_sentence(body["not_before_ms"]))
    if run_options.is_rollout:
        rollout = output.run(lambda: _if_rollouts_supported(lambda: begin_rollout(client, body, run_options)))
        if rollout is None:  # the control plane is too old for rollouts
            return _begin_client_driven(client, body, run_options)
        if lists_affected:
            _note_affected(rollout)
        return _announce_rollout(client, rollout, run_options)
    return _begin_batch(client, body, run_options, lists_affected=lists_affected, report_offline=report_offline)


def _limited_to_confirmed(body: dict[str, Any], confirmed: list[str], *, matched_count: int) -> dict[str, Any]:
    """Limit a request to the nodes that the user was shown, because more may match by now.

    If they are too many to list in the request, keep the selector and limit the number of nodes.
    """
    if len(confirmed) > BATCH_NODES_MAX:
        return body | {"max_nodes": matched_count}
    return _without(body, "all", "selector") | {"nodes": confirmed}


def _begin_batch(
    client: ApiClient, body: dict[str, Any], run_options: RunOptions, *, lists_affected: bool, report_offline: bool
) -> StartedRun | None:
    """Create the commands for all nodes at once. Return None with --detach."""
    batch = output.run(lambda: selector_hints.post(client, "/v1/commands", body))
    if lists_affected:
        _note_affected(batch)
    state = Run(kind=body["kind"])
    state.add(batch)
    if batch["approvals_required"]:
        output.note(_approval_sentence(batch, not_after=run_options.deadline))
    # `without_session` lists the nodes that are offline.
    if batch["without_session"] and (report_offline or run_options.detach):
        output.note(_waiting_sentence(batch, not_after=run_options.deadline, detach=run_options.detach))
    if run_options.detach:
        PauseNotice(client, kind=body["kind"]).check()
        _print_batch(batch, json=run_options.json)
        return None
    return StartedRun(client=client, body=body, state=state)


def _confirm_if_disruptive(preview: dict[str, Any], run_options: RunOptions, *, is_one_node: bool) -> list[str]:
    """Prompt if the run interrupts many nodes or a customer. Return the confirmed nodes, or [] without a prompt."""
    skipped = _skipped(preview, run_options)
    nodes = [item["node_id"] for item in preview["nodes"] if item["node_id"] not in skipped]
    # `affects` is a text that names the instances, bookings and rentals that the run would disturb.
    affects_customers = preview.get("affects") and not (run_options.skip_occupied or run_options.drain)
    interrupts_many = nodes and preview.get("destructive") and not is_one_node
    # A run that needs approval needs no prompt: approvers review it before anything is sent.
    if not (affects_customers or interrupts_many) or preview["approvals_required"]:
        return []
    if skipped:
        output.note(f"skipped, in use: {_name_list(sorted(skipped))}")
    elif not run_options.drain:
        _note_affected(preview)
    confirmation.confirm_nodes(
        f"{preview['kind']} interrupts {output.pluralize(len(nodes), 'node')}: {_name_list(nodes)}", len(nodes)
    )
    return nodes


def _skipped(preview: dict[str, Any], run_options: RunOptions) -> set[str]:
    """Return the nodes that --skip-occupied leaves out, because they are in use."""
    occupancy_by_node = preview.get("occupancy", {}) if run_options.skip_occupied else {}
    return {node_id for node_id, occupancy in occupancy_by_node.items() if occupancy["occupied"]}


def _note_affected(answer: dict[str, Any]) -> None:
    if affects := answer.get("affects"):
        output.note(output.one_line(f"{answer['kind']} affects {affects}; --skip-occupied leaves such nodes out"))


def _preview(client: ApiClient, body: dict[str, Any], run_options: RunOptions) -> dict[str, Any]:
    """Return a preview of the selected nodes. Fail if they are too many for one batch, unless this is a rollout."""
    path = "/v1/commands/preview" + ("?with_occupancy=true" if run_options.skip_occupied or run_options.drain else "")
    preview: dict[str, Any] = output.run(lambda: selector_hints.post(client, path, body))
    if len(preview["nodes"]) > BATCH_NODES_MAX and not run_options.is_rollout:
        output.fail(describe_too_many(BATCH_NODES_MAX, is_command=True), code=output.EXIT_USAGE)
    return preview


def begin_rollout(client: ApiClient, body: dict[str, Any], run_options: RunOptions) -> dict[str, Any]:
    """Start a rollout with these options. Retrying after a lost response does not create a second one."""
    one_by_one = run_options.drain or run_options.pause is not None
    request = body | {
        "max_failures": run_options.max_failures or "0",
        "max_concurrency": run_options.max_concurrency or ("1" if one_by_one else "100%"),
    }
    if run_options.drain:
        request["drain"] = True
    if run_options.skip_occupied:
        request["skip_occupied"] = True
    if run_options.not_after is None:
        request = _without(request, "not_after_ms")  # its default depends on the window
    for name, text in (("canary", run_options.canary), ("window", run_options.window)):
        if text is not None:
            request[name] = text
    for name, text in (("soak", run_options.soak), ("pause", run_options.pause), ("watch", run_options.watch)):
        if text is not None:
            request[f"{name}_ms"] = _rollout_duration_ms(text, option=f"--{name}")
    rollout: dict[str, Any] = selector_hints.post(client, "/v1/rollouts", request)
    return rollout


def _rollout_duration_ms(text: str, *, option: str) -> int:
    """Parse the value of --soak, --pause or --watch. The last two can be turned off with 0."""
    if option in {"--pause", "--watch"} and text.strip() in {"0", "0s"}:
        return 0
    return parse_duration_ms(text, option=option, at_most_ms=MAX_NOT_AFTER_MS)


def _if_rollouts_supported(request: Callable[[], dict[str, Any]]) -> dict[str, Any] | None:
    """Return the response to a rollout request, or None if the control plane is too old to have rollouts."""
    try:
        return request()
    except Refused as refusal:
        if (refusal.status, refusal.reason) != (Status.NOT_FOUND, NO_ROUTE):
            raise
        return None


def _announce_rollout(client: ApiClient, rollout: dict[str, Any], run_options: RunOptions) -> StartedRun | None:
    """Say whether a new rollout needs approval, and return it as a run. With --detach, print its id and return None."""
    if rollout["approvals_required"]:
        lifetime = datetime.fromisoformat(rollout["not_after"]) - datetime.fromisoformat(rollout["created_at"])
        within = format_duration(round(lifetime.total_seconds()) * 1000)
        output.note(_approval_sentence(rollout | {"batch_id": rollout["rollout_id"]}, not_after=within))
    if not run_options.detach:
        state = Run(kind=rollout["kind"], batch_id=rollout["rollout_id"], size=rollout["nodes"]["total"])
        return StartedRun(client=client, body={}, state=state, rollout=rollout)
    PauseNotice(client, kind=rollout["kind"]).check()
    if run_options.json:
        output.print_json(rollout)
    else:
        output.console.print(rollout["rollout_id"], markup=False)
        output.note(f"to check progress: better-compute rollouts show {rollout['rollout_id']}")
    return None


def _begin_client_driven(client: ApiClient, body: dict[str, Any], run_options: RunOptions) -> StartedRun:
    """Start a rolling run that the CLI drives itself."""
    pacing = (run_options.canary, run_options.soak, run_options.window, run_options.pause, run_options.watch)
    has_pacing = any(option is not None for option in pacing)
    needs_control_plane = has_pacing or run_options.detach or run_options.skip_occupied or run_options.drain
    if needs_control_plane or run_options.max_concurrency is None:
        output.fail(
            "the control plane runs an older release, which has no rollouts: upgrade it, or use --max-concurrency "
            "without --canary, --soak, --pause, --watch, --window, --skip-occupied, --drain and --detach",
            code=output.EXIT_USAGE,
        )
    preview = output.run(lambda: selector_hints.post(client, "/v1/commands/preview", body))
    nodes = [item["node_id"] for item in preview["nodes"]]
    rolling = RollingLimits(
        at_once=max(1, parse_count_or_percent(run_options.max_concurrency, len(nodes), option="--max-concurrency")),
        failures_max=parse_count_or_percent(run_options.max_failures or "0", len(nodes), option="--max-failures"),
    )
    body = _without(body, "all", "selector", "nodes")
    state = Run(kind=body["kind"], not_asked=nodes)
    if preview["approvals_required"]:
        # Approvers sign the whole batch: all its commands are made now, and released step by step.
        body["stepwise"] = True
        batch = output.run(lambda: client.post("/v1/commands", body | {"nodes": nodes}))
        state.hold(batch)
        output.note(_approval_sentence(batch, not_after=run_options.deadline))
    else:
        # Each step is a separate request, so turn the --not-before delay into a fixed time.
        state.sends_from = time.monotonic() + body.pop("not_before_ms", 0) / 1000
    return StartedRun(client=client, body=body, state=state, rolling=rolling)


def _without(body: dict[str, Any], *names: str) -> dict[str, Any]:
    return {name: value for name, value in body.items() if name not in names}


def resume(
    batch: Annotated[str, typer.Argument(help="The rollout, or the batch of a run that an older CLI started.")],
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
    rollout = output.run(lambda: _if_rollouts_supported(lambda: client.post(path, limits)))
    if rollout is not None:
        _follow(client, rollout, json=json)
        return
    commands = output.run(lambda: list(client.pages("/v1/commands", batch_id=batch)))
    state = rebuild_run(batch, commands)
    if not state.held:
        output.fail(f"batch {batch} has no held commands: there is nothing to resume", code=output.EXIT_USAGE)
    rolling = RollingLimits(
        at_once=max(1, parse_count_or_percent(max_concurrency, len(commands), option="--max-concurrency")),
        failures_max=parse_count_or_percent(max_failures, len(commands), option="--max-failures"),
    )
    _drive(StartedRun(client=client, body={}, state=state, rolling=rolling), json=json)


def _drive(started: StartedRun, *, json: bool) -> None:
    """Drive a run until it finishes or stops, and print the outcome."""
    client, state = started.client, started.state
    if started.rollout is not None:
        _follow(client, started.rollout, json=json)
        return
    try:
        output.run(lambda: _wait_for_commands(started, quiet=json))
        have_succeeded = _print_commands(started.results(), json=json)
    except typer.Exit:  # `output.run` raises it for Ctrl-C and for errors of the API
        stop_waiting(client, state)
        raise
    report_unstarted(client, state)
    if state.not_asked or not have_succeeded:
        raise typer.Exit(output.EXIT_FAILED)


def _follow(client: ApiClient, rollout: dict[str, Any], *, json: bool) -> None:
    """Wait for a rollout to end, and print the outcome."""
    outcome = output.run(lambda: read_outcome(client, follow_own_rollout(client, rollout, quiet=json), successes=False))
    assert outcome.results is not None
    _print_commands(outcome.results, json=json)
    outcome.print_rest()
    if not outcome.succeeded:
        raise typer.Exit(output.EXIT_FAILED)


def _print_commands(results: BatchResults, *, json: bool) -> bool:
    """Print the commands, and return whether all of them succeeded."""
    if not json:
        commands = output.run(lambda: list(results.for_table()))
        print_outcome(commands)
        return all(command["state"] == "succeeded" for command in commands)
    have_succeeded = True
    for command in output.each(results.whole()):
        output.print_json(command)
        have_succeeded &= command["state"] == "succeeded"
    return have_succeeded


def stop_waiting(client: ApiClient, state: Run) -> None:
    """Print how to find a run's commands after the CLI stops waiting. They keep running."""
    if state.batch_id:
        cancel_message = stop_rest(client, state, within_s=STOP_S)
        output.note(
            f"stopped waiting; the commands keep running: better-compute commands list --batch {state.batch_id}"
            + (f"; {output.pluralize(len(state.not_asked), 'node')} not asked" if state.not_asked else "")
            + (f"; {cancel_message}" if cancel_message else "")
        )


def report_unstarted(client: ApiClient, state: Run) -> None:
    """List the nodes that a stopped rolling run never started, and cancel their unsent commands."""
    if state.not_asked:
        output.note(
            f"{state.failed} failed and {len(state.waiting)} did not answer; "
            f"{output.pluralize(len(state.not_asked), 'node')} not asked: {_name_list(state.not_asked)}"
        )
        cancel_message = stop_rest(client, state)
        if cancel_message:
            output.note(cancel_message)


def wait_for_batch(client: ApiClient, made: dict[str, Any], *, quiet: bool) -> list[dict[str, Any]]:
    """Return each command's final state, or its current state if the node did not answer by the deadlines.

    `made` is the response to `POST /v1/commands`.
    """
    state = Run(kind=made["kind"])
    state.add(made)
    started = StartedRun(client=client, body={}, state=state, rolling=None)
    _wait_for_commands(started, quiet=quiet)
    return list(started.results().whole())


def _wait_for_commands(started: StartedRun, *, quiet: bool) -> None:
    live = None if quiet else LiveOutput(started.client)
    with RunProgress(started.state.total, kind=started.state.kind, quiet=quiet) as progress:
        proceed(started, live=live, progress=progress)


def proceed(
    started: StartedRun,
    *,
    live: Live | None,
    progress: Callable[[str, str], None],
    wait_ms: int = WAIT_MS,
    on_silence: Callable[[], None] = lambda: None,
) -> None:
    """Drive a run until all its commands have finished or can no longer finish.

    `on_silence` is called when a wait of `wait_ms` ends with no finished command.
    """
    client, state, rolling = started.client, started.state, started.rolling
    notice = PauseNotice(client, kind=state.kind)
    while True:
        if rolling is not None:
            take_step(client, started.body, state, rolling)
        left_s = state.gives_up_at - time.monotonic()
        awaits_approval = state.approval == "waiting" and bool(state.not_asked)
        if not (state.waiting or awaits_approval) or left_s <= 0:
            return
        if awaits_approval:
            interval_ms = APPROVAL_WAIT_MS
        elif live is not None:
            interval_ms = LIVE_WAIT_MS
        else:
            interval_ms = wait_ms
        path = path_of("batches", state.batch_id)
        poll_ms = max(0, min(interval_ms, int(left_s * 1000)))
        batch = retry_unavailable(
            partial(client.get, path, wait_ms=poll_ms, since=state.cursor, size=state.size), until=state.gives_up_at
        )
        state.cursor = batch["cursor"]
        if live is not None:
            live.show(state.batch_id, state.waiting)
        ended = [command for command in batch["items"] if command["state"] in TERMINAL]
        for command in ended:
            _record_end(state, command, live=live, progress=progress)
        if not ended:
            state.paused = notice.poll()  # whether an operator has paused the dispatch of this kind of command
            on_silence()


def _record_end(
    state: Run, command: dict[str, Any], *, live: Live | None, progress: Callable[[str, str], None]
) -> None:
    """Count and report a command that has ended, unless the run no longer waits for it."""
    # A held command can end without being sent: refused by approvers, cancelled or expired.
    was_held = state.drop_held(command)
    if was_held:
        progress(command["node_id"], command["state"])
    elif command["id"] in state.waiting:
        if live is not None:
            live.end(command["id"])
        if command["state"] == "succeeded":
            state.succeeded.add(command["id"])
        else:
            state.failed += 1
        progress(state.waiting.pop(command["id"]), command["state"])


def _name_list(node_ids: Sequence[str]) -> str:
    more = f" and {len(node_ids) - NAMED_MAX} more" if len(node_ids) > NAMED_MAX else ""
    return ", ".join(node_ids[:NAMED_MAX]) + more


def _waiting_sentence(batch: dict[str, Any], *, not_after: str, detach: bool) -> str:
    """Say which nodes are offline, how long their commands wait, and how to stop that."""
    stop = "" if detach else "Ctrl-C stops waiting here; "
    return (
        f"not connected: "
        f"{_name_list(batch['without_session'])}. Their commands wait for up to {not_after} (--not-after).\n"
        f"{stop}`better-compute commands cancel ID` ends a command, and this lists them:\n"
        f"better-compute commands list --batch {batch['batch_id']}"
    )


def _delay_sentence(not_before_ms: int) -> str:
    """Explain that the run has a delayed start."""
    return (
        f"nothing is sent before {format_age(not_before_ms)} from now; --detach does not wait, and `better-compute "
        "commands cancel` ends what was not sent"
    )


def _approval_sentence(batch: dict[str, Any], *, not_after: str) -> str:
    """Return what a run that needs approval waits for."""
    signers = output.pluralize(batch["approvals_required"], "approver")
    return (
        f"APPROVAL_REQUIRED: {batch['kind']} is destructive, and {signers} must sign the "
        f"batch before any of it is sent, within {not_after}: better-compute approve {batch['batch_id']}"
    )


def _print_preview(preview: dict[str, Any], run_options: RunOptions) -> None:
    occupancy_by_node = preview.get("occupancy", {})
    skipped = _skipped(preview, run_options)
    if run_options.json:
        for node in preview["nodes"]:
            if occupancy := occupancy_by_node.get(node["node_id"]):
                output.print_json(node | {"occupancy": occupancy, "skipped": node["node_id"] in skipped})
            else:
                output.print_json(node)
        return
    notes = {
        name: ("skipped: " if name in skipped else "") + occupancy["message"]
        for name, occupancy in occupancy_by_node.items()
    }
    columns = ("node", "state", "note") if notes else ("node", "state")
    rows = ((node["node_id"], node["state"], notes.get(node["node_id"], "")) for node in preview["nodes"])
    output.print_table(columns, (row[: len(columns)] for row in rows), wide=True, empty="no nodes")
    if not skipped:
        _note_affected(preview)
    signers = preview["approvals_required"]
    approvals = f"; {output.pluralize(signers, 'approver')} would have to sign" if signers else ""
    nodes = output.pluralize(len(preview["nodes"]) - len(skipped), "node")
    output.note(f"{preview['kind']} would run on {nodes}; nothing was sent{approvals}")


def _print_drains(client: ApiClient, preview: dict[str, Any], run_options: RunOptions) -> None:
    """Print how each host would be drained right now. Exits with 1 if a VM cannot be migrated."""
    from bettercompute.cli.drain_plans import print_forecast

    occupancy_by_node = preview.get("occupancy", {})
    has_unmovable_vm = False
    if not run_options.json:
        _print_preview(_without(preview, "affects"), run_options)
    for node in preview["nodes"]:
        drain = None
        if (occupancy := occupancy_by_node.get(node["node_id"])) and (occupancy["instances"] or occupancy["bookings"]):
            request = {"node_id": node["node_id"], "live": True, "leave_stopped": True, "dry_run": True}
            drain = output.run(partial(client.post, "/v1/capacity/drain", request))
            # `node_id` is the VM's destination host. None means that the VM cannot be migrated.
            has_unmovable_vm |= any(instance["node_id"] is None for instance in drain["instances"])
        if run_options.json:
            output.print_json(node | {"drain": drain})
        elif drain is not None:
            output.console.print(f"\n{node['node_id']}:")
            print_forecast(drain)
    if run_options.max_concurrency not in (None, "1"):
        output.note("each host was judged alone: those that are drained at once cannot take each other's guests")
    if has_unmovable_vm:
        raise typer.Exit(output.EXIT_FAILED)


def _print_batch(batch: dict[str, Any], *, json: bool) -> None:
    if json:
        output.print_json(batch)
        return
    for command in batch["commands"]:
        output.console.print(f"{command['id']}  {command['node_id']}", markup=False)
