"""Show instances to people: as one line, as a table, or in full."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from bettercompute.cli import output
from bettercompute.cli.tables import Column
from bettercompute.cli.times import dated, relative
from bettercompute.text.nouns import workflow_noun
from bettercompute.text.quantities import format_bit_rate, format_size, format_traffic
from bettercompute.vms.settings import SETTINGS

__all__: list[str] = []


def describe_reason(instance: Mapping[str, Any]) -> str:
    """Return the reason and message of an instance or a workflow, if it has any."""
    return output.one_line(": ".join(part for part in (instance["reason"], instance["message"]) if part))


def summary(instance: Mapping[str, Any]) -> str:
    """Return `web-1: running on host-1, 10.213.0.2`."""
    if instance["state"] == "deleted":
        return f"{instance['name']}: deleted"
    where = f" on {instance['node_id']}" if instance["node_id"] else ""
    private = [(nic["address"].partition("/")[0], nic["name"]) for nic in instance.get("private_networks", ())]
    # A private-only VM's own address is also its address in a private network.
    others = [address for address in _first_nic_addresses(instance) if address not in dict(private)]
    reached_at = (*others, *(f"{address} in {network}" for address, network in private), *ports_of(instance))
    return ", ".join([f"{instance['name']}: {instance['state']}{where}", *reached_at])


def _first_nic_addresses(instance: Mapping[str, Any]) -> list[str]:
    """Return the instance's own and floating IP addresses, without those of its further, private NICs."""
    return [*instance["addresses"], *(floating["address"] for floating in instance.get("floating_addresses", ()))]


def ports_of(instance: Mapping[str, Any]) -> list[str]:
    """Return `tcp/22 at 192.0.2.10:20000` for each public port."""
    return ["{protocol}/{guest_port} at {address}:{port}".format_map(port) for port in instance.get("ports", ())]


def describe_null_route(block: Mapping[str, Any]) -> str:
    """Return why an address is null-routed, and for how long."""
    until = f", until {dated(block['until'])}" if block["until"] else ""
    return f"{output.one_line(block['reason'])}, since {dated(block['since'])}{until}"


def describe_backup_plan(instance: Mapping[str, Any]) -> str:
    """Return an instance's backup plan with its next time. Empty: it has none."""
    if not instance.get("backup_plan"):
        return ""
    if instance.get("suspended"):
        return f"{instance['backup_plan']}, paused during the suspension"
    when = "overdue since" if instance["backup_overdue"] else "due"
    line = f"{instance['backup_plan']}, {when} {dated(instance['backup_due_at'])}"
    return "\n".join(filter(None, (line, output.one_line(instance["backup_problem"]))))


def labels_of(resource: Mapping[str, Any]) -> list[str]:
    """Return `KEY=VALUE` for each label of an instance, a backup or a private network."""
    return [f"{key}={value}" for key, value in sorted(resource.get("labels", {}).items())]


def print_list(instances: Iterable[Mapping[str, Any]], *, wide: bool, empty: str) -> None:
    """Print a table with a row for each instance."""
    columns: Mapping[str, str | Column] = {
        "name": "name",
        "state": Column(name="state", state=True),
        "notes": Column(name="notes", text=True),
        "node_id": "node",
        "addresses": "addresses",
        "vcpus": "vcpus",
        "memory_bytes": Column(name="memory", show=format_size),
        "disk_bytes": Column(name="disk", show=format_size),
        "owner": "owner",
        "image": "image",
        "created_at": Column(name="created", show=relative),
        "instance_id": "id",
        "title": Column(name="title", text=True),
        "labels": Column(name="labels", text=True),
    }
    rows = ([cells[name] for name in columns] for cells in map(_cells_of, instances))
    order = ("name", "state", "notes", "node", "addresses", "title")
    output.print_table(list(columns.values()), rows, wide=wide, empty=empty, order=order)


def _cells_of(instance: Mapping[str, Any]) -> dict[str, Any]:
    return {
        **instance,
        "addresses": output.cell(_first_nic_addresses(instance)),
        "notes": ", ".join(_notes(instance)),
        "title": instance.get("title"),
        "labels": ",".join(labels_of(instance)),
    }


def _notes(instance: Mapping[str, Any]) -> list[str]:
    """Return what an operator must know beside the state."""
    # Each key is a note, which applies if its value is true.
    facts = {
        "host offline": instance["host_away_since"] and instance["state"] != "deleted",
        instance["reason"]: instance["reason"],  # the reason for the state, if there is one, is a note itself
        "moving": _has_running_workflow(instance, "move"),
        "backing up": _has_running_workflow(instance, "backup"),
        "suspended": instance["suspended"],
        "address blocked": instance.get("blocks"),
        "throttled": instance.get("throttle_bits_per_second"),
        "backup overdue": instance.get("backup_overdue"),
        "rescue": instance["rescue_image"],
        "boots ISO": instance.get("boots_iso"),
        # A migration or a recovery has left the instance behind. It is not billed until it is started.
        "left over": instance.get("left_over"),
    }
    return [note for note, applies in facts.items() if applies]


