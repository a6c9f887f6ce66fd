"""`better-compute instances move`, `instances repair` and `capacity drain`: migrate and recover instances.

A move is a migration, and a repair is the recovery of an instance whose host is lost. The server runs each migration as
a workflow, which the API shows in the instance's field `workflow`. A drain migrates all instances off a host. Its
status says whether it is still in force (`draining`) and whether a migration runs (`moving`). The forecast in that
status gives each remaining instance its destination in `node_id`, which is None if the instance cannot migrate.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from typing import Annotated, Any

import typer

from bettercompute.cli import output, selector_hints
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.confirmation import Yes, confirm, should_prompt
from bettercompute.cli.drain_plans import print_forecast
from bettercompute.cli.instances import options, views
from bettercompute.cli.instances.changes import SETTLED, change_each_and_wait, send_each
from bettercompute.cli.instances.options import Instances, Wait, drop_unset_fields, expand_names
from bettercompute.cli.options import Api, Json, Selector
from bettercompute.cli.waiting import deadline, poll_until, sleep_until_operation_ends
from bettercompute.errors import Refused, Unavailable
from bettercompute.text.quantities import format_duration

__all__ = ["drain", "move", "repair"]

_DryRun = Annotated[bool, typer.Option("--dry-run", help="Show what would happen, and change nothing.")]
_SkipStoreCheck = Annotated[
    bool, typer.Option("--skip-store-check", help="Continue even if the control plane cannot use the backup storage.")
]
_Live = Annotated[bool, typer.Option("--live", help="Only live migration: never restart a VM to migrate it.")]
_NewPorts = Annotated[bool, typer.Option("--new-ports", help="Let public ports change to those of the new host.")]
_NoLive = Annotated[bool, typer.Option("--no-live", help="Cold migration, even if live migration is possible.")]
_Response = dict[str, Any]


def move(
    instance: Instances,
    node: options.Host = None,
    selector: Selector = None,
    cancel: Annotated[bool, typer.Option("--cancel", help="Cancel the migration in progress.")] = False,
    host_is_off: Annotated[
        bool, typer.Option("--host-is-off", help="With --cancel: the new host is off, so do not wait for it.")
    ] = False,
    wait: Wait = None,
    api: Api = None,
    json: Json = False,
    skip_store_check: _SkipStoreCheck = False,
    drop_snapshots: Annotated[
        bool,
        typer.Option(
            "--drop-snapshots", help="Migrate it cold, and delete its local snapshots instead of copying them."
        ),
    ] = False,
    live: _Live = False,
    no_live: _NoLive = False,
    bandwidth: Annotated[
        int | None, typer.Option(metavar="RATE", parser=options.bit_rate, help="With --live: a limit, at least 10Mbit.")
    ] = None,
    dry_run: _DryRun = False,
    new_ports: _NewPorts = False,
    pool: Annotated[str | None, typer.Option(help="Copy its disks into this storage pool, with a restart.")] = None,
    no_pool: Annotated[
        bool, typer.Option("--no-pool", help="Copy its disks out of their pool onto the new host, with a restart.")
    ] = False,
) -> None:
    """Migrate instances to other hosts, with their disks and IP addresses (alias: migrate).

    In a live migration the VM keeps running, with one brief pause. In a cold migration it is off while its disks are
    copied through backup storage. --dry-run shows which applies. If the migration fails, the VM stays on its old host.
    Disks in a storage pool are not copied.

    \b
    Examples:
      better-compute instances move web-1 --live --wait 1h
      better-compute instances move web-1 --node host-2 --wait 1h
      better-compute instances move web-1 --pool fast --wait 1h
      better-compute instances move web-1 --cancel
    """
    if cancel:
        _refuse_options_beside_cancel(node=node, selector=selector, dry_run=dry_run, pool=pool, no_pool=no_pool)
    elif host_is_off:
        raise typer.BadParameter("--host-is-off goes with --cancel; for a host that is dead, see `instances repair`")
    client = ApiClient.from_environment(api)
    action = ("move", "cancel") if cancel else ("move",)
    move_options = drop_unset_fields({"node_id": node, "selector": selector, "drop_snapshots": drop_snapshots or None})
    move_options |= drop_unset_fields({"new_ports": new_ports or None, "pool": pool, "no_pool": no_pool or None})
    move_options |= drop_unset_fields({"live": _live_choice(live, no_live), "bandwidth_bits_per_second": bandwidth})
    if dry_run:
        _preview_moves(client, expand_names(instance), move_options, json=json)
        return
    request = {"host_is_off": host_is_off} if cancel else move_options
    query = "" if cancel else _store_check_query(skip_store_check)
    sent, exit_code = send_each(
        expand_names(instance),
        lambda name: selector_hints.post(client, path_of("instances", name, *action) + query, request),
    )
    until_s = deadline(wait)
    if not (json or cancel):
        for response in sent:
            _note_live_or_cold(response, may_restart=not live)
    wanted_state = "cancelled" if cancel else "succeeded"
    for response in sent:
        if wait is None:
            _print_move(response, cancel=cancel, json=json)
            continue
        found = _wait_for_move(client, response, until_s=until_s)
        _print_move(found, cancel=cancel, json=json)
        if found["workflow"]["state"] != wanted_state:
            output.print_error(_why_not_moved(found, waited_ms=wait))
            exit_code = exit_code or output.EXIT_FAILED
        elif not json:
            _note_outcome(found, cancel=cancel)
    if sent and wait is None and not json:
        output.note(f"`better-compute instances show {sent[0]['name']}` tells how it ends")
    if exit_code:
        raise typer.Exit(exit_code)


def _refuse_options_beside_cancel(
    *, node: str | None, selector: str | None, dry_run: bool, pool: str | None, no_pool: bool
) -> None:
    if node is not None or selector is not None or dry_run:
        raise typer.BadParameter(
            "--cancel turns the running migration back: leave --node, --selector and --dry-run out"
        )
    if pool is not None or no_pool:
        raise typer.BadParameter("--cancel turns the running migration back: leave --pool and --no-pool out")


def _print_move(instance: _Response, *, cancel: bool, json: bool) -> None:
    workflow = instance["workflow"]
    if json:
        output.print_json(instance)
    elif workflow["state"] == "running":
        output.console.print(f"{instance['name']}: {'the move is being cancelled' if cancel else 'is being moved'}")
    else:
        output.console.print(views.summary(instance))


def _note_outcome(instance: _Response, *, cancel: bool) -> None:
    """Print the final message of a migration that has ended as requested."""
    if cancel:
        output.note(output.one_line(instance["workflow"]["message"]))
    else:
        _note_final_message(instance)


def move_without_restart(client: ApiClient, instance_id: str, *, wait_ms: int) -> tuple[_Response, str]:
    """Migrate an instance, live unless it is stopped. Return the instance and an error message, empty on success."""
    path = path_of("instances", instance_id)
    found = client.get(path)
    try:
        migrating = client.post(f"{path}/move", {"live": found["state"] != "stopped"})
    except Refused as refused:
        return found, f"{found['name']} was not migrated: {output.one_line(refused.message)}"
    found = _wait_for_move(client, migrating, until_s=deadline(wait_ms))
    return found, "" if found["workflow"]["state"] == "succeeded" else _why_not_moved(found, waited_ms=wait_ms)


def _live_choice(live: bool, no_live: bool) -> bool | None:
    """Return the API's field `live`. None: live where possible, and otherwise cold."""
    if live and no_live:
        raise typer.BadParameter(
            "--live and --no-live contradict each other: give one, or none for live where possible"
        )
    if no_live:
        return False
    return True if live else None


