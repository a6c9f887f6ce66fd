"""`better-compute instances backup`: copy the disks of instances to backup storage."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from bettercompute.cli import output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.instances import labels
from bettercompute.cli.instances.changes import send_each
from bettercompute.cli.instances.options import Instances, Wait, drop_unset_fields, expand_names
from bettercompute.cli.options import Api, Json
from bettercompute.cli.waiting import deadline, poll_until, sleep_until_operation_ends
from bettercompute.text.quantities import format_duration

__all__ = ["backup"]

# The API's record of a long-running operation on an instance; here, of one backup.
_Workflow = dict[str, Any]


def backup(
    instance: Instances,
    name: Annotated[
        str | None, typer.Option(help="Its name, which only the provider may choose. Default: NAME-DATE-TIME-XXXX.")
    ] = None,
    keep: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            help="After it succeeds, keep only the newest N manual backups, counted across all backup storage.",
        ),
    ] = None,
    cancel: Annotated[bool, typer.Option("--cancel", help="Cancel the backup that is running.")] = False,
    wait: Wait = None,
    api: Api = None,
    json: Json = False,
    store: Annotated[str | None, typer.Option(help="Backup storage. Default: its plan's, or the default one.")] = None,
    whole: Annotated[bool, typer.Option("--whole", help="Make a full backup, not an incremental one.")] = False,
    over_quota: Annotated[bool, typer.Option("--over-quota", help="Exempt it from the customer's quota.")] = False,
    title: labels.Title = None,
    label: labels.Labels = None,
    root_only: Annotated[bool, typer.Option("--root-only", help="Leave its volumes out.")] = False,
) -> None:
    """Back up an instance's disk and volumes, incrementally where possible. The VM keeps running.

    The backup is an image: `instances rebuild --image` restores it, and `instances create --image` clones it.

    \b
    Examples:
      better-compute instances backup web-1 --name before-upgrade --wait 1h
      better-compute instances backup 'db-[1-3]' --keep 7
    """
    names = expand_names(instance)
    request = drop_unset_fields(
        {"name": name, "keep": keep, "store": store, "whole": whole or None, "over_quota": over_quota or None}
    )
    request |= labels.title_and_label_fields(title, label) | drop_unset_fields({"root_only": root_only or None})
    if cancel and request:
        raise typer.BadParameter("--cancel ends the backup that is running: leave the other options out")
    if name is not None and len(names) > 1:
        raise typer.BadParameter("--name names one backup: give one instance, or leave --name out")
    client = ApiClient.from_environment(api)
    action = ("backup", "cancel") if cancel else ("backup",)

    def send(instance_name: str) -> tuple[str, Any]:
        return instance_name, client.post(path_of("instances", instance_name, *action), request)

    sent, exit_code = send_each(names, send)
    wanted_state = "cancelled" if cancel else "succeeded"
    until_s = deadline(wait)
    for instance_name, answer in sent:
        # Show at once any remark that the API has about leaving the volumes out.
        if root_only and answer["message"]:
            output.note(f"{instance_name}: {answer['message']}")
        workflow = answer if wait is None else _wait(client, answer, until_s=until_s)
        _print_workflow(instance_name, workflow, cancel=cancel, json=json)
        if wait is not None and workflow["state"] != wanted_state:
            output.print_error(_failure_message(instance_name, workflow, waited_ms=wait))
            exit_code = exit_code or output.EXIT_FAILED
        elif workflow["state"] == "succeeded" and workflow["message"]:
            output.note(workflow["message"])
    if sent and wait is None and not json:
        first_name, _ = sent[0]
        output.note(f"`better-compute instances show {first_name}` tells how it ends")
    if exit_code:
        raise typer.Exit(exit_code)


def _print_workflow(instance: str, workflow: _Workflow, *, cancel: bool, json: bool) -> None:
    if json:
        output.print_json(workflow)
    else:
        state = "is being cancelled" if cancel and workflow["state"] == "running" else _describe_state(workflow)
        output.console.print(f"{instance}: backup {workflow['image']} {state}")


def _wait(client: ApiClient, workflow: _Workflow, *, until_s: float) -> Any:
    path = path_of("instances", workflow["instance_id"], "workflows", workflow["workflow_id"])
    sleep = sleep_until_operation_ends(client, workflow["workflow_id"])
    return poll_until(
        lambda: client.get(path), lambda latest: latest["state"] != "running", until_s=until_s, sleep=sleep
    )


def _describe_state(workflow: _Workflow) -> str:
    words = {"running": "is being made", "succeeded": "is in the backup storage", "cancelled": "was cancelled"}
    return words.get(workflow["state"], f"has {workflow['state']}")


def _failure_message(instance: str, workflow: _Workflow, *, waited_ms: int) -> str:
    cause = ": ".join(filter(None, (workflow["reason"], workflow["message"])))
    if workflow["state"] == "running":
        return (
            f"the backup of {instance} is not finished after {format_duration(waited_ms)}"
            f"{f' ({cause})' if cause else ''}; the work goes on, and `better-compute instances show {instance}` tells "
            "how it ends"
        )
    if workflow["state"] == "succeeded":  # a failure only with `--cancel`, which came too late
        return f"the backup of {instance} was finished first: `better-compute images remove {workflow['image']}`"
    return f"the backup of {instance} {_describe_state(workflow)}: {cause}"
