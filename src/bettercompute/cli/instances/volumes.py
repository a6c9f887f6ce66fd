"""`better-compute volumes`: disks in a storage pool that outlive instances, and deleted disks."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Final

import typer

from bettercompute.api_access.requests import with_query
from bettercompute.cli import output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.confirmation import Yes, confirm, should_prompt
from bettercompute.cli.instances import labels
from bettercompute.cli.instances.changes import send_each
from bettercompute.cli.instances.options import NoWait, OverQuota, Wait, drop_unset_fields, size
from bettercompute.cli.instances.views import labels_of
from bettercompute.cli.options import Api, Json, Wide
from bettercompute.cli.tables import Column
from bettercompute.cli.times import dated
from bettercompute.cli.waiting import deadline, poll_until
from bettercompute.text.quantities import format_duration, format_size

__all__: list[str] = []

app = typer.Typer(no_args_is_help=True, help="Volumes: disks in a storage pool that outlive VMs.")

_Name = Annotated[str, typer.Argument(help="Its name as `volumes list` shows it, or its id.")]
_Owner = Annotated[str | None, typer.Option(help="The customer who owns the volume.")]
_Size = Annotated[int, typer.Option("--size", parser=size, metavar="SIZE", help="Such as 100GiB.")]
_SETTLED_STATES: Final = ("attached", "detached", "failed")


@app.command()
def create(
    name: Annotated[str, typer.Argument(help="Its name, such as data.")],
    size_bytes: _Size,
    pool: Annotated[
        str | None, typer.Option(help="Its storage pool. Default: the instance's, or the only one.")
    ] = None,
    instance: Annotated[str | None, typer.Option(help="Attach it to this instance, whose owner it gets.")] = None,
    plan: Annotated[str | None, typer.Option(help="Make it in this plan's storage pool.")] = None,
    title: labels.Title = None,
    label: labels.Labels = None,
    owner: _Owner = None,
    over_quota: OverQuota = False,
    wait: Wait = None,
    api: Api = None,
    json: Json = False,
    image: Annotated[str | None, typer.Option(help="Let a new instance boot this image from it.")] = None,
) -> None:
    """Create a volume. It is billed until it is deleted, attached or not.

    \b
    Examples:
      better-compute volumes create data --size 100GiB --pool fast --owner acme
      better-compute volumes create logs --size 20GiB --instance web-1 --wait 1m
    """
    request = {"name": name, "size_bytes": size_bytes, "pool": pool, "instance": instance, "owner": owner}
    request |= {"plan": plan, "image": image, **labels.title_and_label_fields(title, label)}
    _send(
        "/v1/volumes", drop_unset_fields(request | {"over_quota": over_quota or None}), wait_ms=wait, api=api, json=json
    )


@app.command("list")
def list_volumes(owner: _Owner = None, api: Api = None, json: Json = False, wide: Wide = False) -> None:
    """List volumes and their instances."""
    found = ApiClient.from_environment(api).pages("/v1/volumes", owner=owner)
    if json:
        output.print_json_lines(found)
        return
    fields = ("state", "instance_name", "owner", "pool", "volume_id", "title")
    output.print_table(
        (
            "name",
            "size",
            Column(name="state", state=True),
            "instance",
            "owner",
            "pool",
            "id",
            Column(name="title", text=True),
        ),
        ([volume["name"], format_size(volume["size_bytes"]), *(volume[key] for key in fields)] for volume in found),
        wide=wide,
        empty="no volumes: `better-compute volumes create NAME --size SIZE` creates one",
    )


@app.command()
def show(name: _Name, owner: _Owner = None, api: Api = None, json: Json = False) -> None:
    """Show a volume."""
    found = ApiClient.from_environment(api).get(_volume_url(name, owner))
    if json:
        output.print_json(found)
        return
    output.print_facts(
        {
            "name": found["name"],
            "title": found["title"],
            "id": found["volume_id"],
            "size": format_size(found["size_bytes"]),
            **{fact: found[fact] for fact in ("state", "message", "owner", "pool")},
            "instance": found["instance_name"],
            "boots": found.get("image"),
            "in the guest": found["device"],
            "backups": "in those of its instance" if found["instance_id"] else "none, while it is detached",
            "labels": "\n".join(labels_of(found)),
            "created": dated(found["created_at"]),
        }
    )


@app.command()
def attach(
    name: _Name,
    instance: Annotated[str, typer.Argument(help="An instance of the same customer and storage pool.")],
    owner: _Owner = None,
    wait: Wait = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Attach a volume to an instance. No VM is restarted."""
    _send(_volume_url(name, owner, "attach"), {"instance": instance}, wait_ms=wait, api=api, json=json)


@app.command()
def detach(name: _Name, owner: _Owner = None, wait: Wait = None, api: Api = None, json: Json = False) -> None:
    """Detach a volume, which keeps its data. Unmount it in the guest first."""
    _send(_volume_url(name, owner, "detach"), {}, wait_ms=wait, api=api, json=json)


