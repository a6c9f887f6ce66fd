"""`better-compute capacity`: choose the nodes that take instances and bookings, and show their free capacity.

A *host* is a node that is or was enabled for instances or GPU bookings. In the API's record of a host:

- `reason` says why it accepts no new instance, and `booking_reason` why it accepts no booking. Empty: it accepts them.
- `lacks` lists its missing requirements, such as KVM.
- `shortage` describes capacity that was sold but is missing. Empty: none.
- `away_since` is the time at which it went offline, or null while it is connected.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Annotated, Any, Final

import typer

from bettercompute.capacity import findings
from bettercompute.cli import node_names, output, selector_hints
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.confirmation import Yes, confirm, should_prompt
from bettercompute.cli.instances import addresses, booking_options, host_check, moves, options, pools
from bettercompute.cli.instances.options import Nodes, NoWait, drop_unset_fields, expand_names
from bettercompute.cli.options import Api, Json, Node, Selector, Wide
from bettercompute.cli.tables import Column
from bettercompute.cli.times import dated
from bettercompute.cli.waiting import deadline, poll_until
from bettercompute.text.quantities import format_duration, format_size

__all__ = ["app"]

app = typer.Typer(no_args_is_help=True, help="The hosts of instances and GPUs, and their free capacity.")

Gpus = Annotated[
    list[str] | None,
    typer.Option("--gpu", metavar="ADDRESS", help="Only this GPU of one node, by address or UUID; may be repeated."),
]

_EXPLANATIONS: Final = {
    "disabled": "`better-compute capacity enable` lets it take instances and bookings",
    "lost": "it was declared destroyed: repair what `instances list` and `bookings list` show for it, and forget it",
    "not-connected": "its bcd is offline",
    "rebooting": "a rollout has sent a command to its machine, and has not finished with it",
    "not-reported": "it has not reported its capacity yet; `better-compute doctor` says if something blocks it",
    "runtime": "its bcd has no runtime: install libvirt there and restart bcd, or upgrade bcd",
    "unfit": "it lacks something that every guest needs",
    "no-space": "its disk is overcommitted, and too little of it is really free",
    "memory-in-use": "its memory is overcommitted, and too little of it is really free",
    "overcommitted": "a host with a --memory-factor above 1 sells no GPUs",
    "booked": "a booking has the whole machine, now or ahead",
    "no-devices": "it has no GPU that NVIDIA's driver sees, or lacks one that was sold",
}
# Without `--wait`: how long to wait for a node to clear a GPU's fault, and for a new host's first report.
_CLEARED_WITHIN_MS: Final = 20_000
_REPORTS_WITHIN_MS: Final = 10_000
_RESOURCES: Final = {"vcpus": "vcpus", "memory_bytes": "memory", "disk_bytes": "disk"}


def _ratio(text: str) -> float:
    if not re.fullmatch(r"[0-9]{1,9}(\.[0-9]+)?", text):
        raise typer.BadParameter("write the ratio as a number, such as 2 or 1.5")
    return float(text)


@app.command()
def enable(
    nodes: Nodes = None,
    selector: Selector = None,
    vcpu_factor: Annotated[
        int | None, typer.Option(min=1, metavar="N", help="The overcommit ratio: vCPUs per CPU. Initially 4.")
    ] = None,
    keep_memory: Annotated[
        int | None,
        typer.Option(parser=options.size, metavar="SIZE", help="Memory kept for the host. Initially 4GiB."),
    ] = None,
    keep_disk: Annotated[
        int | None, typer.Option(parser=options.size, metavar="SIZE", help="Disk kept for the host. Initially 20GiB.")
    ] = None,
    wait: options.Wait = None,
    api: Api = None,
    json: Json = False,
    gpu: Gpus = None,
    disk_factor: Annotated[
        float | None,
        typer.Option(
            parser=_ratio, metavar="RATIO", help="The disk's overcommit ratio, for thin provisioning. Initially 1."
        ),
    ] = None,
    memory_factor: Annotated[
        float | None,
        typer.Option(parser=_ratio, metavar="RATIO", help="The memory's overcommit ratio; needs swap. Initially 1."),
    ] = None,
) -> None:
    """Enable nodes for instances and GPU bookings, or change their overcommit and reserves.

    With --gpu it clears the fault of a GPU, and exits with 1 if the node finds it again.

    \b
    Examples:
      better-compute capacity enable host-1 --wait 30s
      better-compute capacity enable --selector rack=7 --vcpu-factor 1 --keep-memory 8GiB
      better-compute capacity enable host-1 --disk-factor 1.5 --memory-factor 1.25
      better-compute capacity enable gpu-07 --gpu 0000:3b:00.0
    """
    settings = drop_unset_fields(
        {"vcpu_factor": vcpu_factor, "keep_memory_bytes": keep_memory, "keep_disk_bytes": keep_disk}
    )
    settings |= drop_unset_fields({"disk_factor": disk_factor, "memory_factor": memory_factor})
    request = options.node_target_fields(nodes, selector) | settings
    client = ApiClient.from_environment(api)
    if gpu:
        _enable_gpus(client, _single_node_id(request), gpu, wait_ms=wait or _CLEARED_WITHIN_MS, json=json)
        return
    answer = selector_hints.post(client, "/v1/capacity/enable", request)
    hosts, batch_id = answer["items"], answer["approval_batch_id"]
    if batch_id:
        output.note(
            "APPROVAL_REQUIRED: approvers must allow each node once to host instances; after that, creating and "
            f"deleting instances needs no approval. Next: better-compute approve {batch_id}"
        )
    if wait is not None:
        hosts = wait_until_ready(client, hosts, until_s=deadline(wait))
    elif not json and not batch_id and not all(map(_has_reported, hosts)):
        # A host reports only once it is enabled. Until then, the table would show it without any capacity.
        hosts = wait_until_ready(client, hosts, until_s=deadline(_REPORTS_WITHIN_MS), is_ready=_has_reported)
    _print([host | {"approval_batch_id": batch_id} for host in hosts], json=json)
    waiting = [host for host in hosts if not is_ready(host)]
    if waiting and wait is not None:
        output.fail(f"not ready after {format_duration(wait)}, but enabled: {why_not_ready(waiting)}")
    if waiting and not json and not batch_id:
        output.note(f"enabled, but not ready yet: {why_not_ready(waiting)}")
    if not json:
        _warn_of_fences(client, hosts)
        for requirement, node_ids in _missing_requirements([host for host in hosts if is_ready(host)]).items():
            output.note(f"{node_names.fold(node_ids)}: {requirement}")
        _suggest_check(client, hosts)


def _warn_of_fences(client: ApiClient, hosts: Sequence[Mapping[str, Any]]) -> None:
    """Warn of each host that is still fenced from a shared storage pool, that is, cut off from the pool's disks."""
    if not hosts:
        return
    for membership in pools.memberships(client, {host["node_id"] for host in hosts}):
        if membership["fenced"]:
            output.note(
                f"warning: {membership['node_id']} is still fenced from the pool {membership['pool']}, and takes none "
                "of its VMs: `better-compute pools fences` says what the fence waits for"
            )


