"""`better-compute commands`: list, inspect and cancel the commands sent to nodes.

A *run*, or *batch*, is the set of commands that one request has created, one for each node.
"""

from __future__ import annotations

import base64
import codecs
import json as json_module
from functools import partial
from itertools import islice
from typing import Annotated, Any

import typer

from bettercompute.cli import output, script_payload
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.commands_output import get_output
from bettercompute.cli.durations import format_age
from bettercompute.cli.live_output import describe_progress
from bettercompute.cli.options import Api, Json, Wide
from bettercompute.cli.results import print_result
from bettercompute.cli.script_output import exit_code_of, stream_of
from bettercompute.cli.tables import Column
from bettercompute.cli.times import dated

app = typer.Typer(no_args_is_help=True, help="Commands and their results.")


@app.command("list")
def list_commands(
    node: Annotated[str | None, typer.Option(help="Only commands of this node.")] = None,
    state: Annotated[str | None, typer.Option(help="Only commands in this state.")] = None,
    batch: Annotated[str | None, typer.Option(help="Only commands of this run.")] = None,
    selector: Annotated[str | None, typer.Option(help="Only commands of nodes with these labels.")] = None,
    limit: Annotated[int, typer.Option(help="How many, newest first.", min=1)] = 50,
    all_commands: Annotated[bool, typer.Option("--no-limit", "--all", help="List them all.")] = False,
    api: Api = None,
    json: Json = False,
    wide: Wide = False,
) -> None:
    """List commands, the newest first."""
    client = output.run(lambda: ApiClient.from_environment(api))
    found = client.pages("/v1/commands", node_id=node, state=state, batch_id=batch, selector=selector)
    commands = output.each(found if all_commands else islice(found, limit))
    if json:
        output.print_json_lines(commands)
        return
    filtered = any((node, state, batch, selector))
    output.print_table(
        (
            "command",
            "node",
            "kind",
            Column(name="state", state=True),
            "reason",
            "age",
            "by",
            "batch",
            Column(name="message", text=True),
        ),
        (
            (
                item["id"],
                item["node_id"],
                item["kind"],
                item["state"],
                item["reason"],
                format_age(item["age_ms"]),
                item["created_by"],
                item["batch_id"],
                item["message"],
            )
            for item in commands
        ),
        order=("command", "node", "state", "kind", "reason", "age", "message", "by"),
        wide=wide,
        empty="no commands match: `commands list` without options shows the latest"
        if filtered
        else "no commands yet: `better-compute run inventory.refresh --all` makes the first",
    )


@app.command()
def show(command_id: str, api: Api = None, json: Json = False) -> None:
    """Show one command: its payload, its history and its result. An id prefix is enough."""
    client = output.run(lambda: ApiClient.from_environment(api))
    command = output.run(lambda: client.get(path_of("commands", command_id)))
    if json:
        output.print_json(command)
        return
    output.print_facts(
        {
            "command": command["id"],
            "node": command["node_id"],
            "kind": command["kind"],
            **_describe_payload(command),
            "state": command["state"] + (" (overdue)" if command["overdue"] else ""),
            "reason": command["reason"],
            "message": command["message"],
            "progress": describe_progress(command["progress"]) if command["progress"] else None,
            "attestation": _describe_attestation(command),
            "unauthenticated": "it came over a WebSocket, without a verified signature"
            if command.get("unauthenticated")
            else None,
            "batch": command["batch_id"],
            # The queue on the node in which the command runs.
            "lane": command["lane"],
            "attempt": command["attempt"],
        }
    )
    steps = {
        "created": f"{dated(command['created_at'])} by {command['created_by']}",
        "not before": dated(command["asked_not_before"]),
        "not after": dated(command["not_after"]) if command["state"] in {"pending", "expired"} else None,
        "dispatched": dated(command["dispatched_at"]),
        "acked": dated(command["acked_at"]),
        "running": dated(command["running_at"]),
        "cancel requested": dated(command["cancel_requested_at"]),
        "finished": dated(command["finished_at"]),
    }
    output.print_facts(steps, title="Steps")
    if command["result"] is not None and command["kind"] in script_payload.KINDS:
        output.print_facts(
            {"exit code": exit_code_of(command), "ran as": command["result"].get("user")}, title="Result"
        )
    elif command["result"] is not None:
        output.console.print("\nResult", style="bold")
        print_result(command["kind"], command["result"])
    # `withheld`: the API has left out the script and its output, because this token may not see them.
    if command.get("withheld"):
        output.note("only a token that may run this script can see it and its output: `api-tokens create --help`")
    elif command["kind"] in script_payload.KINDS and command["result"] is not None:
        _print_output_from_result(command)
    else:
        _download_and_print_output(client, command["id"])
    if command["state"] == "pending" or command["overdue"]:
        output.note(f"what it waits for: better-compute commands why {command['id']}")


app.command("output")(get_output)


