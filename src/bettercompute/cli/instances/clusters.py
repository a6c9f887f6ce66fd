"""The commands of `better-compute bookings` for a booking's cluster.

A booking reserves GPUs on several nodes for a period of time. Its *cluster* is one instance on each of these nodes,
joined by a private network.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any

import typer

from bettercompute.cli import output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.confirmation import Yes, confirm, should_prompt
from bettercompute.cli.instances import options, views
from bettercompute.cli.instances.changes import wait_for_each
from bettercompute.cli.instances.guest_files import read_ssh_keys, read_user_data
from bettercompute.cli.instances.options import Wait, drop_unset_fields, split_comma_values
from bettercompute.cli.options import Api, Json, Why
from bettercompute.cli.waiting import deadline, poll_until
from bettercompute.text.quantities import format_duration

__all__: list[str] = []

_Cluster = Mapping[str, Any]
_Booking = Annotated[str, typer.Argument(help="A booking's id, or a unique prefix.")]


def create(
    booking: _Booking,
    name: Annotated[str, typer.Option(help="Its network's name. Instances are NAME-1, NAME-2 and so on.")],
    image: Annotated[str, typer.Option(help="As `images list` shows it. It needs cloud-init.")],
    plan: Annotated[str | None, typer.Option(help="The size and price of each instance.")] = None,
    vcpus: Annotated[
        int | None, typer.Option(min=1, metavar="N", help="vCPUs per instance. Default: the booking's, or 1.")
    ] = None,
    memory: Annotated[
        int | None,
        typer.Option(parser=options.size, metavar="SIZE", help="Memory per instance. Default: the booking's, or 1GiB."),
    ] = None,
    disk: options.Disk = None,
    volumes: options.Volumes = None,
    ssh_key: options.SshKeys = None,
    user_data: options.UserData = None,
    network: options.Network = None,
    allow: Annotated[
        list[str] | None, typer.Option(metavar="RULE", help="Allow only this incoming traffic, e.g. tcp/22.")
    ] = None,
    within: Annotated[
        str | None, typer.Option("--range", metavar="CIDR", help="Its private IP range. Default: 10.214.0.0/24.")
    ] = None,
    reference: Annotated[str | None, typer.Option(help="The order's reference in your shop.")] = None,
    end_booking_on_failure: Annotated[
        bool, typer.Option("--end-booking-on-failure", help="If it is rolled back, end the booking and its bill too.")
    ] = False,
    over_quota: options.OverQuota = False,
    wait: Wait = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Create an instance on each node of a booking, with a private network and SSH between them.

    If one instance cannot be created, all are deleted and none is billed. Repeat the command to replace deleted ones.

    \b
    Example:
      better-compute bookings create-cluster 0199c2f4-5a1e --name train --image debian-12 --ssh-key key.pub --wait 20m
    """
    request = drop_unset_fields(
        {
            "name": name,
            "image": image,
            "plan": plan,
            "vcpus": vcpus,
            "memory_bytes": memory,
            "disk_bytes": disk,
            "volumes": volumes or None,
            "ssh_keys": read_ssh_keys(ssh_key),
            "user_data": read_user_data(user_data),
            "network": network,
            "allow": split_comma_values(allow),
            "range": within,
            "reference": reference,
            "over_quota": over_quota or None,
            "end_booking_on_failure": end_booking_on_failure or None,
        }
    )
    client = ApiClient.from_environment(api)
    cluster = client.post(_path(booking), request)
    not_running = []
    # A cluster that is `ready` at once existed before. The request has then only replaced its deleted instances.
    if wait is not None and cluster["state"] == "ready":
        cluster |= {"instances": wait_for_each(client, cluster["instances"], wait_ms=wait)}
        not_running = [
            instance for instance in cluster["instances"] if instance["state"] in ("starting", "failed", "lost")
        ]
    elif wait is not None:
        path = _path(cluster["booking_id"])
        cluster = poll_until(
            lambda: client.get(path), lambda latest: latest["state"] != "creating", until_s=deadline(wait)
        )
    _print(cluster, json=json)
    if not_running:
        instance_name, state = not_running[0]["name"], not_running[0]["state"]
        hint = f"`better-compute instances show {instance_name}` tells why"
        output.fail(f"{instance_name} is {state}, not running: {hint}")
    if cluster["state"] == "failed":
        if end_booking_on_failure or cluster["reason"] == "booking-ended":
            output.fail(f"cluster {cluster['name']} was rolled back, and its booking has ended: make another booking")
        output.note(f"the booking is still billed: `better-compute bookings end {cluster['booking_id']}` ends it")
        # `message` explains the cause, and is empty for a customer: only the provider's staff may read it.
        fix = (
            "fix the cause, and create it again" if cluster["message"] else "try again, or contact support to learn why"
        )
        output.fail(f"cluster {cluster['name']} was rolled back, and is not billed: {fix}")
    if wait is not None and cluster["state"] == "creating":
        output.fail(
            f"cluster {cluster['name']} is still being created after {format_duration(wait)}; the work goes on, and "
            f"`better-compute bookings show-cluster {cluster['booking_id']}` tells how it ends"
        )
    if not json:
        login = f"better-compute instances ssh USER@{cluster['instances'][0]['name']}"
        output.note(f"next, once the booking is active and the guests have booted: {login}, and see /job/hostfile")


def show(booking: _Booking, api: Api = None, json: Json = False) -> None:
    """Show a booking's cluster with its instances, or why it could not be created."""
    _print(ApiClient.from_environment(api).get(_path(booking)), json=json)


def delete(
    booking: _Booking, yes: Yes = False, why: Why = "", wait: Wait = None, api: Api = None, json: Json = False
) -> None:
    """Delete the instances of a booking's cluster with their disks, and its network. The booking stays.

    \b
    Example:
      better-compute bookings delete-cluster 0199c2f4-5a1e --wait 2m
    """
    client = ApiClient.from_environment(api)
    if should_prompt(yes=yes):
        found = client.get(_path(booking))
        lines = [f"  {views.summary(instance)}" for instance in found["instances"]]
        confirm("\n".join([f"This deletes cluster {found['name']}, with the disks of its instances:", *lines]))
    cluster = client.delete(_path(booking), **drop_unset_fields({"why": why or None}))
    if wait is not None:
        cluster |= {"instances": wait_for_each(client, cluster["instances"], wait_ms=wait)}
    _print(cluster, json=json)
    if wait is None:
        return
    if remaining := [instance["name"] for instance in cluster["instances"] if instance["state"] != "deleted"]:
        output.fail(f"{', '.join(remaining)}: still deleting after {format_duration(wait)}; the work goes on, unbilled")


def _path(booking: str) -> str:
    return path_of("bookings", booking, "cluster")


def _print(cluster: _Cluster, *, json: bool) -> None:
    if json:
        output.print_json(cluster)
        return
    output.console.print(f"cluster {cluster['name']}: {cluster['state']}{_because(cluster)}")
    for instance in cluster["instances"]:
        output.console.print(f"  {views.summary(instance)}{_because(instance)}")


def _because(cluster_or_instance: Mapping[str, Any]) -> str:
    return f" ({cause})" if (cause := views.describe_reason(cluster_or_instance)) else ""
