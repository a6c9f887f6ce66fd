"""`better-compute plans`: the sizes and prices of instances."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Final

import typer

from bettercompute.cli import output, selector_hints
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.instances import options
from bettercompute.cli.instances.changes import remove_each
from bettercompute.cli.instances.options import NoWait, drop_unset_fields, split_comma_values
from bettercompute.cli.options import Api, Json, Wide
from bettercompute.text.quantities import format_bit_rate, format_size, format_traffic
from bettercompute.vms.settings import SETTINGS

__all__ = ["app"]

app = typer.Typer(no_args_is_help=True, help="The sizes and prices at which instances are sold.")

# Maps each option whose value is sent unchanged to its field in the API request.
_FIELD_BY_OPTION: Final = {
    **{name: name for name in ("vcpus", "network", "dedicated", "gpus", "disk_iops", "connections")},
    **{name: name for name in ("as_version", "title", "description")},
    "memory": "memory_bytes",
    "disk": "disk_bytes",
    "cpu_limit": "cpu_percent",
    "bandwidth": "bandwidth_bits_per_second",
    "disk_rate": "disk_bytes_per_second",
    "throttle": "throttle_bits_per_second",
}

_Name = Annotated[str, typer.Argument(help="The name for --plan, such as small.")]
_Disk = Annotated[int | None, typer.Option(parser=options.size, metavar="SIZE", help="Disk size. Default: 10GiB.")]
_Traffic = Annotated[
    str | None,
    typer.Option(metavar="SIZE", help="Included outgoing traffic per month. Default: unlimited."),
]
_Throttle = Annotated[
    int | None,
    typer.Option(
        parser=options.bit_rate, metavar="RATE", help="Beyond --traffic, throttle to this instead of billing, or none."
    ),
]
_Hourly = Annotated[str | None, typer.Option(metavar="PRICE", help="The price per hour, such as 0.008, or none.")]
_Monthly = Annotated[
    str | None, typer.Option(metavar="PRICE", help="The price per month, or none. With --hourly, the monthly cap.")
]
_Selector = Annotated[str | None, typer.Option(help="Only hosts with these labels, also for migrations, or none.")]
_Dedicated = Annotated[bool | None, typer.Option(help="Dedicated CPUs, which no other instance uses.")]
_Gpus = Annotated[int | None, typer.Option(min=0, metavar="N", help="The number of GPUs that the price includes.")]
_GpuModel = Annotated[str | None, typer.Option(metavar="MODEL", help="Only this GPU model, e.g. H100, or none.")]
_AsVersion = Annotated[
    int | None, typer.Option(min=1, metavar="N", help="After a database restore: the lost version with these terms.")
]
_Sites = Annotated[list[str] | None, typer.Option(help="Sell it only in this site, or `all`; may be repeated.")]
_OptionalBackupPlan = Annotated[
    str | None, typer.Option(metavar="PLAN", help="The backup plan that customers can switch on, or none.")
]
_BackupsMonthly = Annotated[str | None, typer.Option(metavar="PRICE", help="The price of that per month, or none.")]
_Pool = Annotated[str | None, typer.Option(help="The storage pool of its instances' disks, or none.")]
_Title = Annotated[str | None, typer.Option(help="What customers see in place of its name. Empty: the name.")]
_Description = Annotated[str | None, typer.Option(help="One line that customers see below the title.")]
_DenyOut = Annotated[
    list[str] | None, typer.Option(metavar="RULE", help="Block this outgoing traffic, e.g. tcp/25, or none.")
]


@app.command()
def add(
    name: _Name,
    vcpus: options.Vcpus = None,
    memory: options.Memory = None,
    disk: _Disk = None,
    network: options.Network = None,
    traffic: _Traffic = None,
    hourly: _Hourly = None,
    monthly: _Monthly = None,
    selector: _Selector = None,
    dedicated: _Dedicated = None,
    gpus: _Gpus = None,
    gpu_model: _GpuModel = None,
    bandwidth: options.Bandwidth = None,
    disk_iops: options.DiskIops = None,
    disk_rate: options.DiskRate = None,
    cpu_limit: options.CpuLimit = None,
    connections: options.Connections = None,
    deny_out: _DenyOut = None,
    backup_plan: options.BackupPlan = None,
    _wait: NoWait = None,
    api: Api = None,
    json: Json = False,
    as_version: _AsVersion = None,
    throttle: _Throttle = None,
    site: _Sites = None,
    optional_backup_plan: _OptionalBackupPlan = None,
    backups_monthly: _BackupsMonthly = None,
    pool: _Pool = None,
    title: _Title = None,
    description: _Description = None,
) -> None:
    """Put a plan on sale.

    \b
    Example:
      better-compute plans add small --vcpus 2 --memory 4GiB --disk 40GiB --traffic 2TB --hourly 0.008 --monthly 5
    """
    request = _request(locals())  # `_request` reads the options above by their names
    _show(selector_hints.post(ApiClient.from_environment(api), "/v1/plans", request | {"name": name}), json=json)


@app.command("set")
def set_plan(
    name: _Name,
    vcpus: options.Vcpus = None,
    memory: options.Memory = None,
    disk: _Disk = None,
    network: options.Network = None,
    traffic: _Traffic = None,
    hourly: _Hourly = None,
    monthly: _Monthly = None,
    selector: _Selector = None,
    dedicated: _Dedicated = None,
    gpus: _Gpus = None,
    gpu_model: _GpuModel = None,
    bandwidth: options.Bandwidth = None,
    disk_iops: options.DiskIops = None,
    disk_rate: options.DiskRate = None,
    cpu_limit: options.CpuLimit = None,
    connections: options.Connections = None,
    deny_out: _DenyOut = None,
    backup_plan: options.BackupPlan = None,
    _wait: NoWait = None,
    api: Api = None,
    json: Json = False,
    as_version: _AsVersion = None,
    throttle: _Throttle = None,
    site: _Sites = None,
    optional_backup_plan: _OptionalBackupPlan = None,
    backups_monthly: _BackupsMonthly = None,
    pool: _Pool = None,
    title: _Title = None,
    description: _Description = None,
) -> None:
    """Put a new version of a plan on sale. Instances keep theirs until `instances set --plan` names it again.

    \b
    Example:
      better-compute plans set small --hourly 0.009 --monthly 6
    """
    if not (request := _request(locals())):
        raise typer.BadParameter("nothing to change: give an option, such as --monthly 6; --help lists them")
    _show(ApiClient.from_environment(api).patch(path_of("plans", name), request), json=json)


@app.command("list")
def list_plans(api: Api = None, json: Json = False, wide: Wide = False) -> None:
    """List the plans that are on sale. A customer sees those that it may order."""
    found = ApiClient.from_environment(api).pages("/v1/plans")
    if json:
        output.print_json_lines(found)
        return
    columns = ["name", "vcpus", "memory", "disk", "hourly", "monthly", "traffic", "gpus", "network", "version"]
    rows = ([facts[column] for column in columns] for facts in map(_facts, found))
    output.print_table(columns, rows, wide=wide, empty="no plans are on sale")


@app.command()
def show(name: _Name, api: Api = None, json: Json = False) -> None:
    """Show the version of a plan that is on sale."""
    _show(ApiClient.from_environment(api).get(path_of("plans", name)), json=json)


@app.command()
def remove(
    name: Annotated[list[str], typer.Argument(help="One or several.")],
    _wait: NoWait = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Stop selling plans. Existing instances keep their plan and its price."""
    remove_each(ApiClient.from_environment(api), "plans", name, json=json)


