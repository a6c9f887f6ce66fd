"""`better-compute machines power`, `rotate` and `console`: what a machine's BMC does. See docs/metal/bmc.md.

Each action becomes a command for the machine's site agent, the node in its data centre that can reach the BMC.
"""

from __future__ import annotations

import base64
import codecs
import contextlib
import sys
from collections.abc import Callable, Mapping, Sequence
from enum import StrEnum
from typing import Annotated, Any

import typer

from bettercompute.cli import confirmation, node_names, output
from bettercompute.cli.batch_run import STOP_S, Run, retry_unavailable
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.machines.adding import read_password
from bettercompute.cli.machines.workflows import which_machines
from bettercompute.cli.options import Api, Json
from bettercompute.cli.run import NO_ROUTE, StartedRun, proceed
from bettercompute.cli.signals import interrupt_by_signals
from bettercompute.errors import BetterComputeError, Refused, Unavailable
from bettercompute.protocol.statuses import Reason

__all__ = ["console", "power", "rotate"]

_Machine = Annotated[str, typer.Argument(help="Its name.")]
_NAMES_HELP = "One name, several with commas, or rack7-u[1-40]."
_Selector = Annotated[str | None, typer.Option("--selector", help="The machines with these labels: rack=7,site=fra.")]
_All = Annotated[bool, typer.Option("--all", help="Every machine.")]
_Detach = Annotated[bool, typer.Option("--detach", help="Print the command's id, and do not wait for it.")]


class _Action(StrEnum):
    STATUS = "status"
    ON = "on"
    OFF = "off"
    SOFT_OFF = "soft-off"
    CYCLE = "cycle"


_ACTION_HELP = "status, on, off, cycle, or soft-off, which presses the power button."
# The actions that need confirmation, each with its prompt. `{}` stands for the machines.
_PROMPTS = {
    _Action.OFF: "the power of {} will be cut",
    _Action.SOFT_OFF: "{} will be shut down",
    _Action.CYCLE: "the power of {} will be cut, and switched on again",
}


def power(
    machine: Annotated[str, typer.Argument(metavar="[NAMES]", help=_NAMES_HELP)] = "",
    action: Annotated[
        _Action | None, typer.Argument(case_sensitive=False, metavar="ACTION", help=_ACTION_HELP, show_default=False)
    ] = None,
    accept_certificate: Annotated[
        bool, typer.Option("--accept-certificate", help="Trust the certificate that the BMC shows now. For admins.")
    ] = False,
    interrupt: Annotated[
        bool,
        typer.Option(
            "--interrupt",
            help="Even if it has instances or bookings, is unconfirmed, runs its site agent, or has its switch port in "
            "the boot network.",
        ),
    ] = False,
    detach: _Detach = False,
    yes: confirmation.Yes = False,
    api: Api = None,
    json: Json = False,
    selector: _Selector = None,
    all_machines: _All = False,
) -> None:
    """Show or switch the power of machines through their BMCs.

    \b
    Examples:
      better-compute machines power rack7-u12 cycle
      better-compute machines power --selector rack=7 status
    """
    name_patterns = [machine]
    if action is None:  # with --selector or --all, the only argument is the action
        if machine.lower() not in tuple(_Action):
            raise typer.BadParameter(f"say what to do: {_ACTION_HELP}")
        name_patterns, action = [], _Action(machine.lower())
    client = ApiClient.from_environment(api)
    names = _machine_names(client, name_patterns, selector=selector, all_machines=all_machines)
    # True only if the user typed one plain name, not a range or a selector that matches one machine.
    is_single_name = bool(name_patterns) and names == [machine.lower()]
    if accept_certificate and not is_single_name:
        raise typer.BadParameter("--accept-certificate is for one machine, because whoever shows it gets the password")
    if action in _PROMPTS and confirmation.should_prompt(yes=yes):
        if is_single_name:
            _confirm_one(client, names[0], action)
        else:
            _confirm_several(client, names, action)

    def report(name: str, command: dict[str, Any]) -> None:
        bmc_reply = _bmc_reply(command)
        # `password_sought`: after a database restore, it is not yet known which password the BMC has.
        if command["reason"] == "bmc-auth" and client.get(path_of("machines", name)).get("password_sought"):
            output.note("the database was restored: ask again in 10 minutes, to try the password of a later rotation")
        if accept_certificate and (pin := bmc_reply.get("certificate_sha256")):
            output.note(f"the BMC's certificate has the SHA-256 {base64.b64decode(pin).hex()}")
        if command["state"] == "succeeded" and not json:
            state = bmc_reply.get("power", "unknown")
            if action is _Action.SOFT_OFF and state != "off":
                state = "is shutting down"
            prints_bare_state = is_single_name and action is _Action.STATUS
            line = state if prints_bare_state else f"{name}: {state}"
            output.console.print(output.one_line(line))
            if action is not _Action.SOFT_OFF and (detail := bmc_reply.get("power_detail")):
                output.note(output.one_line(f"{name} is {detail}, says its BMC"))

    body = {"action": action.value, "accept_certificate": accept_certificate, "interrupt": interrupt}
    _send_and_wait(client, names, "power", body, report=report, is_single_name=is_single_name, detach=detach, json=json)


