"""`better-compute machines power`, `rotate` and `console`: what a machine's BMC does. See docs/bmc.md."""

from __future__ import annotations

import base64
import codecs
import contextlib
import sys
from collections.abc import Mapping
from enum import StrEnum
from typing import Annotated, Any

import typer

from bettercompute.cli import confirmation, output
from bettercompute.cli.batch_run import Run
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.machines.adding import read_password
from bettercompute.cli.options import Api, Json
from bettercompute.cli.run import NO_ROUTE, StartedRun, proceed
from bettercompute.cli.signals import interrupt_by_signals
from bettercompute.errors import BetterComputeError, Refused, Unavailable

__all__ = ["console", "power", "rotate"]

_Machine = Annotated[str, typer.Argument(help="Its name.")]
_Detach = Annotated[bool, typer.Option("--detach", help="Print the command's id, and do not wait for it.")]


class _Action(StrEnum):
    STATUS = "status"
    ON = "on"
    OFF = "off"
    SOFT_OFF = "soft-off"
    CYCLE = "cycle"


_WARNINGS = {
    _Action.OFF: "the power of {} will be cut",
    _Action.SOFT_OFF: "{} will be shut down",
    _Action.CYCLE: "the power of {} will be cut, and switched on again",
}


def power(
    machine: _Machine,
    action: Annotated[_Action, typer.Argument(case_sensitive=False, help="soft-off presses the power button.")],
    accept_certificate: Annotated[
        bool, typer.Option("--accept-certificate", help="Trust the certificate that the BMC shows now. For admins.")
    ] = False,
    interrupt: Annotated[
        bool,
        typer.Option(
            "--interrupt", help="Also if it has instances or bookings, is unconfirmed, or runs its site agent."
        ),
    ] = False,
    detach: _Detach = False,
    yes: confirmation.Yes = False,
    api: Api = None,
    json: Json = False,
) -> None:
    """Show whether a machine is on, or switch it by its BMC."""
    name, client = machine.lower(), ApiClient.from_environment(api)
    if action in _WARNINGS and confirmation.should_prompt(yes=yes):
        _confirm(client, name, action)
    body = {"action": action.value, "accept_certificate": accept_certificate, "interrupt": interrupt}
    command = _carry_out(client, name, "power", body, detach=detach, json=json)
    contact = _contact(command)
    if command["reason"] == "bmc-auth" and client.get(path_of("machines", name)).get("password_sought"):
        output.note("the database was restored: ask again in 10 minutes, to try the password of a later rotation")
    if accept_certificate and (pin := contact.get("certificate_sha256")):
        output.note(f"the BMC's certificate has the SHA-256 {base64.b64decode(pin).hex()}")
    if command["state"] == "succeeded" and not json:
        if action is _Action.STATUS:
            output.console.print(output.one_line(contact.get("power", "unknown")))
        elif action is _Action.SOFT_OFF and contact.get("power") != "off":
            output.console.print(f"{name}: is shutting down")
        else:
            output.console.print(output.one_line(f"{name}: {contact.get('power', 'unknown')}"))
    _end(name, command, json=json)


def _confirm(client: ApiClient, name: str, action: _Action) -> None:
    try:
        found = client.get(path_of("machines", name, "occupancy"))
    except Refused as refusal:
        if refusal.reason != NO_ROUTE:
            raise
        found = client.get(path_of("machines", name))  # an older release tells only the tenant
    sentence = _WARNINGS[action].format(f"{name} (rented to {found['tenant']})" if found.get("tenant") else name)
    if any(found.get(key) for key in ("instances", "bookings", "enabled", "unconfirmed")):
        sentence += f"; {found['message']}"
    confirmation.confirm(output.one_line(sentence))


def rotate(
    machine: _Machine,
    detach: _Detach = False,
    api: Api = None,
    json: Json = False,
    password_file: Annotated[
        str | None, typer.Option(metavar="FILE", help="Set the password in this file. Default: a derived one.")
    ] = None,
) -> None:
    """Give the account on a machine's BMC a new password. It is stored, and nobody is shown it."""
    name = machine.lower()
    body = {} if password_file is None else {"password": read_password(password_file, option="--password-file")}
    command = _carry_out(ApiClient.from_environment(api), name, "rotate", body, detach=detach, json=json)
    if command["state"] != "succeeded":
        again = "" if password_file is None else " --password-file FILE"
        output.note(f"no password is lost; to try again: better-compute machines rotate {name}{again}")
    elif not json:
        output.console.print(f"{name}: its BMC has a new password")
    _end(name, command, json=json)