@app.command()
def grow(
    name: _Name,
    size_bytes: _Size,
    owner: _Owner = None,
    over_quota: OverQuota = False,
    wait: Wait = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Grow a volume, also while its VM runs. Then extend the file system in the guest."""
    request = {"size_bytes": size_bytes, "over_quota": over_quota}
    _send(_volume_url(name, owner, "grow"), request, wait_ms=wait, api=api, json=json)


app.command("label")(labels.label_volume)


@app.command()
def transfer(
    name: _Name,
    to: Annotated[str, typer.Option(metavar="CUSTOMER", help="Its new owner.")],
    owner: _Owner = None,
    over_quota: OverQuota = False,
    yes: Yes = False,
    _wait: NoWait = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Give a detached volume with its data to another customer, who pays from now on."""
    if should_prompt(yes=yes):
        found = ApiClient.from_environment(api).get(_volume_url(name, owner))
        confirm(f"This gives {to or 'the provider'} all data of:\n  {_summary(found)}")
    _send(
        _volume_url(name, owner, "transfer"), {"owner": to, "over_quota": over_quota}, wait_ms=None, api=api, json=json
    )


@app.command()
def delete(
    name: Annotated[list[str], typer.Argument(help="As `volumes list` shows it; one or several.")],
    owner: _Owner = None,
    yes: Yes = False,
    _wait: NoWait = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Delete detached volumes with their data."""
    client = ApiClient.from_environment(api)
    if should_prompt(yes=yes):
        lines = [f"  {_summary(client.get(_volume_url(volume_name, owner)))}" for volume_name in name]
        confirm("\n".join(["This deletes, with all data:", *lines]))

    def delete_one(volume_name: str) -> None:
        client.get(_volume_url(volume_name, owner))  # refuses an unknown name
        client.delete(_volume_url(volume_name, owner))
        output.print_done("name", volume_name, "deleted", json=json)

    _, exit_code = send_each(name, delete_one)
    if exit_code:
        raise typer.Exit(exit_code)


@app.command()
def deleted(owner: _Owner = None, api: Api = None, json: Json = False, wide: Wide = False) -> None:
    """List the deleted volumes and root disks that storage pools keep for a day."""
    found = ApiClient.from_environment(api).pages("/v1/deleted-disks", owner=owner)
    if json:
        output.print_json_lines(found)
        return
    output.print_table(
        ("disk", "deleted", "size", "was", "instance", "owner", "pool"),
        (
            (
                disk["disk_id"],
                disk["deleted_at"] and dated(disk["deleted_at"]),
                format_size(disk["size_bytes"]),
                disk["volume"] or "root disk",
                disk["instance_name"],
                disk["owner"],
                disk["pool"],
            )
            for disk in found
        ),
        wide=wide,
        empty="no storage pool keeps a deleted disk",
    )


@app.command()
def undelete(
    disk: Annotated[str, typer.Argument(help="Its id, as `volumes deleted` shows it.")],
    name: Annotated[str, typer.Argument(help="The name of the volume that it becomes.")],
    over_quota: OverQuota = False,
    wait: Wait = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Bring a deleted disk back, as a detached volume of its last owner."""
    request = {"name": name, "over_quota": over_quota}
    _send(path_of("deleted-disks", disk, "undelete"), request, wait_ms=wait, api=api, json=json)


def _send(path: str, request: dict[str, Any], *, wait_ms: int | None, api: str | None, json: bool) -> None:
    """Post a change to a volume, wait for it if `wait_ms` is given, and print the outcome."""
    client = ApiClient.from_environment(api)
    volume = accepted = client.post(path, request)
    if wait_ms is not None:
        target = _volume_url(accepted["volume_id"], accepted["owner"])
        volume = poll_until(
            lambda: client.get(target), lambda latest: latest["state"] in _SETTLED_STATES, until_s=deadline(wait_ms)
        )
    if json:
        output.print_json(volume)
    if volume["state"] == "failed":
        output.fail(f"{volume['name']} has failed: {output.one_line(volume['message'])}")
    if not json:
        output.console.print(_summary(volume))
        if volume["message"]:
            output.note(output.one_line(volume["message"]))
        elif volume["state"] in ("attaching", "attached"):
            output.note(f"in the guest: {volume['device']}")
    if wait_ms is None:
        return
    if volume["state"] not in _SETTLED_STATES:
        later = f"`better-compute volumes show {volume['name']}` shows how it ends"
        output.fail(f"{volume['name']} is still {volume['state']} after {format_duration(wait_ms)}; {later}")
    # Somebody may have attached or detached the volume meanwhile, so check that it has settled where this request
    # put it. A volume that is being detached still names its old instance.
    intended_instance_id = None if accepted["state"] == "detaching" else accepted["instance_id"]
    if volume["instance_id"] != intended_instance_id:
        output.fail(f"{volume['name']} is {volume['state']}: a later request has changed it")


def _volume_url(name: str, owner: str | None, *action: str) -> str:
    return with_query(path_of("volumes", name, *action), owner=owner)


def _summary(volume: Mapping[str, Any]) -> str:
    preposition = {"detaching": "from", "growing": "on"}.get(volume["state"], "to")
    where = f" {preposition} {volume['instance_name']}" if volume["instance_name"] else ""
    return f"{volume['name']}: {format_size(volume['size_bytes'])}, {volume['state']}{where}"
