"""`better-compute webhooks`: post events to a program or a chat.

Events are numbered in one sequence, and an event's number is its *position*. A webhook delivers them in that order.
A *gap* is a range of events that were deleted before the webhook could deliver them.
"""

from __future__ import annotations

from typing import Annotated, Any, Final

import typer

from bettercompute.cli import output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.durations import parse_duration_ms
from bettercompute.cli.options import Api, Json, Wide
from bettercompute.cli.secret_input import read_value
from bettercompute.cli.tables import Column
from bettercompute.cli.times import dated, relative

__all__ = ["app"]

app = typer.Typer(no_args_is_help=True, help="Webhooks: send events to a program or a chat.")

_URL_BYTES_MAX: Final = 2_048
_URL_HELP: Final = "Where events are posted. With -, it is read from standard input, for a URL that is a secret."
_EVENT_HELP: Final = "A type of event, with * for any text, as in 'instance.*'; may be repeated."
_FORMAT_HELP: Final = 'json: the event. slack: its sentence as {"text": ...}, which most chat tools take.'

_Name = Annotated[str, typer.Argument(help="The webhook's name.")]


@app.command()
def add(
    name: Annotated[str, typer.Argument(help="Letters, digits, dots, dashes and underscores.")],
    url: Annotated[str, typer.Option(help=_URL_HELP)],
    event: Annotated[list[str], typer.Option(metavar="TYPE", help=_EVENT_HELP)],
    body_format: Annotated[str, typer.Option("--format", help=_FORMAT_HELP)] = "json",
    api: Api = None,
    json: Json = False,
) -> None:
    """Add a webhook for the events from now on, and print its signing secret once."""
    body = {"name": name, "url": _url(url), "events": _patterns(event), "format": body_format}
    webhook = output.run(lambda: ApiClient.from_environment(api).post("/v1/webhooks", body))
    if json:
        output.print_json(webhook)
        return
    output.console.print(webhook["secret"], markup=False)
    output.note(
        f"{webhook['name']} posts {', '.join(webhook['events'])} to {webhook['origin']}, signed with this secret, "
        f"which is shown only now. Try it with `better-compute webhooks test {webhook['name']}`"
    )


@app.command("list")
def list_webhooks(api: Api = None, json: Json = False, wide: Wide = False) -> None:
    """List webhooks by name."""
    webhooks = output.run(lambda: ApiClient.from_environment(api).get("/v1/webhooks"))["items"]
    if json:
        output.print_json_lines(webhooks)
        return
    output.print_table(
        ("name", "state", "to", Column(name="events", text=True), "format", Column(name="delivered", show=relative)),
        [
            (
                webhook["name"],
                webhook["state"],
                webhook["origin"],
                ",".join(webhook["events"]),
                webhook["format"],
                output.cell(webhook["delivered_at"]),
            )
            for webhook in webhooks
        ],
        order=("name", "state", "to", "events", "delivered", "format"),
        wide=wide,
        empty="no webhooks",
    )


@app.command()
def show(name: _Name, api: Api = None, json: Json = False) -> None:
    """Show a webhook's delivery progress, and why it fails."""
    _print(output.run(lambda: ApiClient.from_environment(api).get(path_of("webhooks", name))), json=json)


@app.command("test")
def send_test(name: _Name, api: Api = None, json: Json = False) -> None:
    """Post an event of the type webhook.test now. The exit code says whether the receiver has accepted it."""
    outcome = output.run(lambda: ApiClient.from_environment(api).post(path_of("webhooks", name, "test"), {}))
    if json:
        output.print_json(outcome)
    elif outcome["accepted"]:
        output.console.print(f"{name}: accepted with {outcome['status']} in {outcome['took_ms']} ms", markup=False)
    if not outcome["accepted"]:
        output.fail(f"the receiver of {name} has not accepted the test: {outcome['error']}")