def _preview_moves(client: ApiClient, names: Sequence[str], move_options: _Response, *, json: bool) -> None:
    plans, exit_code = send_each(
        names, lambda name: selector_hints.post(client, path_of("instances", name, "move", "preview"), move_options)
    )
    for plan in plans:
        if json:
            output.print_json(plan)
        elif plan["node_id"] is None:
            output.console.print(f"{plan['name']} cannot migrate: {output.one_line(plan['reason'])}")
        else:
            how = "live" if plan["live"] else _describe_cold_migration(copies_disks=plan.get("copies_disks", True))
            why = f": {output.one_line(plan['why_not_live'])}" if plan["why_not_live"] else ""
            output.console.print(f"{plan['name']} would migrate to {plan['node_id']} {how}{why}")
    if exit_code or any(plan["node_id"] is None for plan in plans):
        raise typer.Exit(exit_code or output.EXIT_FAILED)


def _note_live_or_cold(instance: Mapping[str, Any], *, may_restart: bool) -> None:
    """Say which kind of migration the server has chosen. `may_restart` is false after `--live`, which forces one."""
    name, workflow = instance["name"], instance["workflow"]
    if may_restart and workflow.get("live"):
        output.note(f"{name} migrates live")
    elif workflow.get("why_not_live"):
        how = _describe_cold_migration(copies_disks=not instance.get("pool"))
        output.note(f"{name} migrates {how}, not live: {output.one_line(workflow['why_not_live'])}")