def _suggest_check(client: ApiClient, hosts: Sequence[Mapping[str, Any]]) -> None:
    """Suggest `capacity check` for the first host with a runtime, GPUs or a problem, unless that host has passed it."""
    candidates = [host for host in hosts if host["runtimes"] or host.get("gpus") or not is_ready(host)]
    if candidates and not _has_passed_check(client, candidates[0]["node_id"]):
        host = candidates[0]
        what = "hands a free GPU over and resets it" if host.get("gpus") else "tries a guest and its network"
        output.note(f"next: `better-compute capacity check {host['node_id']}` {what}")


def _has_reported(host: Mapping[str, Any]) -> bool:
    return bool(host["reason"] != "not-reported")


def _has_passed_check(client: ApiClient, node_id: str) -> bool:
    newest = client.get("/v1/commands", node_id=node_id, kind="capacity.check", limit=1)["items"]
    return any(command["state"] == "succeeded" for command in newest)


def _enable_gpus(client: ApiClient, node: str, names: Sequence[str], *, wait_ms: int, json: bool) -> None:
    """Wait until the node has cleared the faults of these GPUs, or has found them again."""
    host = client.post(path_of("capacity", node, "gpus", "enable"), {"gpus": names})
    changed_ids = set(host["changed_device_ids"])
    faults_since = {
        gpu["device_id"]: gpu["fault_since"] for gpu in host["gpus"] if gpu["fault"] and gpu["device_id"] in changed_ids
    }

    def has_handled_request(latest: Mapping[str, Any]) -> bool:
        """Return whether each `fault_since` has changed: the fault is gone, or was found again."""
        watched = [gpu for gpu in latest["gpus"] if gpu["device_id"] in faults_since]
        return all(gpu["fault_since"] != faults_since[gpu["device_id"]] for gpu in watched)

    if faults_since and not host["away_since"]:
        host = poll_until(lambda: client.get(path_of("capacity", node)), has_handled_request, until_s=deadline(wait_ms))
    _print_gpus(host, json=json)
    faulty = next((gpu for gpu in host["gpus"] if gpu["fault"] and gpu["device_id"] in changed_ids), None)
    if faulty is None:
        return
    is_same_fault = faulty["fault_since"] == faults_since.get(faulty["device_id"])
    if is_same_fault:
        output.fail(f"{host['node_id']} has not cleared the fault of {faulty['device_id']} yet; it will when it can")
    output.fail(f"{faulty['device_id']} still has a fault: {output.one_line(faulty['fault_message'])}")