def _has_running_workflow(instance: Mapping[str, Any], workflow_type: str) -> bool:
    workflow = instance.get("workflow")
    return workflow is not None and (workflow["type"], workflow["state"]) == (workflow_type, "running")


def _workflow_fact(workflow: Mapping[str, Any]) -> tuple[str, str]:
    """Return the title and the text about a backup or a migration."""
    noun = workflow_noun(workflow["type"])
    if workflow["state"] == "running":
        title, text = noun, f"{workflow['step']}, begun {dated(workflow['started_at'])}"
        if workflow["step"] == "copying" and workflow.get("live"):
            text += f", live, {workflow['percent']} % copied"
        elif workflow["step"] == "copying" and workflow["disks"]:
            text += f", {workflow['disks_copied']} of {output.pluralize(workflow['disks'], 'disk')} copied"
    else:
        title, text = f"last {noun}", f"{workflow['state']} {dated(workflow['ended_at'])}"
    if workflow.get("pause_ms"):
        text += f", live, with a pause of {workflow['pause_ms']} ms"
    not_live = workflow.get("why_not_live") and f"not live: {output.one_line(workflow['why_not_live'])}"
    return title, "\n".join(filter(None, (text, workflow["image"], describe_reason(workflow), not_live)))


def _import_of(instance: Mapping[str, Any]) -> str:
    if not (imported := instance.get("imported")):
        return ""
    source = f"from the VM with the UUID {imported['source_uuid']}"
    if instance["state"] == "importing":
        return f"{source}\n`instances import --finish` on its old host starts it"
    return source


def _freeze(instance: Mapping[str, Any]) -> str:
    """Say whether freezing the guest's file systems is off. Empty: it is on, which is the default."""
    if instance.get("freeze_failed"):
        return "off, after a failure"
    return "" if instance.get("freeze", True) else "off"


def _location(instance: Mapping[str, Any]) -> str:
    """Return the instance's location, and the site that it was ordered in if that is a different one."""
    site, title, ordered = instance.get("site", ""), instance.get("location", ""), instance.get("ordered_site")
    where = site if title == site else f"{title} ({site})"
    return where if ordered in (None, site) else f"{where}, but ordered in {ordered}"


def _drives(instance: Mapping[str, Any]) -> str:
    lines = [name or "empty" for name in instance.get("isos", ())]
    if instance.get("boots_iso"):
        lines[0] += ", boots before the disk"
    return "\n".join(lines)


def _throttle(bits_per_second: int) -> str:
    return f"to {format_bit_rate(bits_per_second)}: the month's traffic allowance is used up" if bits_per_second else ""


def _overrides(overrides: Mapping[str, Any]) -> str:
    """Return a line for each setting in which the provider overrides the plan.

    `SETTINGS` describes each setting: `number` is None for an on/off switch, and `number.zero` says what 0 means.
    """
    lines: list[str] = []
    for name, setting in SETTINGS.items():
        if not setting.number or overrides.get(name) is None:
            continue
        if overrides[name]:
            lines.append(setting.number.show(overrides[name]))
        else:
            lines.append(f"{setting.option.removeprefix('--')}: {setting.number.zero}")
    lines += [f"deny out {rule}" for rule in overrides.get("deny_out", ())]
    lines += [f"the plan's deny out {rule} is lifted" for rule in overrides.get("lifted", ())]
    if overrides.get("backup_plan") is not None:
        lines.append(f"backup plan {overrides['backup_plan'] or 'none'}")
    return "\n".join(lines)


def _private_nic_line(nic: Mapping[str, Any]) -> str:
    return (
        f"{nic['name']}  {nic['address']}  {nic['mac_address']}"
        + ("  filtered" if nic.get("filtered") else "")
        + "".join(f" +{prefix}" for prefix in nic.get("allowed_addresses", ()))
    )


def _limits(instance: Mapping[str, Any]) -> str:
    """Return the numeric settings that are in force. An older control plane omits the newer ones."""
    return ", ".join(
        setting.number.show(instance[name])
        for name, setting in SETTINGS.items()
        if setting.number and instance.get(name)
    )


def _enabled_options(instance: Mapping[str, Any]) -> str:
    switches = (name for name, setting in SETTINGS.items() if setting.number is None)
    flags = ("dedicated", "huge_pages", *switches, "secure_boot", "tpm")
    return ", ".join(flag.replace("_", "-") for flag in flags if instance.get(flag))