def _describe_cold_migration(*, copies_disks: bool) -> str:
    return "through the backup storage" if copies_disks else "with a restart"


def _note_final_message(instance: Mapping[str, Any]) -> None:
    """Print the final message of a successful migration, such as that the instance had to be powered off."""
    workflow = instance["workflow"]
    if workflow and (workflow["type"], workflow["state"]) == ("move", "succeeded") and workflow["message"]:
        output.note(f"{instance['name']}: {output.one_line(workflow['message'])}")
    elif workflow and workflow.get("pause_ms"):
        output.note(f"{instance['name']} has migrated live, with a pause of {workflow['pause_ms']} ms")


def _store_check_query(skip_store_check: bool) -> str:
    return "?skip_store_check=true" if skip_store_check else ""


def _wait_for_move(client: ApiClient, instance: _Response, *, until_s: float) -> _Response:
    """Wait until this migration has finished and, after a rollback, the host has confirmed that the instance runs."""
    path, workflow_id = path_of("instances", instance["instance_id"]), instance["workflow"]["workflow_id"]
    shown_percent = 0
    is_live = instance["workflow"].get("live")

    def read() -> _Response:
        nonlocal shown_percent, is_live
        found: _Response = client.get(path)
        percent = (found["workflow"] or {}).get("percent") or 0
        if shown_percent + 10 <= percent < 100:  # report progress in steps of at least 10 %
            shown_percent = percent
            output.note(f"{found['name']}: {percent} % copied")
        # The instance shows only its latest workflow, and a drain may have begun another migration already.
        if found["workflow"] is None or found["workflow"]["workflow_id"] != workflow_id:
            found["workflow"] = client.get(f"{path}/workflows/{workflow_id}")
        # Report it if the live migration has fallen back to a cold one.
        if is_live and not found["workflow"]["live"]:
            is_live = False
            _note_live_or_cold(found, may_restart=True)
        return found

    def has_ended(found: _Response) -> bool:
        awaits_host = found["state"] == "starting" or not found.get("confirmed", True)
        if found["workflow"]["state"] == "running":
            return False
        # Do not wait for a host that is offline, which `host_away_since` shows.
        return not awaits_host or bool(found["host_away_since"])

    return poll_until(read, has_ended, until_s=until_s, sleep=sleep_until_operation_ends(client, workflow_id))


def _why_not_moved(instance: Mapping[str, Any], *, waited_ms: int) -> str:
    name, workflow = instance["name"], instance["workflow"]
    if workflow["state"] == "running":
        return (
            f"the migration of {name} is still {workflow['step']} after {format_duration(waited_ms)}; "
            f"the work goes on, and `better-compute instances show {name}` tells how it ends"
        )
    if workflow["state"] == "succeeded":  # a failure only with `--cancel`, which came too late
        return f"{name} had arrived before the migration could be cancelled: migrate it back"
    return f"{name} was not migrated: {views.describe_reason(workflow)}"


