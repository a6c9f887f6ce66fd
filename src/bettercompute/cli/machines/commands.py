"""`better-compute machines`: physical machines, from the supplier's list to a connected node.

See docs/metal/metal.md.

A workflow is an inspection, check, deployment or wipe of one machine. For it, the machine boots a ramdisk over the
network from its site agent, the node that serves its data centre. After a database restore, a machine is unconfirmed
until an admin confirms whose data it holds.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Annotated, Any

import typer

from bettercompute.cli import confirmation, output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.instances.changes import remove_each, send_each
from bettercompute.cli.instances.options import drop_unset_fields, expand_names
from bettercompute.cli.machines import adding, bmc, checking, confirming, port_profiles, workflows
from bettercompute.cli.node_names import fold
from bettercompute.cli.options import Api, Csv, Json, Wide
from bettercompute.cli.rollout_watch import describe_step
from bettercompute.cli.tables import Column
from bettercompute.cli.times import dated, local, relative
from bettercompute.text.quantities import format_size

__all__ = ["app"]

app = typer.Typer(no_args_is_help=True, help="Physical machines: inspect, check, deploy and wipe them.")

_Machine = Annotated[str, typer.Argument(help="Its name.")]
_Machines = Annotated[list[str], typer.Argument(help="One name, several, or rack7-u[1-40].")]

app.command()(adding.add)
app.add_typer(port_profiles.app, name="port-profiles")


@app.command("list")
def list_machines(
    unknown: Annotated[
        bool, typer.Option("--unknown", help="List unknown machines that tried to boot from the network.")
    ] = False,
    selector: Annotated[str | None, typer.Option(help="Only those that match: rack=7,tenant=acme.")] = None,
    site: Annotated[str | None, typer.Option(help="Only those of this site.")] = None,
    state: Annotated[str | None, typer.Option(help="Only these: new, inspected, deployed, wiped or failed.")] = None,
    api: Api = None,
    json: Json = False,
    wide: Wide = False,
    csv: Csv = False,
    owner: Annotated[str | None, typer.Option(help="Only those that this customer rents.")] = None,
) -> None:
    """List machines with their state, their step, and what they fetched last from the site agent."""
    output.check_one_format(json=json, csv=csv)
    if owner is not None:
        selector = ",".join(filter(None, (selector, f"tenant={owner}")))
    if unknown and (selector is not None or state is not None):
        raise typer.BadParameter("unknown machines have no labels and no state: leave --selector and --state out")
    client = ApiClient.from_environment(api)
    found: Iterable[dict[str, Any]]
    if unknown:
        found = (machine for machine in client.pages("/v1/unknown-machines") if site is None or machine["site"] == site)
    else:
        found = client.pages("/v1/machines", selector=selector, site=site, state=state)
    if json:
        output.print_json_lines(found)
    elif unknown:
        _print_unknown(found, wide=wide, csv=csv)
    else:
        filtered = any(option is not None for option in (selector, site, state))
        _print_machines(found, wide=wide, csv=csv, filtered=filtered)


def _print_machines(machines: Iterable[dict[str, Any]], *, wide: bool, csv: bool, filtered: bool) -> None:
    output.print_table(
        (
            "name",
            "mac",
            "site",
            Column(name="state", state=True),
            "tenant",
            "power",
            "image",
            Column(name="node", state=True),
            "step",
            "boot_step",
            "reason",
            Column(name="labels", text=True),
        ),
        (
            (
                machine["name"],
                machine["mac"],
                machine["site"],
                machine["state"],
                machine.get("tenant"),
                machine.get("power"),
                machine["image"],
                "ramdisk" if machine["in_ramdisk"] else machine["node_state"],
                _step(machine),
                machine["boot_step"],
                _reason(machine),
                _pairs(machine["labels"]),
            )
            for machine in machines
        ),
        order=(
            "name",
            "state",
            "step",
            "boot_step",
            "reason",
            "node",
            "tenant",
            "power",
            "mac",
            "image",
            "site",
            "labels",
        ),
        wide=wide,
        csv=csv,
        empty="no machine matches" if filtered else "no machines: `better-compute machines add --file LIST` adds them",
    )


def _reason(machine: dict[str, Any]) -> str | None:
    """Return the most important reason why a machine needs attention, if it does."""
    if machine.get("unconfirmed"):
        return "unconfirmed"
    if machine.get("check_failed"):
        return "check-failed"
    return (machine["workflow"] or {}).get("reason")


def _step(machine: dict[str, Any]) -> str:
    workflow = machine["workflow"]
    return f"waits to {workflow['type']}" if workflow and workflow["state"] == "waiting" else str(machine["step"])


def _print_unknown(machines: Iterable[dict[str, Any]], *, wide: bool, csv: bool) -> None:
    output.print_table(
        ("mac", "uuid", "firmware", "site", "agent", Column(name="seen", show=relative)),
        (
            [machine[name] for name in ("mac", "uuid", "firmware", "site", "agent", "last_seen_at")]
            for machine in machines
        ),
        order=("mac", "seen", "uuid", "site", "firmware", "agent"),
        wide=wide,
        csv=csv,
        empty="no site agent has heard an unknown machine: switch one on, and let it boot from the network",
    )


@app.command()
def show(machine: _Machine, api: Api = None, json: Json = False) -> None:
    """Show a machine with its hardware, the serials of its disks, and its last workflow."""
    found = ApiClient.from_environment(api).get(path_of("machines", machine.lower()))
    if json:
        output.print_json(found)
        return
    how_to_confirm = f"since a restore: better-compute machines confirm {found['name']}"
    output.print_facts(
        {
            "machine": found["name"],
            "state": found["state"],
            "tenant": found.get("tenant"),
            "rented since": dated(found.get("rented_since")),
            "unconfirmed": how_to_confirm if found.get("unconfirmed") else None,
            "power": f"{found['power']}, {dated(found['power_at'])}" if found.get("power") else None,
            "image": found["image"],
            "node": found["node_state"],
            "ramdisk": f"{found['ramdisk_node']} (connected)" if found["in_ramdisk"] else None,
            "site": found["site"],
            "agent": found["agent"],
            "mac": found["mac"],
            "serial": found["serial"],
            "bmc": found["bmc"],
            "bmc user": found["bmc_user"],
            "bmc password": _password_state(found),
            "bmc certificate": found.get("bmc_certificate_sha256"),
            "secure boot": "yes" if found.get("secure_boot") else None,
            "tagged vlan": found.get("tagged_vlan") or None,
            "kernel args": found.get("kernel_args"),
            "port profile": found.get("port_profile"),
            "switch port": "may be in the boot network" if found.get("port_at_boot") else None,
            "labels": _pairs(found["labels"]),
            "variables": _pairs(found["variables"]),
        }
    )
    output.print_facts(_hardware_facts(found), title="hardware")
    if workflow := found["workflow"]:
        output.print_facts(
            {
                "state": workflow["state"],
                "step": describe_step(found),
                "reason": workflow["reason"],
                "message": workflow["message"],
                "changed": "\n".join(workflow["differences"]),
                "rollout": workflow["rollout_id"],
            },
            title=workflow["type"],
        )
    if check := found.get("check"):
        output.console.print()
        checking.print_check(found["name"], check)


def _password_state(machine: dict[str, Any]) -> str | None:
    # After a database restore, no login has shown yet which password the BMC has.
    if machine.get("password_sought"):
        return f"in doubt since a restore, until this succeeds: better-compute machines power {machine['name']} status"
    # A password rotation was not confirmed, so the BMC may have the old or the new password.
    if machine.get("rotation_open"):
        return f"two are stored, until this succeeds: better-compute machines rotate {machine['name']}"
    return "stored" if machine["has_password"] else None


def _hardware_facts(machine: dict[str, Any]) -> dict[str, object]:
    if (hardware := machine["hardware"]) is None:
        return {"inspected": f"never: better-compute machines inspect {machine['name']}"}
    cores = output.pluralize(hardware["cores"], "core") if hardware["cores"] else ""
    return {
        "inspected": dated(machine["inspected_at"]),
        "model": f"{hardware['vendor']} {hardware['product']}".strip(),
        "serial": hardware["serial"],
        "uuid": machine["uuid"],
        "firmware": machine["firmware"],
        "processors": ", ".join(filter(None, (_counted(hardware["processors"]), cores))),
        "memory": format_size(hardware["memory_bytes"]),
        "gpus": _counted(hardware["gpus"]),
        "ports": ", ".join(hardware["mac_addresses"]),
        "disks": "\n".join(map(_describe_disk, machine["disks"])),
    }


def _counted(models: Iterable[str]) -> str:
    return ", ".join(f"{count} x {model}" for model, count in Counter(models).items())


def _describe_disk(disk: dict[str, Any]) -> str:
    sectors = f"sectors of {size:,} bytes" if (size := disk.get("logical_block_bytes")) else ""
    removable = "removable" if disk["removable"] else ""
    words = (format_size(disk["size_bytes"]), disk["transport"], disk["model"], removable, sectors)
    return output.one_line("  ".join(filter(None, (disk["id"] or "(no serial)", *words))))


def _pairs(values: Mapping[str, str]) -> str:
    return ",".join(f"{key}={value}" for key, value in sorted(values.items()))


app.command()(workflows.inspect)
app.command()(workflows.check)
app.command()(workflows.deploy)
app.command()(workflows.wipe)
app.command()(confirming.confirm)
app.command()(bmc.power)
app.command()(bmc.console)
app.command()(bmc.rotate)


@app.command()
def cancel(machine: _Machines, api: Api = None, json: Json = False) -> None:
    """Cancel the workflow of machines that have not begun to write. Their old systems boot again."""
    client = ApiClient.from_environment(api)
    names = expand_names(name.lower() for name in machine)
    sent, exit_code = send_each(names, lambda name: (name, client.post(path_of("machines", name, "cancel"), {})))
    for name, answer in sent:
        if json:
            output.print_json(answer)
        else:
            is_still_running = answer["workflow"]["state"] == "running"
            output.console.print(f"{name}: {'is being cancelled' if is_still_running else 'cancelled'}")
    if exit_code:
        raise typer.Exit(exit_code)


@app.command()
def erasures(machine: _Machine, api: Api = None, json: Json = False, wide: Wide = False, csv: Csv = False) -> None:
    """List the wipes of a machine, also of one that was removed. --json has the signatures."""
    output.check_one_format(json=json, csv=csv)
    records = ApiClient.from_environment(api).pages(path_of("machines", machine.lower(), "erasures"))
    if json:
        output.print_json_lines(records)
        return
    output.print_table(
        (Column(name="ended", show=local), "level", "disk", "model", "method", "by", "signature", "tenant"),
        (
            (
                record["ended_at"],
                record["level"],
                _disk_identifier(disk, among=record["disks"]),
                disk["model"],
                disk["method"],
                record["asked_by"],
                "verified" if record["verified"] else "INVALID",
                record["tenant"] or "",
            )
            for record in records
            for disk in record["disks"]
        ),
        order=("ended", "disk", "level", "tenant", "signature", "method", "by", "model"),
        wide=wide,
        csv=csv,
        empty=f"no wipe of {machine} is recorded",
    )


def _disk_identifier(disk: dict[str, Any], *, among: list[dict[str, Any]]) -> str:
    """Return a disk's serial, or its WWN if the serial is shared, as by RAID volumes or a drive's namespaces."""
    is_shared = sum(other["serial"] == disk["serial"] for other in among) > 1
    if is_shared and disk["wwn"]:
        return str(disk["wwn"])
    return str(disk["serial"] or disk["wwn"] or "(no serial)")


@app.command()
def remove(
    machine: _Machines,
    yes: confirmation.Yes = False,
    api: Api = None,
    json: Json = False,
    write_off: Annotated[
        list[str] | None,
        typer.Option(metavar="SERIAL", help="Remove a rented machine that cannot be wiped. Repeat it for each disk."),
    ] = None,
    forget_password: Annotated[
        bool, typer.Option("--forget-password", help="Also delete a rotated BMC password, which has no other copy.")
    ] = False,
) -> None:
    """Remove machines from the list. Their disks, their nodes and the records of their wipes remain."""
    names = expand_names(name.lower() for name in machine)
    if write_off and len(names) > 1:
        raise typer.BadParameter("--write-off is for the disks of one machine: name that machine alone")
    if confirmation.should_prompt(yes=yes):
        confirmation.confirm(f"the inspection, variables and BMC password of {fold(names)} will be deleted")
    query = drop_unset_fields({"write_off": write_off or None, "forget_password": forget_password or None})
    remove_each(ApiClient.from_environment(api), "machines", names, json=json, **query)