def print_details(instance: Mapping[str, Any], workflows: Sequence[Mapping[str, Any]] = ()) -> None:
    """Print everything about one instance, with its latest workflow of each type.

    A workflow is a long operation, such as a backup or a migration. `workflows` must be sorted newest first.
    """
    newest_by_type = {workflow["type"]: workflow for workflow in reversed(workflows)}
    # `kept_devices` describes unusual virtual hardware: that of `--devices compatible`, or what an import has kept.
    devices_title = "compatible devices" if instance.get("devices") == "compatible" else "kept devices"
    # `system_image` is what the OS was installed from. It differs from `image` if `image` is a backup.
    system = instance.get("system_image", instance["image"])
    system_title = "installed from" if instance.get("from_iso") else "image"
    creator = instance.get("created_by")
    output.print_facts(
        {
            "name": instance["name"],
            "title": instance.get("title"),
            "labels": "\n".join(labels_of(instance)),
            "id": instance["instance_id"],
            "state": f"{instance['state']} since {dated(instance['state_since'])}",
            "last change": "" if instance.get("confirmed", True) else "not confirmed by its host yet",
            "reason": describe_reason(instance),
            **dict(map(_workflow_fact, newest_by_type.values())),
            "owner": instance["owner"],
            "plan": instance.get("plan") and f"{instance['plan']}, version {instance['plan_version']}",
            "hostname": instance.get("hostname"),
            "reference": instance.get("reference"),
            "billed by": "a shop" if instance.get("shop_billed") else None,
            "included snapshots": instance.get("included_snapshots") or None,
            "traffic reset day": instance.get("traffic_reset_day") or None,
            "extra traffic": format_traffic(extra) if (extra := instance.get("extra_traffic_bytes")) else None,
            "included backups": instance.get("included_backups") or None,
            "location": _location(instance),
            "node": instance["node_id"],
            "node offline since": dated(instance["host_away_since"]),
            system_title: system,
            "restored from": "" if system == instance["image"] else instance["image"],
            "spread group": instance.get("spread_group"),
            "prefers hosts with": instance.get("selector"),
            "login": "{command}\n{text}".format_map(instance["login"]).strip() if instance.get("login") else "",
            "saved keys": "\n".join(instance.get("ssh_key_names", ())),
            "cd drives": _drives(instance),
            "os": instance.get("os"),
            "time zone": instance.get("timezone"),
            "nested": {True: "on", False: "off", None: ""}[instance.get("nested")],
            "freeze": _freeze(instance),
            "generation id": instance.get("generation_id"),
            "import": _import_of(instance),
            "rescue image": instance["rescue_image"],
            "licences": ", ".join(instance.get("licences", ())),
            "vcpus": instance["vcpus"],
            "memory": format_size(instance["memory_bytes"]),
            devices_title: instance.get("kept_devices"),
            "gpus": ", ".join(instance.get("device_ids", ())),
            "gpu model": instance.get("gpu_model"),
            "booking": instance.get("booking_id"),
            "disk": format_size(instance["disk_bytes"]),
            "pool": instance.get("pool"),
            "boot volume": (instance.get("boot_volume") or {}).get("volume_id"),
            "volumes": "\n".join(
                f"{volume['volume_id']}  {format_size(volume['size_bytes'])}" for volume in instance["volumes"]
            ),
            "snapshots": "\n".join(
                f"{snapshot['name']}  {snapshot['state']}  {dated(snapshot['taken_at'])}"
                for snapshot in instance.get("snapshots", ())
            ),
            "backup plan": describe_backup_plan(instance),
            "network": instance["network"],
            "addresses": ", ".join(instance["addresses"]),
            "floating addresses": "\n".join(
                f"{floating['name']}  {floating['address']}" for floating in instance.get("floating_addresses", ())
            ),
            "blocked by the provider": "\n".join(
                f"{block['prefix'].removesuffix('/32')}  {describe_null_route(block)}"
                for block in instance.get("blocks", ())
            ),
            "public ports": "\n".join(ports_of(instance)),
            "private networks": "\n".join(map(_private_nic_line, instance.get("private_networks", ()))),
            **({"internet": "none: its private networks have no router"} if instance.get("isolated") else {}),
            "firewalls": ", ".join(firewall["name"] for firewall in instance.get("firewalls", ())),
            "allow": ", ".join(instance["allow"]),
            "deny out": ", ".join(instance["deny_out"]),
            "limits": _limits(instance),
            "throttled": _throttle(instance.get("throttle_bits_per_second", 0)),
            "overrides": _overrides(instance.get("overrides") or {}),
            "options": _enabled_options(instance),
            "runtime": instance["runtime"],
            "allocation": instance["allocation_id"],
            "created": f"{dated(instance['created_at'])}{f' by {creator}' if creator else ''}",
        }
    )