def _single_node_id(request: Mapping[str, Any]) -> str:
    if request.keys() != {"node_ids"} or len(request["node_ids"]) != 1:
        raise typer.BadParameter("--gpu is about one node: name it, and leave the options for whole nodes out")
    return str(request["node_ids"][0])


def is_ready(host: Mapping[str, Any]) -> bool:
    """Return whether a host offers its capacity. A full host counts as ready."""
    # A reason such as `no-space` means that a resource has run out. With instances on the host, it is simply full.
    is_sold_out = host["reason"] == "booked" or (host["reason"].startswith("no-") and host["instances"] > 0)
    # `unfit` means that it cannot run VMs. It may still accept GPU bookings.
    sells_only_gpus = host["reason"] == "unfit" and not host["booking_reason"]
    return not host["reason"] or is_sold_out or sells_only_gpus


def wait_until_ready(
    client: ApiClient,
    hosts: Sequence[dict[str, Any]],
    *,
    until_s: float,
    stopped: Callable[[], bool] = lambda: False,
    is_ready: Callable[[Mapping[str, Any]], bool] = is_ready,
) -> list[dict[str, Any]]:
    """Return the hosts once all are ready, the monotonic time `until_s` has come, or `stopped` returns true."""
    latest = {host["node_id"]: host for host in hosts}

    def is_done() -> bool:
        if stopped():
            return True
        latest.update(
            {host["node_id"]: host for host in client.get("/v1/capacity")["items"] if host["node_id"] in latest}
        )
        return all(map(is_ready, latest.values()))

    poll_until(is_done, bool, until_s=until_s)
    return list(latest.values())


def why_not_ready(hosts: Sequence[Mapping[str, Any]]) -> str:
    """Return a message that groups the hosts by the reason why they accept no instances."""
    by_reason: dict[str, list[str]] = {}
    for host in hosts:
        missing = "; ".join(_missing_requirements([host])) if host["reason"] == "unfit" else ""
        reason = f"unfit ({missing})" if missing else _explained(host["reason"])
        by_reason.setdefault(reason, []).append(host["node_id"])
    return "; ".join(f"{node_names.fold(node_ids)}: {reason}" for reason, node_ids in by_reason.items())


