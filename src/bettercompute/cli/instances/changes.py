"""Send a change for each of several names, wait until the hosts have carried it out, and report the outcome.

In the API's record of an instance, `confirmed` is false until its host has confirmed the last change, and
`host_away_since` is set while its host is offline. `UNDER_WAY` holds the transitional states, such as `deleting`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Final, TypeVar

import typer

from bettercompute.api_access.patience import ISO_FAILURE_REASONS, UNDER_WAY, is_applied_but_paused, is_change_pending
from bettercompute.cli import output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.confirmation import confirm, should_prompt
from bettercompute.cli.instances import views
from bettercompute.cli.times import relative
from bettercompute.cli.waiting import deadline, poll_until, sleep_until_operation_ends
from bettercompute.errors import Refused, Unavailable
from bettercompute.protocol.statuses import Status
from bettercompute.text.quantities import format_duration

__all__: list[str] = []

SETTLED: Final = ("running", "stopped", "off")
"""The successful outcomes of a change after which the instance may be running or not."""

Instance = dict[str, Any]
_Answer = TypeVar("_Answer")


def remove_each(client: ApiClient, noun: str, names: Sequence[str], *, json: bool, **query: Any) -> None:
    """Delete each named resource of the API collection `noun`. A refusal for one name does not stop the rest."""
    exit_code = 0
    for name in dict.fromkeys(names):
        try:
            client.delete(path_of(noun, name), **query)
        except Refused as refusal:
            exit_code = output.report(refusal)
            continue
        output.print_done("name", name, "removed", json=json)
    if exit_code:
        raise typer.Exit(exit_code)


def confirm_instances(client: ApiClient, names: list[str], loss: str, *, yes: bool) -> list[str]:
    """On a terminal, ask the user to confirm, and return the instances to change. `loss` begins the prompt.

    After a prompt it returns ids, because another instance may take a name while the prompt is open.
    """
    if not should_prompt(yes=yes):
        return names
    found = [client.get(path_of("instances", name)) for name in names]
    lines = [
        f"  {views.summary(instance)}" + (f", owner {instance['owner']}" if instance["owner"] else "")
        for instance in found
    ]
    confirm("\n".join([f"{loss} {output.pluralize(len(found), 'instance')}:", *lines]))
    return [instance["instance_id"] for instance in found]


def send_each(names: Sequence[str], send: Callable[[str], _Answer]) -> tuple[list[_Answer], int]:
    """Call `send` for each name, and report each refusal. Return the answers and the exit code."""
    sent, exit_code = [], 0
    for position, name in enumerate(names):
        try:
            sent.append(send(name))
        except (Refused, Unavailable) as error:
            exit_code = output.report(error, about=output.one_line(name) if len(names) > 1 else "")
            untried = len(names) - position - 1
            would_fail_for_all = isinstance(error, Unavailable) or error.status == Status.UNAUTHENTICATED
            if untried and would_fail_for_all:
                output.note(f"nothing was sent for the {output.pluralize(untried, 'name')} after it")
                break
    return sent, exit_code


def change_each_and_wait(
    client: ApiClient,
    names: Sequence[str],
    send: Callable[[str], Instance],
    *,
    wanted: Collection[str],
    wait_ms: int | None,
    json: bool,
    after_failure: str = "",
    advise: Callable[[Sequence[Instance]], None] | None = None,
) -> list[Instance]:
    """Call `send` for each name, wait for a `wanted` state, and print each instance. Exit if any went wrong.

    A refusal for one name does not hold up the others. All are sent before the first wait, so hosts work in parallel.
    `after_failure` is a hint for an instance that has failed, with `{}` for its name. `advise` prints notes about the
    API's answers. It is called before the wait, because the wait may fail or be interrupted.
    """
    sent, exit_code = send_each(names, send)
    if advise:
        advise(sent)
    until_s = deadline(wait_ms)
    outcomes = []
    for answer in sent:
        instance = answer if wait_ms is None else _wait(client, answer, until_s=until_s)
        outcomes.append(instance)
        if json:
            output.print_json(instance)
        else:
            output.console.print(views.summary(instance))
        # The change has been applied, but the guest is paused because its host's disk is full. That is no failure.
        is_paused = wanted == SETTLED and is_applied_but_paused(instance["reason"], pool=instance.get("pool"))
        if wait_ms is not None and is_paused:
            output.note(f"{instance['name']}: the change is done; {views.describe_reason(instance)}")
        elif wait_ms is not None and not _has_succeeded(instance, wanted):
            output.print_error(_failure_message(instance, waited_ms=wait_ms))
            if after_failure and instance["state"] == "failed":
                output.note(after_failure.format(instance["name"]))
            exit_code = exit_code or output.EXIT_FAILED
        elif _is_under_way(instance) and instance["host_away_since"]:  # only without a wait
            output.note(
                f"{instance['name']}: {_describe_offline_host(instance)}; the change is carried out when it is back"
            )
        elif wait_ms is not None and instance["reason"] and instance["state"] in SETTLED:  # a success with a remark
            output.note(f"{instance['name']}: {views.describe_reason(instance)}")
    if exit_code:
        raise typer.Exit(exit_code)
    return outcomes


def wait_for_each(client: ApiClient, found: Sequence[Instance], *, wait_ms: int) -> list[Instance]:
    """Return instances when their hosts have reported, or the time is up."""
    until_s = deadline(wait_ms)
    return [_wait(client, instance, until_s=until_s) for instance in found]


def _wait(client: ApiClient, sent: Instance, *, until_s: float) -> Instance:
    path = path_of("instances", sent["instance_id"])
    sleep = sleep_until_operation_ends(client, sent.get("operation_id"))
    found: Instance = poll_until(
        lambda: client.get(path), lambda latest: not _is_under_way(latest), until_s=until_s, sleep=sleep
    )
    return sent | found  # the answer to the change may have more fields, such as a password


def _has_succeeded(instance: Mapping[str, Any], wanted: Collection[str]) -> bool:
    """Return whether a change is complete. A `wanted` state is not enough, because it may be the state from before."""
    return instance["state"] in wanted and not _is_under_way(instance) and not _lacks_iso(instance)


def _is_under_way(instance: Mapping[str, Any]) -> bool:
    return is_change_pending(instance["state"], instance["reason"], confirmed=instance.get("confirmed", True))


def _lacks_iso(instance: Mapping[str, Any]) -> bool:
    """Return whether the instance runs without its ISO file, which has failed or is still being fetched."""
    # Both callers have ruled out an unconfirmed change. What else keeps a running instance pending is the ISO download.
    return instance["state"] == "running" and (instance["reason"] in ISO_FAILURE_REASONS or _is_under_way(instance))


def _failure_message(instance: Mapping[str, Any], *, waited_ms: int) -> str:
    name, state = instance["name"], instance["state"]
    cause = views.describe_reason(instance)
    # A change such as a new firewall rule leaves the state as it is, and is pending until the host confirms it.
    if state not in UNDER_WAY and not instance.get("confirmed", True):
        detail = _describe_offline_host(instance) if instance["host_away_since"] else cause
        late = f"the change of {name} is not confirmed after {format_duration(waited_ms)}"
        return (
            f"{late}{f' ({detail})' if detail else ''}; "
            f"the work goes on, and `better-compute instances show {name}` tells how it ends"
        )
    if _lacks_iso(instance):
        return f"{name} runs without its ISO file so far: {cause}"
    if state in UNDER_WAY:
        detail = _describe_offline_host(instance) if instance["host_away_since"] else cause
        shutdown_ms = instance.get("shutdown_timeout_ms", 0)
        if not detail and state != "deleting" and shutdown_ms > waited_ms:
            detail = f"a shutdown of its guest may take {format_duration(shutdown_ms)}"
        return (
            f"{name} is still {state} after {format_duration(waited_ms)}{f' ({detail})' if detail else ''}; the work "
            f"goes on, and `better-compute instances show {name}` tells how it ends"
        )
    if state == "failed":
        return f"{name} failed: {cause}"
    if state == "lost":
        host = instance["node_id"] or "its host"
        return f"{name} is lost: {cause or 'its disk is gone'}; if {host} cannot get it back, delete it"
    if state == "off":
        return f"{name} turned itself off: `better-compute instances console {name} --log` shows its last output"
    return f"{name} is {state}, because a later request changed it: `better-compute audit` shows whose"


def _describe_offline_host(instance: Mapping[str, Any]) -> str:
    return " ".join(
        filter(None, ("its host", instance["node_id"], "went offline", relative(instance["host_away_since"])))
    )