def _request(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return the API request for the options of `add` or `set`. `arguments` is that command's `locals()`.

    An option that was not given is left out. One that is cleared, as with `none`, is sent as "" for a name, as [] for
    a list, and as None for a price or the traffic.
    """
    request = drop_unset_fields({field: arguments[option] for option, field in _FIELD_BY_OPTION.items()})
    clearable_names = ("selector", "gpu_model", "backup_plan", "optional_backup_plan", "pool")
    request |= drop_unset_fields({name: options.none_as_empty(arguments[name]) for name in clearable_names})
    sites = [] if arguments["site"] == ["all"] else split_comma_values(arguments["site"])
    deny_out = [] if arguments["deny_out"] == ["none"] else split_comma_values(arguments["deny_out"])
    request |= drop_unset_fields({"sites": sites, "deny_out": deny_out})
    for field in ("hourly", "monthly", "backups_monthly"):
        price = arguments[field]
        if price is not None:
            request[field] = None if price == "none" else price
    if (traffic := arguments["traffic"]) is not None:
        request["traffic_bytes"] = None if traffic.strip().lower() == "unlimited" else options.size(traffic)
    return request


def _show(plan: Mapping[str, Any], *, json: bool) -> None:
    if json:
        output.print_json(plan)
    else:
        output.print_facts(_facts(plan))


def _facts(plan: Mapping[str, Any]) -> dict[str, Any]:
    traffic = plan["traffic_bytes"]
    traffic_suffix = "" if plan.get("traffic_pooled") else ", not pooled"
    if throttle := plan.get("throttle_bits_per_second"):
        traffic_suffix += f", then {format_bit_rate(throttle)}"
    optional_plan = plan.get("optional_backup_plan", "")
    backup_fee = f"{plan['backups_monthly']} {plan['currency']} a month" if plan.get("backups_monthly") else "free"
    # `number` formats a numeric setting, such as the bandwidth limit. It is None for an on/off setting.
    limits = [
        setting.number.show(plan[name]) for name, setting in SETTINGS.items() if setting.number and plan.get(name)
    ]
    return {
        "name": plan["name"],
        **{name: plan.get(name, "") for name in ("title", "description")},
        "version": plan["version"],
        "vcpus": f"{plan['vcpus']} dedicated" if plan["dedicated"] else plan["vcpus"],
        "memory": format_size(plan["memory_bytes"]),
        "disk": format_size(plan["disk_bytes"]),
        "gpus": f"{plan['gpus']} {plan['gpu_model']}".strip() if plan["gpus"] else "",
        **{name: f"{plan[name]} {plan['currency']}" if plan[name] else "" for name in ("hourly", "monthly")},
        "traffic": "unlimited" if traffic is None else format_traffic(traffic) + traffic_suffix,
        "network": plan["network"],
        "sites": ", ".join(plan.get("sites", ())),
        "hosts": plan["selector"],
        "pool": plan.get("pool", ""),
        "limits": ", ".join(limits),
        "deny out": ", ".join(plan["deny_out"]),
        "backup plan": plan["backup_plan"],
        "optional backups": optional_plan and f"{optional_plan}, {backup_fee}",
    }
