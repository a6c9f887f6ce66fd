"""`better-compute instances snapshot` and `revert`."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from bettercompute.cli import output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.confirmation import Yes
from bettercompute.cli.instances.changes import SETTLED, change_each_and_wait, confirm_instances
from bettercompute.cli.instances.options import Instance, Instances, OverQuota, Wait, drop_unset_fields, expand_names
from bettercompute.cli.options import Api, Json

__all__ = ["revert", "snapshot"]


def snapshot(
    instance: Instances,
    name: Annotated[str | None, typer.Option(help="The name of the snapshot. Default: DATE-TIME in UTC.")] = None,
    remove: Annotated[str | None, typer.Option(metavar="NAME", help="Remove this snapshot instead.")] = None,
    wait: Wait = None,
    api: Api = None,
    json: Json = False,
    over_quota: OverQuota = False,
) -> None:
    """Take a snapshot of an instance's disks, or remove one. The VM keeps running.

    A snapshot stays on the host or in the pool, and reserves the disks' size. `instances show` lists up to three.

    \b
    Examples:
      better-compute instances snapshot web-1 --name before-upgrade --wait 1m
      better-compute instances snapshot web-1 --remove before-upgrade
    """
    if name is not None and remove is not None:
        raise typer.BadParameter("give either --name to take a snapshot, or --remove to remove one")
    client = ApiClient.from_environment(api)

    def send(instance_name: str) -> Any:
        if remove is not None:
            return client.delete(path_of("instances", instance_name, "snapshots", remove))
        return client.post(
            path_of("instances", instance_name, "snapshots"),
            drop_unset_fields({"name": name, "over_quota": over_quota or None}),
        )

    for found in change_each_and_wait(client, expand_names(instance), send, wanted=SETTLED, wait_ms=wait, json=json):
        if not json:
            listed = ", ".join(f"{taken['name']} ({taken['state']})" for taken in found["snapshots"])
            output.note(f"{found['name']} has the snapshots: {listed or 'none'}")


def revert(
    instance: Instance,
    snapshot: Annotated[str, typer.Argument(help="As `instances show` lists it.", show_default=False)] = "",
    yes: Yes = False,
    wait: Wait = None,
    api: Api = None,
    json: Json = False,
    cancel: Annotated[
        bool, typer.Option("--cancel", help="Cancel a failed revert, and keep the disks as they were.")
    ] = False,
) -> None:
    """Revert an instance's disks to a snapshot, which is kept. A running VM is restarted.

    \b
    Example:
      better-compute instances revert web-1 before-upgrade --wait 5m
    """
    # Exactly one of the two must be given.
    if cancel == bool(snapshot):
        raise typer.BadParameter("give either a snapshot to revert to, or --cancel to give up a revert that has failed")
    client = ApiClient.from_environment(api)
    if cancel:
        path = path_of("instances", instance, "revert", "cancel")
        change_each_and_wait(
            client, [instance], lambda _: client.post(path, {}), wanted=SETTLED, wait_ms=wait, json=json
        )
        return
    change_each_and_wait(
        client,
        confirm_instances(client, [instance], f"This erases what was written since snapshot {snapshot} in", yes=yes),
        lambda instance_name: client.post(path_of("instances", instance_name, "revert"), {"snapshot": snapshot}),
        wanted=SETTLED,
        wait_ms=wait,
        json=json,
        # `{}` stands for the instance's name.
        after_failure="`better-compute instances revert {} --cancel` goes on with the disks as they were",
    )
