"""Print what a drain would do, for `capacity drain` and `run --drain`.

A drain migrates all instances off a host. In its forecast, an instance's `node_id` is the destination host, or None if
it cannot migrate.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from bettercompute.cli import output
from bettercompute.cli.tables import Column
from bettercompute.cli.times import dated
from bettercompute.text.quantities import format_size

__all__ = ["print_forecast"]

_NOT_RUNNING: Final = ("stopped", "off")


def print_forecast(answer: Mapping[str, Any]) -> None:
    """Print what a drain would do."""
    node, instances = answer["node_id"], answer["instances"]
    if instances:
        output.print_table(
            ("name", "owner", Column(name="state", state=True), Column(name="disks", show=format_size), "goes to"),
            ((vm["name"], vm["owner"], vm["state"], vm["disk_bytes"], vm["node_id"] or "stays") for vm in instances),
            empty="",
        )
    if with_snapshots := [vm for vm in instances if vm.get("snapshot_bytes")]:
        sizes = ", ".join(f"{format_size(vm['snapshot_bytes'])} of {vm['name']}" for vm in with_snapshots)
        output.console.print(f"The sizes include snapshots, each as large as its VM's disks: {sizes}.")
    if live := [vm["name"] for vm in instances if vm["node_id"] and vm.get("live")]:
        output.console.print(f"Live, without a restart: {', '.join(live)}.")
    cold = [vm for vm in instances if vm["node_id"] and not vm.get("live")]
    if cold:
        output.console.print(_describe_cold_migrations(cold, beside_live=bool(live)))
    elif not instances:
        output.console.print(f"{node} has no instances to migrate.")
    for vm in cold:
        if vm.get("why_not_live") and vm["state"] not in _NOT_RUNNING:
            output.console.print(f"{vm['name']} does not migrate live: {output.one_line(vm['why_not_live'])}")
    for vm in instances:
        if vm["node_id"] is None:
            output.console.print(f"{vm['name']} cannot migrate: {output.one_line(vm['reason'])}")
    if instances and answer.get("waits_for"):
        output.console.print(f"No migration begins for now: {output.one_line(answer['waits_for'])}")
    for booking in answer["bookings"]:
        output.console.print(_describe_booking(booking, node=node))


def _describe_cold_migrations(instances: Sequence[Mapping[str, Any]], *, beside_live: bool) -> str:
    """Return what the cold migrations copy and restart. `beside_live` means that other instances migrate live."""
    running = sum(vm["state"] not in _NOT_RUNNING for vm in instances)
    disk_bytes = sum(vm["disk_bytes"] for vm in instances)
    copied = f"up to {format_size(disk_bytes)} through the backup storage" if disk_bytes else "no disk"
    return (
        f"Migrating {output.pluralize(len(instances), 'instance')}{' cold' if beside_live else ''} copies {copied}, "
        f"and restarts {output.pluralize(running, 'guest')}."
        + (" Each is off while its own disks are copied." if running and disk_bytes else "")
    )


def _describe_booking(booking: Mapping[str, Any], *, node: str) -> str:
    of_owner = f" of {booking['owner']}" if booking["owner"] else ""
    if booking["state"] == "ending":
        return f"Booking {booking['booking_id']}{of_owner} is ending: {node} has yet to clean its GPUs."
    return (
        f"Booking {booking['booking_id']}{of_owner} stays, from {dated(booking['starts_at'])} until "
        f"{dated(booking['ends_at'])}: `better-compute bookings repair` gives it other GPUs."
    )