@app.command("set")
def change(
    name: _Name,
    url: Annotated[str | None, typer.Option(help=_URL_HELP)] = None,
    event: Annotated[list[str] | None, typer.Option(metavar="TYPE", help=f"{_EVENT_HELP} Replaces all.")] = None,
    body_format: Annotated[str | None, typer.Option("--format", help=_FORMAT_HELP)] = None,
    paused: Annotated[bool | None, typer.Option("--pause/--resume", help="Pause or resume delivery.")] = None,
    position: Annotated[
        int | None, typer.Option(min=0, help="Resume after this event position: skip events, or send them again.")
    ] = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Change, pause or resume a webhook. No event is lost, and one that has failed is tried at once."""
    given = {
        "url": None if url is None else _url(url),
        "events": _patterns(event) if event else None,
        "format": body_format,
        "paused": paused,
        "position": position,
    }
    body = {key: value for key, value in given.items() if value is not None}
    if not body:
        output.fail(
            "nothing to change: give --url, --event, --format, --pause, --resume or --position", code=output.EXIT_USAGE
        )
    _print(output.run(lambda: ApiClient.from_environment(api).patch(path_of("webhooks", name), body)), json=json)


@app.command()
def rotate(
    name: _Name,
    overlap: Annotated[str, typer.Option(help="How long the old secret also signs; 0s after a leak.")] = "24h",
    api: Api = None,
    json: Json = False,
) -> None:
    """Replace the signing secret, and print the new one once."""
    body = {"overlap_ms": parse_duration_ms(overlap, option="--overlap")}
    webhook = output.run(lambda: ApiClient.from_environment(api).post(path_of("webhooks", name, "rotate"), body))
    if json:
        output.print_json(webhook)
        return
    output.console.print(webhook["secret"], markup=False)
    former = f"signs as well for {overlap}" if body["overlap_ms"] else "signs nothing more"
    output.note(f"give this secret to the receiver of {webhook['name']}; the former one {former}")


@app.command()
def remove(name: _Name, api: Api = None, json: Json = False) -> None:
    """Remove a webhook. Events that wait for it are not sent."""
    output.run(lambda: ApiClient.from_environment(api).delete(path_of("webhooks", name)))
    output.print_done("name", name, "removed", json=json)


def _url(given: str) -> str:
    """Return the value of --url, which is read from standard input if it is `-`."""
    if given != "-":
        return given
    return read_value("--url", None, limit_bytes=_URL_BYTES_MAX).decode(errors="replace")


def _patterns(given: list[str]) -> list[str]:
    return [pattern for text in given for pattern in text.split(",")]


def _print(webhook: dict[str, Any], *, json: bool) -> None:
    if json:
        output.print_json(webhook)
        return
    name, failure, gap = webhook["name"], webhook["failure"], webhook["gap"]
    missed = f"missed the events {gap['after'] + 1} to {gap['first_position'] - 1}, {dated(gap['at'])}" if gap else None
    last_delivery = f", the last at {dated(webhook['delivered_at'])}" if webhook["delivered_at"] else ""
    output.print_facts(
        {
            "name": name,
            "state": webhook["state"] + (f": {webhook['paused_reason']}" if webhook["paused_reason"] else ""),
            "to": webhook["origin"],
            "events": ", ".join(webhook["events"]),
            "format": webhook["format"],
            "delivered": output.pluralize(webhook["delivered"], "event") + last_delivery,
            "position": webhook["position"],
            "behind since": dated(webhook["waiting_since"]),
            "gap": missed,
            "added": f"{dated(webhook['created_at'])} by {webhook['created_by']}",
            "secret made": dated(webhook["secret_created_at"]),
        }
    )
    if webhook["state"] == "paused":
        output.note(f"events wait until `better-compute webhooks set {name} --resume`")
    elif failure:
        output.print_facts(
            {
                "event": failure["position"],
                "error": failure["error"],
                "since": f"{dated(failure['since'])}, {output.pluralize(failure['attempts'], 'attempt')}",
                "next attempt": relative(failure["next_attempt_at"]),
            },
            title="Failure",
        )
        output.note(
            f"later events wait. When the receiver is fixed, run `better-compute webhooks test {name}`; to skip this "
            f"event, `better-compute webhooks set {name} --position {failure['position']}`"
        )