def repair(
    instance: Instances,
    dry_run: _DryRun = False,
    host_is_off: Annotated[
        bool, typer.Option("--host-is-off", help="Confirm that the old VM is off, and keep its IP addresses.")
    ] = False,
    node: options.Host = None,
    selector: Selector = None,
    image: Annotated[str | None, typer.Option(help="Default: its newest backup, or else its own image.")] = None,
    yes: Yes = False,
    wait: Wait = None,
    api: Api = None,
    json: Json = False,
    network: Annotated[
        str | None, typer.Option(help="Take its new IP addresses from this network. Default: from its own.")
    ] = None,
) -> None:
    """Recover instances whose host is offline or has lost their disks.

    Data written since the newest backup is not recovered. Nothing is deleted: the disks on the old host are kept as the
    stopped instance NAME-old.

    \b
    Examples:
      better-compute instances repair web-1 --dry-run
      better-compute instances repair 'web-[1-3]' --host-is-off --wait 30m
    """
    client, names = ApiClient.from_environment(api), expand_names(instance)
    request = drop_unset_fields(
        {"host_is_off": host_is_off, "node_id": node, "selector": selector, "image": image, "network": network}
    )

    def send(name: str, *, dry_run: bool) -> Any:
        return selector_hints.post(client, path_of("instances", name, "repair"), request | {"dry_run": dry_run})

    if dry_run or should_prompt(yes=yes):
        plans, exit_code = send_each(names, lambda name: send(name, dry_run=True))
        if dry_run:
            for plan in plans:
                if json:
                    output.print_json(plan)
                else:
                    output.console.print(_repair_text(plan))
        if dry_run or exit_code:
            raise typer.Exit(exit_code)
        confirm("\n".join(map(_repair_text, plans)))
        # Use ids, because another instance may have taken a name while the prompt was open.
        names = [plan["instance"]["instance_id"] for plan in plans]

    def repair_one(name: str) -> Any:
        """Start the recovery, and return the instance with the rest of the plan in its field `repair`."""
        plan = send(name, dry_run=False)
        if not json:
            output.note(_repair_text(plan))
        return plan["instance"] | {"repair": {key: value for key, value in plan.items() if key != "instance"}}

    change_each_and_wait(client, names, repair_one, wanted=SETTLED, wait_ms=wait, json=json)


def _repair_text(plan: Mapping[str, Any]) -> str:
    is_being_or_would_be, is_or_would_be = ("would be", "would be") if plan["dry_run"] else ("is being", "is")
    name, node = plan["instance"]["name"], plan["node_id"]
    # `adopts`: the host already has the instance, from a migration or recovery that the database has forgotten.
    how = (
        f"{is_or_would_be} taken as {node} has it"
        if plan["adopts"]
        else f"{is_being_or_would_be} made on {node} from {plan['image']}"
    )
    lines = [f"{name} {how}, and loses:", *(f"  {sentence}" for sentence in plan["loses"])]
    if plan["old_name"]:
        lines.append(f"Whatever its old host still has {is_or_would_be} listed as {plan['old_name']}, and not started.")
    lines += (f"warning: {sentence}" for sentence in plan.get("warnings", ()))
    return "\n".join(lines)


def drain(
    node: Annotated[str, typer.Argument(help="The host to empty.")],
    dry_run: _DryRun = False,
    selector: Selector = None,
    yes: Yes = False,
    wait: Wait = None,
    api: Api = None,
    json: Json = False,
    skip_store_check: _SkipStoreCheck = False,
    live: _Live = False,
    no_live: _NoLive = False,
    leave_stopped: Annotated[bool, typer.Option("--leave-stopped", help="Migrate only running VMs.")] = False,
    new_ports: _NewPorts = False,
) -> None:
    """Disable a host, and migrate its instances to other hosts, one at a time.

    A VM that cannot migrate live is off while its disks are copied. --selector limits the destination hosts. The drain
    continues in the background until the host is empty or `capacity enable` cancels it. Exits with 1 if --dry-run or
    --wait finds an instance that cannot migrate.

    \b
    Examples:
      better-compute capacity drain host-1 --live --dry-run
      better-compute capacity drain host-1 --selector rack=7 --wait 6h
    """
    client = ApiClient.from_environment(api)
    request = drop_unset_fields(
        {
            "node_id": node,
            "selector": selector,
            "live": _live_choice(live, no_live),
            "leave_stopped": leave_stopped or None,
            "new_ports": new_ports or None,
        }
    )
    path = "/v1/capacity/drain" + _store_check_query(skip_store_check)
    previews_first = not dry_run and should_prompt(yes=yes)
    if previews_first:
        forecast = selector_hints.post(client, path, request | {"dry_run": True})
        print_forecast(forecast)
        if forecast["instances"]:
            effect = "shuts its guests down" if no_live else "migrates its guests away"
            confirm(f"This disables {forecast['node_id']}, and {effect} one after another.")
    status = selector_hints.post(client, path, request | {"dry_run": dry_run})
    node = status["node_id"]
    if not (json or previews_first):
        print_forecast(status)
    if wait is not None and not dry_run:
        initial_status = status
        status = _await_drain(client, initial_status, until_s=deadline(wait))
        if not json:
            _note_finished_migrations(client, before=initial_status, after=status)
    if json:
        output.print_json(status)
    if dry_run:
        can_all_migrate = all(instance["node_id"] is not None for instance in status["instances"])
        raise typer.Exit(0 if can_all_migrate else output.EXIT_FAILED)
    if wait is not None and (status["instances"] or status["moving"]):
        output.fail(_why_not_empty(status, waited_ms=wait))
    if not json:
        empty = "disabled, and runs no guest" if leave_stopped else "disabled, and has no instances"
        output.console.print(f"{node}: {'draining' if status['instances'] else empty}")
        output.note(f"`better-compute capacity enable {node}` ends the drain, and lets it take instances again")