def console(machine: _Machine, api: Api = None, json: Json = False) -> None:
    """Show a machine's serial console by IPMI, for 10 minutes or until Ctrl-C. It takes no input."""
    name, client = machine.lower(), ApiClient.from_environment(api)
    interrupt_by_signals()
    sent = _send(client, name, "console", {})
    try:
        output.note(f"the serial console of {name}; Ctrl-C leaves it")
        command = _wait(client, sent, live=_Console(client, sent["command_id"], json=json))
    except BaseException:
        # A BMC has one console, and the next viewer needs it.
        with contextlib.suppress(BetterComputeError):
            client.post(path_of("commands", sent["command_id"], "cancel"), {"reason": "the console was left"})
        raise
    _end(name, command, json=json)


class _Console:
    """Prints a command's output as it comes, so that a prompt without a newline shows."""

    def __init__(self, client: ApiClient, command_id: str, *, json: bool) -> None:
        self._client, self._path, self._json = client, path_of("commands", command_id, "output"), json
        self._offset = 0
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")

    def show(self, batch_id: str, waiting: Mapping[str, str]) -> None:  # noqa: ARG002 - there is one command
        with contextlib.suppress(Unavailable):  # a later call catches up
            while (answer := self._client.get(self._path, from_offset=self._offset))["items"]:
                self._offset = answer["next_offset"]
                for piece in answer["items"]:
                    self._print(piece)

    def end(self, command_id: str) -> None:
        """`show` has just printed the rest."""

    def _print(self, piece: dict[str, Any]) -> None:
        if piece["dropped_bytes"]:
            output.note(f"[{piece['dropped_bytes']} bytes of output were dropped here]")
        text = self._decoder.decode(base64.b64decode(piece["data_base64"]))
        if self._json:
            output.print_json({"text": text})
        else:
            output.print_output(text.replace("\r", ""))
        sys.stdout.flush()


def _carry_out(
    client: ApiClient, name: str, route: str, body: dict[str, Any], *, detach: bool, json: bool
) -> dict[str, Any]:
    sent = _send(client, name, route, body)
    if detach:
        if json:
            output.print_json(sent)
        else:
            output.console.print(sent["command_id"])
        raise typer.Exit
    try:
        return _wait(client, sent, live=None)
    except KeyboardInterrupt:
        output.note(f"stopped waiting; this ends the command: better-compute commands cancel {sent['command_id']}")
        raise


def _send(client: ApiClient, name: str, route: str, body: dict[str, Any]) -> dict[str, Any]:
    sent: dict[str, Any] = client.post(path_of("machines", name, route), body)
    if affects := sent.get("affects"):
        output.note(output.one_line(f"this affects {affects}"))
    if required := sent["approvals_required"]:
        output.note(
            f"APPROVAL_REQUIRED: {output.pluralize(required, 'approver')} must sign this within 24h: "
            f"better-compute approve {sent['batch_id']}"
        )
    elif not sent["agent_connected"]:
        output.note(f"the site agent {sent['agent']} is not connected: the command waits for it for 10 minutes")
    return sent


def _wait(client: ApiClient, sent: dict[str, Any], *, live: _Console | None) -> dict[str, Any]:
    state = Run(kind="")
    state.add(sent | {"commands": [{"id": sent["command_id"], "node_id": sent["agent"]}]})
    proceed(StartedRun(client=client, body={}, state=state), live=live, progress=lambda _node, _state: None)
    command: dict[str, Any] = client.get(path_of("commands", sent["command_id"]))
    return command


def _contact(command: dict[str, Any]) -> dict[str, Any]:
    return dict((command.get("result") or {}).get("contact") or {})


def _end(name: str, command: dict[str, Any], *, json: bool) -> None:
    if json:
        facts = {key: command[key] for key in ("state", "reason", "message")}
        output.print_json({"name": name, "power": _contact(command).get("power"), **facts, "command_id": command["id"]})
    if command["state"] != "succeeded":
        words = (name, command["reason"] or command["state"], command["message"])
        output.fail(output.one_line(": ".join(filter(None, words))))