def _machine_names(
    client: ApiClient, name_patterns: Sequence[str], *, selector: str | None, all_machines: bool
) -> list[str]:
    selection = which_machines(name_patterns, selector=selector, all_machines=all_machines)
    typed_names = selection.get("machines", [])  # empty with --selector and --all
    names: list[str] = typed_names or [found["name"] for found in client.pages("/v1/machines", selector=selector)]
    if not names:
        raise typer.BadParameter("no machine matches: `better-compute machines list` shows them")
    if len(typed_names) > 1:  # check all names first, so that a mistyped range switches no machine at all
        known = {found["name"] for found in client.pages("/v1/machines")}
        if unknown := [name for name in names if name not in known]:
            raise typer.BadParameter(f"there is no machine {node_names.fold(unknown)}, so nothing was sent")
    return names


def _confirm_several(client: ApiClient, names: Sequence[str], action: _Action) -> None:
    wanted = set(names)
    tenants = {found.get("tenant") for found in client.pages("/v1/machines") if found["name"] in wanted} - {None, ""}
    rented = f" (some are rented to {', '.join(sorted(tenants))})" if tenants else ""
    sentence = _PROMPTS[action].format(node_names.fold(names) + rented)
    confirmation.confirm_nodes(output.one_line(sentence), len(names), what="machines")


def _confirm_one(client: ApiClient, name: str, action: _Action) -> None:
    try:
        found = client.get(path_of("machines", name, "occupancy"))
    except Refused as refusal:
        if refusal.reason != NO_ROUTE:  # NO_ROUTE: the API does not know this route
            raise
        found = client.get(path_of("machines", name))  # an older release reports only the tenant
    sentence = _PROMPTS[action].format(f"{name} (rented to {found['tenant']})" if found.get("tenant") else name)
    # Warn if customers may be affected. `enabled`: it may get instances at any moment. `unconfirmed`: a restored
    # database may have forgotten its customers.
    if any(found.get(key) for key in ("instances", "bookings", "enabled", "unconfirmed")):
        sentence += f"; {found['message']}"
    confirmation.confirm(output.one_line(sentence))


def rotate(
    machine: Annotated[str | None, typer.Argument(metavar="[NAMES]", help=_NAMES_HELP)] = None,
    detach: _Detach = False,
    api: Api = None,
    json: Json = False,
    password_file: Annotated[
        str | None, typer.Option(metavar="FILE", help="Set the password in this file. Default: a derived one.")
    ] = None,
    selector: _Selector = None,
    all_machines: _All = False,
    factory_password: Annotated[
        bool, typer.Option("--factory-password", help="Even if the BMC demands this before it identifies itself.")
    ] = False,
) -> None:
    """Rotate the password of each machine's BMC account. The new one is stored, and never shown.

    \b
    Example, for a delivery:
      better-compute machines rotate 'rack7-u[1-40]' --factory-password
    """
    client = ApiClient.from_environment(api)
    names = _machine_names(client, [machine] if machine else [], selector=selector, all_machines=all_machines)
    body: dict[str, Any] = {"factory_password": True} if factory_password else {}
    if password_file is not None:
        body["password"] = read_password(password_file, option="--password-file")

    def report(name: str, command: dict[str, Any]) -> None:
        if command["state"] == "succeeded":
            if not json:
                output.console.print(f"{name}: its BMC has a new password")
        elif command["reason"] not in {"bmc-needs-new-password", "wrong-machine"}:
            flags = " --factory-password" if factory_password else ""
            flags += " --password-file FILE" if password_file is not None else ""
            output.note(f"no password is lost; to try again: better-compute machines rotate {name}{flags}")

    is_single_name = names == [(machine or "").lower()]
    _send_and_wait(
        client, names, "rotate", body, report=report, is_single_name=is_single_name, detach=detach, json=json
    )


def console(machine: _Machine, api: Api = None, json: Json = False) -> None:
    """Show a machine's serial console by IPMI, for 10 minutes or until Ctrl-C. It takes no input."""
    name = machine.lower()
    client = ApiClient.from_environment(api)
    interrupt_by_signals()
    sent = _send(client, name, "console", {})
    try:
        output.note(f"the serial console of {name}; Ctrl-C leaves it")
        command = _wait(client, sent, live=_Console(client, sent["command_id"], json=json))
    except BaseException:
        # A BMC has one console, and the next viewer needs it.
        with contextlib.suppress(BetterComputeError):
            client.post(
                path_of("commands", sent["command_id"], "cancel"), {"reason": "the console was left"}, retry_s=STOP_S
            )
        raise
    if json:
        _print_json(name, command)
    if failure := _failure_text(name, command):
        output.fail(failure)