def _note_finished_migrations(client: ApiClient, *, before: Mapping[str, Any], after: Mapping[str, Any]) -> None:
    """Print the final message of each instance that has left the host between two statuses of a drain."""
    leaving = {instance["instance_id"] for instance in before["instances"]}
    remaining = {instance["instance_id"] for instance in after["instances"]}
    for instance_id in sorted(leaving - remaining):
        with contextlib.suppress(Refused, Unavailable):  # the outcome of the drain matters more
            _note_final_message(client.get(path_of("instances", instance_id)))


def _await_drain(client: ApiClient, initial_status: Mapping[str, Any], *, until_s: float) -> Any:
    """Wait until a drain ends or the time is up, and return its forecast: where each remaining instance would go.

    The forecast is expensive to compute, so the polls leave it out until the drain seems to have ended.
    """
    path = path_of("capacity", initial_status["node_id"], "drain")

    def has_ended() -> bool:
        with contextlib.suppress(Refused):  # an older API refuses the parameter
            if _seems_to_go_on(client.get(path, forecast="false")):
                return False
        return _has_drain_ended(client.get(path))

    if not _has_drain_ended(initial_status):
        poll_until(has_ended, bool, until_s=until_s)
    # Read the forecast for the result. This polls again only if the drain has found more to do meanwhile.
    return poll_until(lambda: client.get(path), _has_drain_ended, until_s=until_s)


def _seems_to_go_on(status: Mapping[str, Any]) -> bool:
    """Judge a drain without its forecast: a migration runs, or an instance is left that has no known reason to stay."""
    if status["moving"]:
        return True
    return bool(status["draining"]) and any(not instance["reason"] for instance in status["instances"])


def _has_drain_ended(status: Mapping[str, Any]) -> bool:
    """Return whether no migration is running and no further one will begin. Instances may be left on the host."""
    will_migrate_more = status["draining"] and any(instance["node_id"] for instance in status["instances"])
    return not (status["moving"] or will_migrate_more)


def _why_not_empty(status: Mapping[str, Any], *, waited_ms: int) -> str:
    node, left = status["node_id"], output.pluralize(len(status["instances"]), "instance")
    if not status["instances"]:
        return f"the last migration from {node} has not ended after {format_duration(waited_ms)}, and may turn back"
    if not _has_drain_ended(status):
        state = f"waits: {output.one_line(status['waits_for'])}" if status.get("waits_for") else "goes on"
        return f"{node} still has {left} after {format_duration(waited_ms)}; the drain {state}"
    if not status["draining"]:
        return f"{node} still has {left}: it was enabled, revoked or replaced, or the drain's token has ended"
    lines = [f"  {instance['name']}: {output.one_line(instance['reason'])}" for instance in status["instances"]]
    return "\n".join([f"{node} still has {left} that cannot migrate:", *lines])
