"""`better-compute script`: run a program or a script on nodes, and show what it wrote.

Unlike `run`, it behaves like ssh: Ctrl-C stops the program, offline nodes are not waited for, and with a single named
node the output and exit code are the program's own.

Each node gets one command, which is `pending` until it is sent, and then `dispatched` until the node acknowledges it.
A rollout is a run in which the control plane starts a few nodes at a time. In a *rolling* run, the CLI does that.
"""

# Annotations are not postponed here: typer would compile and evaluate those of `script` six times at each start.
import base64
import contextlib
import math
import re
import sys
import time
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from bettercompute.cli import confirmation, options, output
from bettercompute.cli.batch_results import BatchResults
from bettercompute.cli.batch_run import STOP_S, retry_unavailable, stop_rest
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.live_output import FOLLOWED_MAX, RunProgress
from bettercompute.cli.node_names import fold
from bettercompute.cli.options import Api, Json
from bettercompute.cli.program_words import words_of
from bettercompute.cli.rollout_watch import EXIT_INTERRUPTED, RolloutOutcome, RolloutWatch, read_outcome
from bettercompute.cli.run import RunOptions, StartedRun, begin, proceed, report_unstarted, request_body, stop_waiting
from bettercompute.cli.script_output import (
    LiveStreams,
    Report,
    describe_failure,
    exit_code_of,
    has_streams,
    left_running_note,
    print_streams,
    stream_of,
    with_live_output,
)
from bettercompute.cli.unsent_input import UnsentInput, unsent_input
from bettercompute.cli.user_option import USER_HELP, choose_user
from bettercompute.cli.whole_output import Out, OutputFolder, print_whole
from bettercompute.errors import BetterComputeError, Refused
from bettercompute.protocol.limits import MIN_LINK_BYTES_PER_S
from bettercompute.text import files

# A command is limited to 1 MiB. Leave space for its other fields.
CONTENT_BYTES_MAX: Final = (1 << 20) - (16 << 10)
# With a single node: the exit code if the program did not run to completion. ssh and `exec` use the same code.
EXIT_NOT_RUN: Final = 255
# Once no command has finished for this long, cancel the commands that no node has acknowledged.
BEGINS_WITHIN_S: Final = 10.0
# The same limit for a command that was sent to a connected node. It is longer, because the command or its answer may be
# delayed by a slow link. A node that is really unresponsive loses its session within 35 s.
_SENT_BEGINS_WITHIN_S: Final = 300.0
# No silence lasts this long, so this turns the check for such commands off until the next result resets it.
_NOT_BEFORE_NEXT_RESULT: Final = math.inf
# After this long without an update, print the nodes that are still running.
STRAGGLERS_AFTER_S: Final = 30.0
# After Ctrl-C, nodes have this long to report how their programs ended.
STOPS_WITHIN_S: Final = 15.0
# The long-poll timeout. The quiet periods above are checked this often.
NEWS_WAIT_MS: Final = 2_000
# Fetch the reason for at most this many skipped commands. Each costs one request.
EXPLAINED_MAX: Final = 50
NOT_CONNECTED: Final = "its node is not connected"
STOPPING: Final = "stopping the programs; press Ctrl-C again to stop waiting"

_NAME = re.compile(r"[A-Za-z_]\w*", re.ASCII)
# Characters which suggest that an argument is a whole shell command line.
_SHELL_SYNTAX = re.compile(r"[\s|;&<>$`]")


