"""`better-compute commands output`: get the whole output of a script that has ended."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from itertools import islice
from typing import Annotated, Any

import typer

from bettercompute.cli import output, script_payload
from bettercompute.cli.batch_run import TERMINAL
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.live_output import FOLLOWED_MAX
from bettercompute.cli.options import Api
from bettercompute.cli.script_output import Report, describe_failure, with_live_output
from bettercompute.cli.whole_output import Out, OutputFolder, print_whole

__all__ = ["get_output"]


def get_output(
    command_id: Annotated[str | None, typer.Argument(show_default=False)] = None,
    batch: Annotated[str | None, typer.Option(help="Every command of this run or rollout; needs --out.")] = None,
    out: Out = None,
    api: Api = None,
) -> None:
    """Print or save a script's full output. Exit code 1 if part of it is unavailable."""
    # Exactly one of a command id and --batch is needed, and --batch also needs --out.
    if (command_id is None) == (batch is None) or (batch is not None and out is None):
        output.fail(
            "name one command, or a run by --batch with a folder by --out; `better-compute commands list` shows both",
            code=output.EXIT_USAGE,
        )
    connect = partial(ApiClient.from_environment, api)
    client = output.run(connect)
    found = output.each(_scripts(client, command_id, batch))
    if out is None:
        # For a command that ended without a result, use the output that it streamed while it ran.
        [command] = output.run(lambda: list(with_live_output(client, list(found))))
        if command["result"] is None:
            output.fail(f"{command['node_id']}: no output: {describe_failure(command, left_out={})}")
        if not print_whole(client, command):
            raise typer.Exit(output.EXIT_FAILED)
        return
    folder = OutputFolder(out, connect)
    report = Report({})  # no command was skipped, so there are no skip reasons
    folder.create()
    # One request fetches the streamed output of at most `FOLLOWED_MAX` commands.
    while chunk := list(islice(found, FOLLOWED_MAX)):
        chunk = list(output.each(with_live_output(client, chunk)))
        problems = folder.save(chunk)
        for command in chunk:
            report.add_saved(command, problem=problems.get(command["id"], ""))
    report.print()
    if report.has_incomplete_output:
        raise typer.Exit(output.EXIT_FAILED)


def _scripts(client: ApiClient, command_id: str | None, batch: str | None) -> Iterator[dict[str, Any]]:
    """Yield the named command, or all commands of the batch. Exit at one whose script output cannot be shown."""
    if command_id is None:
        commands = client.pages("/v1/commands", batch_id=batch)
    else:
        commands = iter([client.get(path_of("commands", command_id))])
    for command in commands:
        if command["kind"] not in script_payload.KINDS:
            output.fail(f"{command['id']} is a {command['kind']}, not a script: use `better-compute commands show`")
        if command.get("withheld"):
            output.fail("only a token that may run this script can see its output: `api-tokens create --help`")
        if command_id is not None and command["state"] not in TERMINAL:
            output.fail("the script has not ended: `better-compute commands show` prints its latest output")
        yield command