def _describe_attestation(command: dict[str, Any]) -> str | None:
    """Describe whether the node's own key has signed the command's outcome."""
    attestation: str = command["attestation"]
    if attestation == "none":
        return None
    reason = command["attestation_reason"]
    return f"{attestation}: {reason}" if reason else attestation


def _describe_payload(command: dict[str, Any]) -> dict[str, str]:
    if command["kind"] in script_payload.KINDS:
        return script_payload.describe(command["payload"])
    return {"payload": json_module.dumps(command["payload"], ensure_ascii=False)} if command["payload"] else {}


def _print_output_from_result(command: dict[str, Any]) -> None:
    """Print what a script wrote, each stream under its name."""
    for title, name in (("Output", "stdout"), ("Standard error", "stderr")):
        stream = stream_of(command, name)
        if stream.data:
            output.console.print(f"\n{title}", style="bold")
            if stream.dropped_bytes:
                output.note(f"[{stream.dropped_bytes} bytes before this: `commands output` prints all]")
            output.print_output(stream.data.decode(errors="replace").removesuffix("\n") + "\n")


def _download_and_print_output(client: ApiClient, command_id: str) -> None:
    """Print the output that is currently stored for a command."""
    decoder = codecs.getincrementaldecoder("utf-8")("replace")  # a character may be split between two chunks
    path = path_of("commands", command_id, "output")
    offset = 0
    while (answer := output.run(partial(client.get, path, from_offset=offset)))["items"]:
        for chunk in answer["items"]:
            if chunk["dropped_bytes"]:
                output.note(f"[{chunk['dropped_bytes']} bytes of output were dropped here]")
            output.print_output(decoder.decode(base64.b64decode(chunk["data_base64"])))
        offset = answer["next_offset"]
    output.print_output(decoder.decode(b"", final=True))


@app.command()
def cancel(
    command_id: Annotated[str | None, typer.Argument(show_default=False)] = None,
    batch: Annotated[str | None, typer.Option(help="Cancel every command of this run instead.")] = None,
    reason: Annotated[str, typer.Option("--why", "--reason", help="Why, for the node's log and the audit log.")] = "",
    api: Api = None,
    json: Json = False,
) -> None:
    """Cancel a command, or a whole run. Exit code 1 if it was too late."""
    if (command_id is None) == (batch is None):
        output.fail(
            "name one command, or a run by --batch; `better-compute commands list` shows both", code=output.EXIT_USAGE
        )
    if batch is not None:
        _cancel_batch(output.run(lambda: ApiClient.from_environment(api)), batch, reason=reason, json=json)
        return
    assert command_id is not None, "exactly one of the two is given"
    answer = output.run(
        lambda: ApiClient.from_environment(api).post(path_of("commands", command_id, "cancel"), {"reason": reason})
    )
    if json:
        output.print_json(answer)
    else:
        sentences = {
            "cancelled": "cancelled before it was sent",
            "requested": "cancellation requested; the node stops between actions, unless it finishes first",
            "too-late": f"too late, it has {answer['state']}",
        }
        output.console.print(f"{answer['id']}: {sentences[answer['outcome']]}", markup=False)
    if answer["outcome"] == "too-late":
        raise typer.Exit(output.EXIT_FAILED)


def _cancel_batch(client: ApiClient, batch: str, *, reason: str, json: bool) -> None:
    answer = output.run(lambda: client.post(path_of("batches", batch, "cancel"), {"reason": reason}))
    cancelled, requested = len(answer["cancelled"]), len(answer["requested"])
    if json:
        output.print_json(answer)
    else:
        output.console.print(
            f"{answer['batch_id']}: cancelled {cancelled} before they were sent, asked {requested} to stop",
            markup=False,
        )
    if answer.get("rollout_cancelled"):
        output.note("its rollout is cancelled, and starts no more nodes")
    elif not cancelled and not requested:
        output.fail("too late: every command of the run has ended")


@app.command()
def why(command_id: str, api: Api = None, json: Json = False) -> None:
    """Show why a command is waiting, the main reason first."""
    answer = output.run(lambda: ApiClient.from_environment(api).get(path_of("commands", command_id, "why")))
    if json:
        output.print_json(answer)
        return
    for reason in answer["reasons"]:
        output.console.print(output.one_line(f"{reason['code']}: {reason['sentence']}"), markup=False)


@app.command()
def abandon(
    command_id: str,
    reason: Annotated[str, typer.Option("--why", "--reason", help="Why, for the audit log.")],
    api: Api = None,
    json: Json = False,
) -> None:
    """Mark an in-flight command as failed when its node will never answer. Whether it ran stays unknown."""
    answer = output.run(
        lambda: ApiClient.from_environment(api).post(path_of("commands", command_id, "abandon"), {"reason": reason})
    )
    if json:
        output.print_json(answer)
    else:
        output.console.print(f"{answer['id']}: failed (abandoned)", markup=False)