def script(
    context: typer.Context,
    nodes: Annotated[
        list[str] | None, typer.Argument(metavar="[NODE]...", help="Nodes; the same as --node.", show_default=False)
    ] = None,
    node: options.Node = None,
    selector: options.Selector = None,
    all_nodes: options.AllNodes = False,
    root: Annotated[bool, typer.Option("--root", help="Run as root, not as the ordinary user.")] = False,
    file: Annotated[
        str | None, typer.Option(metavar="FILE", help="Run this script; - reads it from standard input.")
    ] = None,
    given: Annotated[
        str | None,
        typer.Option("--input", metavar="FILE", help="The program's standard input; - forwards local input."),
    ] = None,
    environment: Annotated[
        list[str] | None,
        typer.Option("--env", metavar="NAME=VALUE", help="An environment variable, not a secret; may be repeated."),
    ] = None,
    secret: Annotated[
        list[str] | None,
        typer.Option(
            "--secret",
            metavar="NAME=REFERENCE",
            help="A variable whose value the node fetches, as KEY=secret://ngc-key; may be repeated.",
        ),
    ] = None,
    directory: Annotated[str, typer.Option(help="The working directory. Default: the user's home.")] = "",
    timeout: options.Timeout = None,
    not_before: options.NotBefore = None,
    not_after: Annotated[
        str | None,
        typer.Option(help="Wait this long for offline nodes, at most 7d. Default: they are left out after 10s."),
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
    pause: options.Pause = None,
    watch: options.Watch = None,
    user: Annotated[str | None, typer.Option("--user", "-u", metavar="NAME", help=USER_HELP)] = None,
    out: Out = None,
    skip_occupied: options.SkipOccupied = False,
    drain: options.Drain = False,
) -> None:
    """Run a program or a script on nodes, and print what it wrote; identical outputs are printed once.

    Exit code 0 if it succeeded everywhere, 1 if not, 3 if no node answered. With one NODE, the program's own exit code,
    or 255 if it did not run to completion or its output is incomplete.
    """
    words = words_of(context)
    if nodes and (all_nodes or selector is not None):
        output.fail(
            f"{nodes[0]} was read as a node name: write the program after --, as in `better-compute "
            f"script --all -- {' '.join(nodes)}`",
            code=output.EXIT_USAGE,
        )
    try:
        root, user = choose_user(user, root=root)
    except Refused as refusal:
        output.fail(refusal.message, code=output.EXIT_USAGE)
    run_options = RunOptions(
        node=[*(nodes or ()), *(node or ())],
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
        detach=detach,
        yes=yes,
        json=json,
    )
    payload = _payload(
        words,
        file=file,
        input_file=given,
        variables=[*map(_variable, environment or ()), *map(_secret, secret or ())],
        directory=directory,
        user=user,
    )
    run_options = _with_start_deadline(run_options, payload)
    if root:
        kind = "script.root"
    elif user:
        kind = "script.user"
    else:
        kind = "script.run"
    body = request_body(run_options) | {"kind": kind, "payload": payload}
    folder = _prepare_output_folder(out, run_options, api=api)
    one_node = len(body.get("nodes", ())) == 1 and not run_options.is_rollout
    try:
        started = begin(body, run_options, api=api, report_offline=not_after is not None)
        if started is None:
            return
        if started.rollout is not None:
            raise typer.Exit(_follow_rollout(started.client, started.rollout, folder, json=json))
        follower = _RunFollower(started, folder, has_schedule=bool(not_after or not_before))
        code = follower.print_one(json=json) if one_node else follower.print_all(json=json)
    except typer.Exit as end:
        # With one node, all other exit codes belong to the remote program, so the CLI's own failures become 255.
        reserves_exit_codes = one_node and not dry_run and not detach and end.exit_code != EXIT_INTERRUPTED
        raise typer.Exit(EXIT_NOT_RUN if reserves_exit_codes else end.exit_code) from None
    if code:
        raise typer.Exit(code)


def _with_start_deadline(run_options: RunOptions, payload: dict[str, Any]) -> RunOptions:
    """Give a rollout a short deadline, so that it skips offline nodes, unless it drains or has a schedule."""
    schedule = (run_options.not_after, run_options.not_before, run_options.window)
    if run_options.is_rollout and not run_options.drain and all(option is None for option in schedule):
        return replace(run_options, not_after=f"{BEGINS_WITHIN_S + _slowest_transfer_s(payload):g}s")
    return run_options


def _prepare_output_folder(out: Path | None, run_options: RunOptions, *, api: str | None) -> OutputFolder | None:
    """Return the folder of --out, and create it unless this is a dry run."""
    folder = None if out is None else OutputFolder(out, partial(ApiClient.from_environment, api))
    if folder is not None and run_options.detach:
        output.fail(
            "--out waits for the programs: leave out --detach, or run `better-compute commands output` afterwards",
            code=output.EXIT_USAGE,
        )
    if folder is not None and not run_options.dry_run:
        folder.create()
    return folder


def _slowest_transfer_s(payload: dict[str, Any]) -> int:
    """Return how long a script and its input may take to reach a node, which cannot answer before they arrive."""
    return len(repr(payload).encode()) // MIN_LINK_BYTES_PER_S


def _follow_rollout(client: ApiClient, rollout: dict[str, Any], folder: OutputFolder | None, *, json: bool) -> int:
    """Wait for the programs of a rollout, print a report, and return the exit code. Ctrl-C ends them."""
    watch = RolloutWatch(client, rollout)
    interrupted = False
    batch_id = rollout["rollout_id"]

    def follow() -> RolloutOutcome:
        nonlocal interrupted
        with RunProgress(rollout["nodes"]["total"], kind=rollout["kind"], quiet=json, lines=False) as progress:
            try:
                watch.follow(progress)
            except KeyboardInterrupt:
                interrupted = True
                output.note(STOPPING)
                client.post(path_of("batches", batch_id, "cancel"), {"reason": "stopped by Ctrl-C"}, retry_s=STOP_S)
                watch.follow(progress, until=time.monotonic() + STOPS_WITHIN_S)
        return read_outcome(client, watch.rollout, successes=False)

    try:
        outcome = output.run(follow)
    except typer.Exit:
        output.note(f"stopped watching; the rollout continues: better-compute rollouts watch {batch_id}")
        raise
    report = Report({})  # no skip reasons: only `_RunFollower` records them
    assert outcome.results is not None
    _report(client, outcome.results, report, folder, json=json)
    outcome.print_rest()
    if interrupted:
        return EXIT_INTERRUPTED
    # No node answered, although at least one was not skipped by --skip-occupied.
    if not report.answered and len(outcome.occupied) < outcome.rollout["nodes"]["total"]:
        return output.EXIT_UNAVAILABLE
    return 0 if outcome.succeeded and not report.has_incomplete_output else output.EXIT_FAILED


def _report(
    client: ApiClient, results: BatchResults, report: Report, folder: OutputFolder | None, *, json: bool
) -> None:
    """Print what the programs wrote and how they ended."""
    read_commands = results.whole if json or folder is not None else results.for_report
    commands = output.each(output.run(read_commands))
    while chunk := list(islice(commands, FOLLOWED_MAX)):
        chunk = list(output.each(with_live_output(client, chunk)))
        problems = {} if folder is None else folder.save(chunk)
        for command in chunk:
            problem = problems.get(command["id"], "")
            if folder is None:
                report.add(command)
            else:
                report.add_saved(command, problem=problem)
            if json:
                output.print_json(_json(command) | ({"output_error": problem} if problem else {}))
    if not json:
        report.print()


class _RunFollower:
    """Waits for the programs of a run, and prints how they ended."""

    def __init__(self, started: StartedRun, folder: OutputFolder | None, *, has_schedule: bool) -> None:
        self._started = started
        self._folder = folder
        self._client = started.client
        self._state = started.state
        self._expects_delay = has_schedule or started.state.needs_approval
        """Whether commands are expected to wait (for nodes, a start time or approval). If so, none is skipped."""
        self._skip_reasons: dict[str, str] = {}
        """By command id: why a command was cancelled before it began."""
        self._last_result_at = time.monotonic()
        self._interrupted = False
        self._next_check_after_s = BEGINS_WITHIN_S
        """After this many seconds without a result, look for commands that have not begun."""
        self._listed_stragglers = False

    def print_one(self, *, json: bool) -> int:
        """Follow the program of one node, print its output as it is, and return its exit code."""
        # `waiting` maps the id of each unfinished command to its node.
        [command_id] = self._state.waiting
        # Live output merges stdout and stderr. When redirected they must stay separate, so wait for the final result.
        prints_live = not json and self._folder is None and sys.stdout.isatty() and sys.stderr.isatty()
        live = LiveStreams(self._client) if prints_live else None
        self._follow(live=live, quiet=True)
        command = output.run(lambda: retry_unavailable(lambda: self._client.get(path_of("commands", command_id))))
        failure = describe_failure(command, left_out=self._skip_reasons)
        if live is None or not live.has_printed:
            [command] = output.run(lambda: list(with_live_output(self._client, [command])))
        is_output_complete = output.run(lambda: self._save_or_print_output(command, live, json=json))
        if not json:
            if note := left_running_note(command):
                output.note(output.one_line(f"{command['node_id']}: {note}"))
            if failure:
                output.error_console.print(
                    output.one_line(f"{command['node_id']}: {failure}"), style="red", markup=False
                )
        if self._interrupted:
            return EXIT_INTERRUPTED
        code = exit_code_of(command)
        # A program that succeeded counts as failed if its output is incomplete.
        if code is None or (code == 0 and not is_output_complete):
            return EXIT_NOT_RUN
        return code

    def _save_or_print_output(self, command: dict[str, Any], live: LiveStreams | None, *, json: bool) -> bool:
        """Save or print the output of the only node. Return False if a file or a pipe got only a part of it."""
        if json:
            output.print_json(_json(command))
        if self._folder is not None:
            problems = self._folder.save([command], waits_for_node=True)
            for problem in problems.values():
                output.print_error(output.one_line(f"{command['node_id']}: {problem}"))
            return not problems
        if json:
            return True
        if live is not None and live.has_printed:
            if live.has_gaps and has_streams(command):
                output.note(f"the whole output: better-compute commands output {command['id']}")
            return True
        if not has_streams(command):  # the node has not reported stdout and stderr, so there is only live output
            print_streams(command)
            return False
        return print_whole(self._client, command, waits_for_node=True)

    def print_all(self, *, json: bool) -> int:
        """Follow the programs of many nodes, print a report, and return the exit code."""
        self._follow(live=None, quiet=json)
        state = self._state
        report = Report(self._skip_reasons)
        _report(self._client, self._started.results(), report, self._folder, json=json)
        report_unstarted(self._client, state)
        if self._interrupted:
            return EXIT_INTERRUPTED
        if report.total and not report.answered:
            return output.EXIT_UNAVAILABLE
        # `not_asked` lists the nodes that a rolling run never started.
        has_failed = state.not_asked or report.succeeded < report.total or report.has_incomplete_output
        return output.EXIT_FAILED if has_failed else 0

    def _follow(self, *, live: LiveStreams | None, quiet: bool) -> None:
        def follow() -> None:
            with RunProgress(self._state.total, kind=self._state.kind, quiet=quiet, lines=False) as bar:

                def progress(node_id: str, state: str) -> None:
                    self._last_result_at = time.monotonic()
                    self._next_check_after_s = BEGINS_WITHIN_S
                    bar(node_id, state)

                wait_for_results = partial(proceed, live=live, progress=progress, wait_ms=NEWS_WAIT_MS)
                try:
                    wait_for_results(self._started, on_silence=self._on_silence)
                except KeyboardInterrupt:
                    self._interrupted = True
                    self._cancel()
                    # Collect the results of the cancelled commands. `rolling=None` starts no further nodes.
                    wait_for_results(replace(self._started, rolling=None))

        try:
            output.run(follow)
        except typer.Exit:
            stop_waiting(self._client, self._state)
            raise

    def _cancel(self) -> None:
        """Cancel running and unsent commands. Do not wait for nodes that fail to answer in time."""
        output.note(STOPPING)
        state = self._state
        state.gives_up_at = min(state.gives_up_at, time.monotonic() + STOPS_WITHIN_S)
        if cancel_message := stop_rest(self._client, state, within_s=STOP_S):
            output.note(cancel_message)
            state.approval = "refused"  # so that nothing waits for approval or cancels the unsent commands again
        if state.batch_id:
            self._client.post(
                path_of("batches", state.batch_id, "cancel"), {"reason": "stopped by Ctrl-C"}, retry_s=STOP_S
            )

    def _on_silence(self) -> None:
        """After a quiet period, skip nodes that have not started. After a longer one, list those still running."""
        if self._state.paused:  # dispatch is paused, so the silence is not the nodes' fault
            self._last_result_at = time.monotonic()
        silent_s = time.monotonic() - self._last_result_at
        if silent_s >= self._next_check_after_s and not self._expects_delay:
            self._skip_or_postpone(silent_s)
        is_partly_done = 0 < len(self._state.waiting) < self._state.total
        if silent_s >= STRAGGLERS_AFTER_S and is_partly_done and not self._listed_stragglers:
            self._listed_stragglers = True
            output.note(f"still running on {fold(self._state.waiting.values())}; Ctrl-C ends it and prints the rest")

    def _skip_or_postpone(self, silent_s: float) -> None:
        """Skip the commands that have not begun, unless one was sent to a connected node, whose link may be slow.

        In that case look again every `BEGINS_WITHIN_S`, until the silence has lasted `_SENT_BEGINS_WITHIN_S`.
        """
        slow_node = self._slow_node() if silent_s < _SENT_BEGINS_WITHIN_S else ""
        if not slow_node:
            self._next_check_after_s = _NOT_BEFORE_NEXT_RESULT
            self._skip_unstarted()
            return
        is_first_postponement = self._next_check_after_s == BEGINS_WITHIN_S
        if is_first_postponement:
            output.note(f"{slow_node} has not answered yet: waiting while it is connected; Ctrl-C cancels")
        self._next_check_after_s = silent_s + BEGINS_WITHIN_S

    def _slow_node(self) -> str:
        """Return a connected node that has not answered the command that it was sent, or an empty string."""
        sent = self._client.pages("/v1/commands", batch_id=self._state.batch_id, state="dispatched")
        waited_for = (self._state.waiting[command["id"]] for command in sent if command["id"] in self._state.waiting)
        for node_id in islice(waited_for, EXPLAINED_MAX):
            with contextlib.suppress(Refused):  # the node was removed meanwhile
                if self._client.get(path_of("nodes", node_id))["state"] == "connected":
                    return node_id
        return ""

    def _skip_unstarted(self) -> None:
        """Cancel the commands that no node has acknowledged, count them as failed, and record why."""
        state, batch_id = self._state, self._state.batch_id
        unacked = {
            command["id"]: command["state"]
            for command in self._client.pages("/v1/commands", batch_id=batch_id, state="pending,dispatched")
            if command["id"] in state.waiting
        }
        if not unacked:
            return
        pending = [command_id for command_id, command_state in unacked.items() if command_state == "pending"]
        # Only `EXPLAINED_MAX` reasons are fetched. The nodes that were offline at the start (`state.away`) go last,
        # because their reason is easy to guess.
        pending.sort(key=lambda command_id: state.waiting[command_id] in state.away)
        reasons = {command_id: self._pending_reason(command_id) for command_id in pending[:EXPLAINED_MAX]}
        path = path_of("batches", batch_id, "cancel")
        answer = self._client.post(path, {"reason": "its node did not begin in time", "only_unacked": True})
        # `cancelled` commands were never sent. `requested` ones were, so their nodes can only be told to stop.
        sent = set(answer["requested"])
        for command_id in [*answer["cancelled"], *answer["requested"]]:
            node_id = state.waiting.pop(command_id, None)
            if node_id is None:
                continue
            state.failed += 1
            # A command that was sent may have run, so the report must not claim that it did not begin.
            if command_id not in sent:
                is_offline = node_id in state.away and unacked.get(command_id) == "pending"
                default_reason = NOT_CONNECTED if is_offline else "its node does not answer"
                self._skip_reasons[command_id] = reasons.get(command_id, default_reason)

    def _pending_reason(self, command_id: str) -> str:
        """Return why a command has not been sent to its node, as the report words it."""
        try:
            reasons = self._client.get(path_of("commands", command_id, "why"))["reasons"]
        except BetterComputeError:
            reasons = []
        if self._state.waiting[command_id] in self._state.away:
            # Without the node's name, so that the report folds these nodes into one line.
            restrictions = {"node-locked": "its node is locked", "node-revoked": "its node is revoked"}
            for reason in reasons:
                if reason["code"] in restrictions:
                    return restrictions[reason["code"]]
            return NOT_CONNECTED
        return str(reasons[0]["sentence"]) if reasons else "its node did not accept it"


def _json(command: dict[str, Any]) -> dict[str, Any]:
    """Return the command with `exit_code` added, and `stdout` and `stderr` decoded from base64."""
    texts = {name: stream_of(command, name).data.decode(errors="replace") for name in ("stdout", "stderr")}
    return command | {"exit_code": exit_code_of(command)} | texts


def _payload(
    words: Sequence[str],
    *,
    file: str | None,
    input_file: str | None,
    variables: Sequence[dict[str, str]],
    directory: str,
    user: str,
) -> dict[str, Any]:
    if file is None and not words:
        output.fail(
            "there is no program: write it after --, as in `better-compute script web-7 -- df -h`, or name a script by "
            "--file",
            code=output.EXIT_USAGE,
        )
    if file is None and len(words) == 1 and _SHELL_SYNTAX.search(words[0]) and not words[0].startswith(("/", ".")):
        output.fail(
            f"{words[0]!r} is a single argument, and no shell is used: split it up, or write -- sh -c {words[0]!r}",
            code=output.EXIT_USAGE,
        )
    if file == "-" and input_file == "-":
        output.fail("standard input is either the script or the program's input: name a file for one of them", code=2)
    if input_file is None and file != "-":
        _check_unsent_input(file)
    payload: dict[str, Any] = {"argv": list(words)}
    left_bytes = CONTENT_BYTES_MAX
    if file is not None:
        payload["script"] = _script_text(file)
        left_bytes -= len(payload["script"].encode())
    if input_file is not None:
        payload["input"] = base64.b64encode(_read(input_file, option="--input", limit_bytes=left_bytes)).decode()
    if directory:
        payload["directory"] = directory
    if user:
        payload["user"] = user
    if variables:
        payload["variables"] = list(variables)
    return payload


def _check_unsent_input(file: str | None) -> None:
    """Refuse to run a program without the input that was meant for it: `tee FILE` would empty the file."""
    unsent = unsent_input(script=file)
    fix = "add `--input -` to send it, or `< /dev/null` to send nothing"
    if unsent is UnsentInput.CERTAIN:
        output.fail(f"standard input would not reach the program: {fix}", code=output.EXIT_USAGE)
    if unsent is UnsentInput.POSSIBLE:
        output.note(f"standard input does not reach the program: {fix}")


def _variable(text: str) -> dict[str, str]:
    name, equals, value = text.partition("=")
    if not equals or not _NAME.fullmatch(name):
        output.fail(f"--env {name}: write NAME=VALUE, with a name of letters, digits and _", code=output.EXIT_USAGE)
    return {"name": name, "value": value}


def _secret(text: str) -> dict[str, str]:
    name, equals, reference = text.partition("=")
    if not equals or not _NAME.fullmatch(name) or "://" not in reference:
        output.fail(
            f"--secret {name}: write NAME=REFERENCE, as in KEY=secret://ngc; `better-compute secrets set` makes one",
            code=output.EXIT_USAGE,
        )
    return {"name": name, "value_ref": reference}


def _script_text(name: str) -> str:
    """Normalize a script so that Linux can run it, and report what was changed."""
    data = _read(name, option="--file", limit_bytes=CONTENT_BYTES_MAX)
    try:
        text = files.decode(data, line_ends=False)
    except ValueError as error:
        output.fail(f"--file {name}: {error}", code=output.EXIT_USAGE)
    if not text.strip():
        output.fail(f"--file {name}: it is empty", code=output.EXIT_USAGE)
    changes = [] if text.encode() == data else ["as UTF-8 without a byte-order mark"]
    # Linux would look for an interpreter whose name ends in a carriage return. A carriage return that appears only in
    # later lines is taken as intentional.
    if text.partition("\n")[0].endswith("\r"):
        text = text.replace("\r\n", "\n")
        changes.append("with Unix instead of Windows line endings")
    if changes:
        output.note(f"{'the script' if name == '-' else name} is sent {' and '.join(changes)}")
    return text


def _read(name: str, *, option: str, limit_bytes: int) -> bytes:
    try:
        if name == "-":
            data = sys.stdin.buffer.read(limit_bytes + 1)
        else:
            with Path(name).open("rb") as file:
                data = file.read(limit_bytes + 1)
    except (OSError, ValueError) as error:
        why = files.missing(Path(name)) if isinstance(error, FileNotFoundError) else getattr(error, "strerror", error)
        output.fail(f"{option} {name}: {why}", code=output.EXIT_USAGE)
    if len(data) > limit_bytes:
        output.fail(
            f"{option} {name}: a script and its input may be at most 1 MiB together; `better-compute cp` copies larger "
            "files to a node",
            code=output.EXIT_USAGE,
        )
    return data
