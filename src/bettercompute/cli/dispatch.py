"""`better-compute dispatch`: the kill switch.

*Dispatch* is the sending of commands from gateways to nodes. In the API's answers, `heedless_gateways` lists the
gateways of an older release, which ignore a pause, and `lifted` says whether the request has ended a pause.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any

import typer

from bettercompute.cli import output
from bettercompute.cli.client import ApiClient
from bettercompute.cli.durations import parse_duration_ms
from bettercompute.cli.node_groups import UNKNOWN_ROUTE_REASON
from bettercompute.cli.options import Api, Json
from bettercompute.cli.pause_notice import describe_pause
from bettercompute.errors import Refused

__all__ = ["app"]

app = typer.Typer(no_args_is_help=True, help="The kill switch: stop sending commands to nodes.")


@app.command()
def pause(
    reason: Annotated[str, typer.Option("--why", "--reason", help="The reason, shown to users whose commands wait.")],
    kind: Annotated[str | None, typer.Option(help="Hold back only this kind of command, such as node.reboot.")] = None,
    ttl: Annotated[str | None, typer.Option(help="Resume after this long, such as 30m. Default: never.")] = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Send no more commands to any node, and hold all rollouts. Running commands continue, and can be cancelled.

    Specs and tunnels are not paused. Exit code 1 if a gateway is too old to support the pause.
    """
    ttl_ms = None if ttl is None else parse_duration_ms(ttl, option="--ttl")
    body = {"kind": kind, "reason": reason, "ttl_ms": ttl_ms}
    state = _request(api, lambda client: client.post("/v1/dispatch/pause", body))
    _print(state, json=json)
    if state["heedless_gateways"]:
        output.fail(_describe_old_gateways(state))
    output.note("running commands go on: `better-compute commands list --state running` lists them")


@app.command()
def resume(
    kind: Annotated[str | None, typer.Option(help="Lift the pause of this kind instead of that of all kinds.")] = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Lift a pause, so that the waiting commands are sent. Exit code 1 if only other pauses are in force."""
    state = _request(api, lambda client: client.post("/v1/dispatch/resume", {"kind": kind}))
    if state["lifted"] and not json:
        output.console.print(f"dispatch of {kind or 'all kinds'} is resumed", markup=False)
    # After the last pause was lifted, the line above says it all.
    if json or state["pauses"] or not state["lifted"]:
        _print(state, json=json)
    if state["pauses"] and not state["lifted"]:
        output.fail(f"nothing was resumed: there is no pause of {kind or 'all kinds'}")


@app.command()
def show(api: Api = None, json: Json = False) -> None:
    """Show who has paused what, and why."""
    state = _request(api, lambda client: client.get("/v1/dispatch"))
    _print(state, json=json)
    if state["pauses"] and state["heedless_gateways"]:
        output.note(_describe_old_gateways(state))


def _request(api: str | None, request: Callable[[ApiClient], Any]) -> Any:
    """Send a request, and exit with an explanation if the control plane is too old to have these routes."""

    def send() -> Any:
        try:
            return request(ApiClient.from_environment(api))
        except Refused as refusal:
            if refusal.reason != UNKNOWN_ROUTE_REASON:
                raise
            output.fail(
                "the control plane runs an older release, which cannot pause dispatch: `better-compute rollouts pause` "
                "and `nodes lock` stop work there"
            )

    return output.run(send)


def _print(state: dict[str, Any], *, json: bool) -> None:
    if json:
        output.print_json(state)
        return
    if not state["pauses"]:
        output.console.print("dispatch is not paused", markup=False)
        return
    for line in map(describe_pause, state["pauses"]):
        output.console.print(line, markup=False)


def _describe_old_gateways(state: dict[str, Any]) -> str:
    return (
        f"gateways of an older release go on sending commands: {', '.join(state['heedless_gateways'])}. Stop them, or "
        "move their nodes with `better-compute gateways drain ID`"
    )