class _Console:
    """A `live_output.Live` that prints a command's output as it comes, so that a prompt without a newline shows."""

    def __init__(self, client: ApiClient, command_id: str, *, json: bool) -> None:
        self._client = client
        self._path = path_of("commands", command_id, "output")
        self._json = json
        self._offset = 0
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")

    def show(self, batch_id: str, waiting: Mapping[str, str]) -> None:  # noqa: ARG002 - there is one command
        with contextlib.suppress(Unavailable):  # a later call catches up
            while (answer := self._client.get(self._path, from_offset=self._offset))["items"]:
                self._offset = answer["next_offset"]
                for chunk in answer["items"]:
                    self._print(chunk)

    def end(self, command_id: str) -> None:
        """Do nothing, because `show` has already printed all output."""

    def _print(self, chunk: dict[str, Any]) -> None:
        if chunk["dropped_bytes"]:
            output.note(f"[{chunk['dropped_bytes']} bytes of output were dropped here]")
        text = self._decoder.decode(base64.b64decode(chunk["data_base64"]))
        if self._json:
            output.print_json({"text": text})
        else:
            output.print_output(text.replace("\r", ""))
        sys.stdout.flush()


def _send_and_wait(
    client: ApiClient,
    names: Sequence[str],
    route: str,
    body: dict[str, Any],
    *,
    report: Callable[[str, dict[str, Any]], None],
    is_single_name: bool,
    detach: bool,
    json: bool,
) -> None:
    """Send all commands, and then wait for each. A refusal for one of several machines does not stop the others.

    `report` is called with each machine's name and its finished command.
    """
    sent: dict[str, dict[str, Any]] = {}
    failed: list[str] = []
    for name in names:
        try:
            sent[name] = _send(client, name, route, body)
        except Refused as refusal:
            if is_single_name or refusal.reason == Reason.ACCESS_DENIED:
                raise
            failed.append(name)
            output.print_error(output.one_line(refusal.message))
            if json:
                facts = {"state": "refused", "reason": refusal.reason, "message": refusal.message}
                output.print_json({"name": name, "power": None, **facts, "command_id": None})
    for name, submitted in sent.items():
        if detach and json:
            output.print_json(submitted if is_single_name else {"name": name, **submitted})
        elif detach:
            output.console.print(submitted["command_id"] if is_single_name else f"{name}: {submitted['command_id']}")
        else:
            command = _await_command(client, submitted, is_single_name=is_single_name)
            report(name, command)
            if json:
                _print_json(name, command)
            if failure := _failure_text(name, command):
                if is_single_name:
                    output.fail(failure)
                failed.append(name)
                output.print_error(failure)
    if failed:
        output.fail(f"{len(failed)} of {output.pluralize(len(names), 'machine')} failed: {node_names.fold(failed)}")


def _await_command(client: ApiClient, sent: dict[str, Any], *, is_single_name: bool) -> dict[str, Any]:
    try:
        return _wait(client, sent, live=None)
    except KeyboardInterrupt:
        cancel_hint = f"this ends the command: better-compute commands cancel {sent['command_id']}"
        output.note(f"stopped waiting; {cancel_hint if is_single_name else 'the commands go on'}")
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
    """Wait for a command with the polling loop of `better-compute run`, and return the finished command."""
    # That loop follows a run that it has started, so present the command as a run of one, with nothing left to send.
    state = Run(kind="")
    state.add(sent | {"commands": [{"id": sent["command_id"], "node_id": sent["agent"]}]})
    proceed(StartedRun(client=client, body={}, state=state), live=live, progress=lambda _node, _state: None)
    command: dict[str, Any] = retry_unavailable(lambda: client.get(path_of("commands", sent["command_id"])))
    return command


def _bmc_reply(command: dict[str, Any]) -> dict[str, Any]:
    """Return what the command learned from the BMC, such as the power state and the certificate."""
    return dict((command.get("result") or {}).get("contact") or {})


def _print_json(name: str, command: dict[str, Any]) -> None:
    facts = {key: command[key] for key in ("state", "reason", "message")}
    output.print_json({"name": name, "power": _bmc_reply(command).get("power"), **facts, "command_id": command["id"]})


def _failure_text(name: str, command: dict[str, Any]) -> str:
    """Return why the command has failed, or an empty string if it has succeeded."""
    words = (name, command["reason"] or command["state"], command["message"])
    return "" if command["state"] == "succeeded" else output.one_line(": ".join(filter(None, words)))