def _missing_requirements(hosts: Sequence[Mapping[str, Any]]) -> dict[str, list[str]]:
    """Map the message of each missing requirement to the ids of the hosts that lack it."""
    found: dict[str, list[str]] = {}
    for host in hosts:
        for requirement in host.get("lacks", ()):
            found.setdefault(requirement["message"], []).append(host["node_id"])
    return found


app.command()(host_check.check)


@app.command()
def disable(
    nodes: Nodes = None,
    selector: Selector = None,
    _wait: NoWait = None,
    api: Api = None,
    json: Json = False,
    gpu: Gpus = None,
    why: Annotated[str | None, typer.Option(help="With --gpu: what is wrong with it.")] = None,
) -> None:
    """Sell nothing new on nodes, or on single GPUs. VMs keep running, and active bookings still get their VMs.

    \b
    Examples:
      better-compute capacity disable host-1
      better-compute capacity disable gpu-07 --gpu 0000:3b:00.0 --why "throttles under load"
    """
    request, client = options.node_target_fields(nodes, selector), ApiClient.from_environment(api)
    if bool(gpu) != bool(why):
        raise typer.BadParameter("--gpu and --why go together: name the GPU, and say what is wrong with it")
    if gpu:
        path = path_of("capacity", _single_node_id(request), "gpus", "disable")
        _print_gpus(client.post(path, {"gpus": gpu, "why": why}), json=json)
    else:
        _print(selector_hints.post(client, "/v1/capacity/disable", request)["items"], json=json)


app.command()(moves.drain)
app.command()(addresses.ports)
app.command()(pools.pool)


