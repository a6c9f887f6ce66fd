"""`better-compute recovery`: decide which work resumes after a restore of the database.

Work that was unfinished in the backup may have run since, so it waits until an operator resumes or cancels it. A topic
is a kind of data, such as bookings, whose latest changes may be lost. It is in doubt until an operator confirms it.
"""

from __future__ import annotations

from typing import Annotated

import typer

from bettercompute.cli import output
from bettercompute.cli.client import ApiClient
from bettercompute.cli.options import Api, Json

__all__ = ["app"]

app = typer.Typer(no_args_is_help=True, help="After a database restore: decide which work resumes.")


@app.command("list")
def list_decisions(api: Api = None, json: Json = False) -> None:
    """List the decisions that a restore has left open, with the commands for each."""
    found = output.run(lambda: ApiClient.from_environment(api).get("/v1/recovery"))
    for decision in found["decisions"]:
        if json:
            output.print_json(decision)
            continue
        output.console.print(output.one_line(f"{decision['kind']} {decision['id']}: {decision['text']}"), markup=False)
        for choice in decision["choices"]:
            output.console.print("  " + output.one_line(f"{choice['label']}: {choice['command']}"), markup=False)
    if found["more"]:
        output.note("more is listed when these are decided")
    if not found["decisions"]:
        output.note("nothing is left to decide")


@app.command()
def resume(
    kind: Annotated[str, typer.Argument(help="backup, command, drain, move or run.")],
    work_id: Annotated[str | None, typer.Argument(metavar="[ID]", help="As `recovery list` shows it.")] = None,
    every: Annotated[bool, typer.Option("--all", help="All waiting work of this kind.")] = False,
    api: Api = None,
    json: Json = False,
) -> None:
    """Resume work that was unfinished when the backup was made. For a rollout, use `rollouts resume`."""
    if kind == "rollout":
        raise typer.BadParameter("a rollout goes on with `better-compute rollouts resume ID`")
    if (every and work_id) or not (every or work_id):
        raise typer.BadParameter("give either an id from `better-compute recovery list`, or --all")
    body = {"kind": kind, "id": work_id}
    answer = output.run(lambda: ApiClient.from_environment(api).post("/v1/recovery/resume", body))
    if json:
        output.print_json(answer)
    else:
        output.console.print(f"resumed {output.pluralize(len(answer['ids']), kind)}", markup=False)


@app.command()
def confirm(
    topic: Annotated[
        str, typer.Argument(help="changes, addresses, bookings or ledger; hosts stops waiting for offline hosts.")
    ],
    api: Api = None,
    json: Json = False,
) -> None:
    """Confirm that you have re-entered what the restore lost on one topic."""
    answer = output.run(lambda: ApiClient.from_environment(api).post("/v1/recovery/confirm", {"topic": topic}))
    if json:
        output.print_json(answer)
    else:
        output.console.print(f"{topic}: {'confirmed' if answer['was_in_doubt'] else 'not in doubt'}", markup=False)
