"""`better-compute servers`: rented machines, as their customers see them."""

from __future__ import annotations

import base64
import codecs
import sys
import time
from functools import partial
from typing import Annotated, Final

import typer

from bettercompute.cli import output
from bettercompute.cli.batch_run import retry_unavailable
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.options import Api, Json, Wide
from bettercompute.cli.tables import Column
from bettercompute.cli.times import relative
from bettercompute.cli.waiting import deadline, poll_until

__all__ = ["app"]

app = typer.Typer(no_args_is_help=True, help="For a customer: the servers that you rent.")

_WAIT_MS: Final = 180_000
_CONSOLE_PAUSE_S: Final = 0.5
_UNDER_WAY: Final = ("waiting", "running")

_Name = Annotated[str, typer.Argument(help="As `servers list` shows it.")]


@app.command("list")
def list_servers(
    owner: Annotated[str | None, typer.Option(help="Only this customer's.")] = None,
    api: Api = None,
    json: Json = False,
    wide: Wide = False,
) -> None:
    """List rented servers."""
    found = ApiClient.from_environment(api).pages("/v1/servers", owner=owner)
    if json:
        output.print_json_lines(found)
        return
    names = ("name", "power", "site", "plan", "image", "owner")
    rows = ([server[name] for name in (*names, "since")] for server in found)
    output.print_table([*names, Column(name="since", show=relative)], rows, wide=wide, empty="no rented servers")


@app.command()
def power(
    name: _Name,
    action: Annotated[str, typer.Argument(help="status, on, soft-off, off, or cycle for a restart.")],
    api: Api = None,
    json: Json = False,
) -> None:
    """Show or switch a server's power. `off` and `cycle` cut it without a shutdown.

    \b
    Example:
      better-compute servers power db-1 cycle
    """
    client = ApiClient.from_environment(api)
    request = client.post(path_of("servers", name, "power"), {"action": action.lower()})
    path = path_of("servers", name, "requests", request["request_id"])
    request = poll_until(
        lambda: client.get(path), lambda current: current["state"] not in _UNDER_WAY, until_s=deadline(_WAIT_MS)
    )
    if request["state"] in _UNDER_WAY:
        output.fail(f"the request for {name} is still {request['state']}, and may yet be carried out: contact support")
    if request["state"] == "failed":
        output.fail(f"the power of {name} could not be reached: contact support")
    server = retry_unavailable(lambda: client.get(path_of("servers", name)))
    if json:
        output.print_json(server)
    else:
        output.console.print(f"{server['name']}: {server['power'] or 'done'}")


@app.command()
def restart(name: _Name, api: Api = None, json: Json = False) -> None:
    """Power-cycle a server, without a shutdown."""
    power(name, "cycle", api, json)


@app.command()
def console(name: _Name, api: Api = None, json: Json = False) -> None:
    """Show a server's serial console, for 10 minutes or until Ctrl-C. It takes no input."""
    client = ApiClient.from_environment(api)
    decoder = codecs.getincrementaldecoder("utf-8")("replace")  # a character may be split between two chunks
    request = client.post(path_of("servers", name, "console"), {})
    path = path_of("servers", name, "requests", request["request_id"])
    output.note(f"the serial console of {name}; Ctrl-C leaves it")
    # `request["output"]` is one page of console chunks. After the request has ended, read on until a page is empty.
    while request["state"] in _UNDER_WAY or request["output"]:
        time.sleep(0 if request["output"] else _CONSOLE_PAUSE_S)
        request = retry_unavailable(partial(client.get, path, from_offset=request["next_offset"]))
        for text in (decoder.decode(base64.b64decode(chunk["data_base64"])) for chunk in request["output"]):
            if json:
                output.print_json({"text": text})
            else:
                output.print_output(text.replace("\r", ""))
            sys.stdout.flush()
    if request["state"] == "failed":
        output.fail(f"the console of {name} could not be read: contact support")