@app.command("cpu-model")
def cpu_model(
    model: Annotated[str | None, typer.Argument(help="Such as EPYC-Rome, or `host` for each host's own.")] = None,
    node: Node = None,
    selector: Selector = None,
    _wait: NoWait = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Set one CPU model for the VMs of mixed hosts, so that live migration works between all of them.

    A VM gets it at its next boot. Without a model, this lists the models that all the hosts support.

    \b
    Examples:
      better-compute capacity cpu-model --selector rack=7
      better-compute capacity cpu-model --selector rack=7 Skylake-Server
    """
    if bool(node) == (selector is not None):
        raise typer.BadParameter("name the hosts by --node or by --selector; `better-compute capacity list` shows them")
    # For the API, an empty model means each host's own CPU. Without a model, the request changes nothing.
    requested_model = "" if model and model.lower() == "host" else model
    request = options.node_target_fields(node, selector) | drop_unset_fields({"model": requested_model})
    answer = selector_hints.post(ApiClient.from_environment(api), "/v1/capacity/cpu-model", request)
    if json:
        output.print_json(answer)
        return
    output.print_table(
        ("node", "model"), ((name, chosen or "host") for name, chosen in answer["chosen"].items()), empty=""
    )
    if model is None:
        output.console.print(f"All of them can run: {', '.join(answer['common']) or 'no model'}.")
    else:
        output.note("a guest gets it at its next start or `instances restart`; a reboot from within does not count")


@app.command()
def lost(
    node: Annotated[
        str, typer.Argument(help="A node that is offline for good, or that is connected and has lost Ceph.")
    ],
    why: Annotated[str, typer.Option(help="What happened to it, for the audit log.")],
    yes: Yes = False,
    _wait: NoWait = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Declare a host permanently lost, so that its instances and bookings can be recovered or deleted without it.

    \b
    Example:
      better-compute capacity lost host-1 --why "both disks failed"
    """
    client = ApiClient.from_environment(api)
    if should_prompt(yes=yes):
        host = client.get(path_of("capacity", node))
        count = output.pluralize(host["instances"], "instance")
        if host.get("bookings"):
            count += f" and {output.pluralize(host['bookings'], 'booking')}"
        # A host of a storage pool that is still connected has only lost Ceph, and is only fenced, as below.
        if pools.memberships(client, [node]) and client.get(path_of("nodes", node))["state"] == "connected":
            confirm(f"This cuts the power of the pooled VMs of {node}, and restarts them on other hosts.")
        else:
            confirm(
                f"This gives up {node} and its {count}. Be sure that it is off: their addresses may go to other guests."
            )
    host = client.post(path_of("capacity", node, "lost"), {"why": why})
    if json:
        output.print_json(host)
        return
    node = host["node_id"]
    # A connected host that has only lost Ceph is not marked lost. It is fenced: cut off from its storage pools.
    is_only_fenced = not host.get("lost", True)
    if is_only_fenced:
        output.console.print(f"{node}: disabled, and being fenced from its storage pools; its other VMs run on")
        output.note("next: `better-compute pools fences` shows where its pooled VMs restart")
        return
    output.console.print(f"{node}: lost and disabled")
    steps = f"recover or delete what `better-compute instances list --node {node}` shows, then `nodes forget {node}`"
    if pools.memberships(client, [node]):
        output.note("its pooled VMs restart elsewhere once it is fenced: do not recover or delete them")
        output.note("if the machine may still run, switch it off now, or two guests may answer at one IP address")
        steps = f"wait until `better-compute pools fences` shows their new hosts; only then {steps}"
    output.note(f"next: {steps}")


@app.command("list")
def list_hosts(api: Api = None, json: Json = False, wide: Wide = False) -> None:
    """List the nodes that are or were enabled, with their free capacity."""
    client = ApiClient.from_environment(api)
    _print(client.get("/v1/capacity")["items"], json=json, wide=wide, empty=lambda: _no_hosts_message(client))


@app.command()
def show(
    node: Annotated[str | None, typer.Argument(help="Without one, it is the same as `capacity list`.")] = None,
    api: Api = None,
    json: Json = False,
    wide: Wide = False,
) -> None:
    """Show the capacity and GPUs of hosts, and why a host accepts no new work."""
    if node is None:
        list_hosts(api, json, wide)
        return
    client = ApiClient.from_environment(api)
    host = client.get(path_of("capacity", node))
    if json:
        output.print_json(host)
        return
    if host.get("lost"):
        output.print_facts(
            {"node": host["node_id"], "state": _explained("lost"), "offline since": dated(host["away_since"])}
        )
        return
    conditions = client.get(path_of("nodes", node))["conditions"] if host["runtimes"] else ()
    true_conditions = {
        condition["type"]: condition["message"] for condition in conditions if condition["status"] == "true"
    }
    output.print_facts(
        {
            "node": host["node_id"],
            "state": _explained(host["reason"]) if host["reason"] else "ready",
            "draining": "its instances are migrated away" if _state(host) == "draining" else None,
            "drained": "it has no instance left" if _state(host) == "drained" else None,
            "offline since": dated(host["away_since"]),
            "shortage": host["shortage"],
            "firewall": true_conditions.get("ForwardingBlocked"),
            "migrations": true_conditions.get("ArrivalsFail"),
            **{
                ", ".join(filter(None, (requirement["reason"], requirement["runtime"]))): requirement["message"]
                for requirement in host.get("lacks", ())
            },
            "last full check": _last_check(host),
            "instances": host["instances"],
            **(_booking_facts(host) if host.get("gpus") or host.get("bookings") else {}),
            **{f"free {title}": _free_of_total(host, name) for name, title in _RESOURCES.items()},
            "really free memory": _size_if_known(host.get("memory_unused_bytes")),
            "swap": _size_if_known(host.get("swap_bytes")),
            "really free disk": _really_free_disk(host),
            "free huge pages": _free_of_total(host, "huge_bytes") if host["total"]["huge_bytes"] else None,
            "CPU model": host.get("cpu_model"),
            "vcpu factor": host["vcpu_factor"],
            "memory factor": f"{host.get('memory_factor', 1):g}",
            "disk factor": f"{host.get('disk_factor', 1):g}",
            "kept memory": format_size(host["keep_memory_bytes"]),
            "kept disk": format_size(host["keep_disk_bytes"]),
            "runtimes": ", ".join(host["runtimes"]),
        }
    )
    if host.get("gpus"):
        _print_gpus(host, wide=wide)


@app.command()
def preview(
    vcpus: options.Vcpus = None,
    memory: options.Memory = None,
    disk: options.Disk = None,
    volumes: options.Volumes = None,
    network: options.Network = None,
    dedicated: options.Dedicated = False,
    huge_pages: options.HugePages = False,
    runtime: options.Runtime = None,
    node: Annotated[list[str] | None, typer.Option(help="Only this host. For a booking it may be repeated.")] = None,
    selector: Selector = None,
    api: Api = None,
    json: Json = False,
    gpus: Annotated[int | None, typer.Option(metavar="N", help="GPUs of the instance, or on each node.")] = None,
    model: Annotated[
        str | None,
        typer.Option(
            "--gpu-model", "--model", metavar="MODEL", help="A GPU such as H100, or a MIG profile such as 1g.10gb."
        ),
    ] = None,
    start: booking_options.Start = None,
    until: Annotated[str | None, typer.Option(metavar="TIME", help=booking_options.UNTIL_HELP)] = None,
    nodes: booking_options.Nodes = None,
    binding: booking_options.Binding = None,
    site: booking_options.Site = None,
    pool: options.Pool = None,
) -> None:
    """Show where an instance or, with --until, a booking would be placed, and why not elsewhere.

    Exits with 1 if it fits nowhere. For a booking it then names the next free time.

    \b
    Examples:
      better-compute capacity preview --vcpus 16 --memory 64GiB --selector site=fra
      better-compute capacity preview --gpus 8 --gpu-model H100 --nodes 4 --from tomorrow --until 7d
    """
    request: dict[str, Any] = {
        "vcpus": vcpus,
        "memory_bytes": memory,
        "disk_bytes": disk,
        "volumes": volumes or None,
        "network": network,
        "dedicated": dedicated,
        "huge_pages": huge_pages,
        "pool": pool,
        "runtime": runtime,
        "selector": selector,
        "gpus": gpus,
        "model": model,
        "nodes": nodes,
        "binding": binding,
        "site": site,
    }
    if until is not None:
        request |= booking_options.parse_booking_period(start, until) | {
            "node_ids": expand_names(node) if node else None
        }
    elif start is not None or nodes is not None or binding is not None:
        raise typer.BadParameter("--from, --nodes and --binding are for a booking: give its end with --until")
    elif site is not None:
        raise typer.BadParameter(f"--site is for a booking: give its end with --until, or use --selector site={site}")
    elif node and len(node) > 1:
        raise typer.BadParameter("an instance has one host: give --node once, or choose several with --selector")
    elif node:
        request["node_id"] = node[0]
    answer = selector_hints.post(ApiClient.from_environment(api), "/v1/capacity/preview", drop_unset_fields(request))
    if json:
        output.print_json(answer)
    else:
        output.console.print(answer["text"])
        output.print_facts({node_id: " ".join(ids) for node_id, ids in answer.get("device_ids", {}).items()})
        output.print_facts({reason: node_names.fold(group["node_ids"]) for reason, group in answer["reasons"].items()})
    output.print_warnings(answer)
    if answer["node_id"] is None:
        raise typer.Exit(output.EXIT_FAILED)


def _explained(reason: str) -> str:
    return f"{reason} ({_EXPLANATIONS[reason]})" if reason in _EXPLANATIONS else reason


def _last_check(host: Mapping[str, Any]) -> str | None:
    last = host.get("last_check")
    return f"{findings.summary(last['checks'])}; {dated(last['checked_at'])}" if last else None


def _booking_facts(host: Mapping[str, Any]) -> dict[str, Any]:
    reason = host["booking_reason"]
    return {
        "bookings": host["bookings"],
        "takes no booking": _explained(reason) if reason and reason != host["reason"] else None,
        "free gpus": _free_of_total(host, "devices"),
    }


def _print_gpus(host: Mapping[str, Any], *, json: bool = False, wide: bool = False) -> None:
    if json:
        output.print_json(host)
        return
    output.print_table(
        ("gpu", "model", Column(name="state", text=True)),
        ((gpu["device_id"], gpu["model"], _gpu_state(gpu)) for gpu in host["gpus"]),
        empty="",
        wide=wide,
    )


def _gpu_state(gpu: Mapping[str, Any]) -> str:
    # Only the first holder is shown: the booking or the instance of the GPU's allocation, or else that allocation.
    holders = [f"{kind} {gpu[f'{kind}_id']}" for kind in ("booking", "instance", "allocation") if gpu[f"{kind}_id"]]
    if gpu.get("fault"):
        # A GPU with a fault may still work for the customer who has it. It is then billed as usual.
        usable_note = ["usable"] if holders and gpu.get("usable") else []
        return ", ".join([*holders[:1], *usable_note, f"out of service, {gpu['fault']}: {gpu['fault_message']}"])
    # `not_clean` says why the node cannot yet hand the GPU to the next customer.
    if gpu["not_clean"]:
        return f"not clean: {gpu['not_clean']}"
    # The UUID comes from NVIDIA's driver. Bookings need that driver, but passthrough to a VM does not.
    if not holders and gpu.get("uuid") == "":
        return "instances only: NVIDIA's driver does not have it"
    return holders[0] if holders else "free"


def _free_of_total(host: Mapping[str, Any], name: str) -> str:
    shown = format_size if name.endswith("_bytes") else str
    return f"{shown(host['free'][name])} of {shown(host['total'][name])}"


def _size_if_known(size_bytes: int | None) -> str | None:
    return None if size_bytes is None else format_size(size_bytes)


def _really_free_disk(host: Mapping[str, Any]) -> str | None:
    if host.get("disk_free_bytes") is None:
        return None
    return f"{format_size(host['disk_free_bytes'])} of {format_size(host['disk_size_bytes'])}"


def _state(host: Mapping[str, Any]) -> str:
    if host.get("lost"):
        return "lost"
    if host.get("draining"):
        return "draining" if host["instances"] else "drained"
    return str(host["reason"] or "ready")


def _problems(host: Mapping[str, Any]) -> list[str]:
    faults = sum(bool(gpu.get("fault")) for gpu in host.get("gpus", ()))
    out_of_service = f"{output.pluralize(faults, 'GPU')} out of service" if faults else ""
    return [host["shortage"], out_of_service, *(requirement["reason"] for requirement in host.get("lacks", ()))]


def _no_hosts_message(client: ApiClient) -> str:
    if client.get("/v1/me").get("owner") is not None:
        return (
            "a customer's token sees no hosts: `better-compute instances list` and `bookings list` show what is yours"
        )
    return "no node hosts instances: `better-compute capacity enable NODE` lets one"


def _print(
    hosts: Sequence[Mapping[str, Any]], *, json: bool, wide: bool = False, empty: str | Callable[[], str] = ""
) -> None:
    if json:
        output.print_json_lines(hosts)
        return
    resources = _RESOURCES | ({"devices": "gpus"} if any(host["total"]["devices"] for host in hosts) else {})
    output.print_table(
        (
            "node",
            Column(name="state", state=True),
            "instances",
            *(f"free {title}" for title in resources.values()),
            Column(name="shortage", text=True),
        ),
        (
            (
                host["node_id"],
                _state(host),
                "-" if host.get("lost") else host["instances"],
                *("-" if host.get("lost") else _free_of_total(host, name) for name in resources),
                ", ".join(filter(None, _problems(host))),
            )
            for host in hosts
        ),
        wide=wide,
        empty=empty,
    )
