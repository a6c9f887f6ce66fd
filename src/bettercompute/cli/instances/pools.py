"""`better-compute pools`: the Ceph pools that hold shared disks. Also `capacity pool`.

A pool's agents are the nodes with the role `storage`, which manage its disks and keys in Ceph. A check tests the pool
from each agent and each host, and each test result is a finding. To fence a host is to cut it off from Ceph, so that
its VMs can safely restart on other hosts.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Annotated, Any, Final

import typer

from bettercompute.cli import output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.confirmation import Yes, confirm, should_prompt
from bettercompute.cli.exit_codes import EXIT_FAILED
from bettercompute.cli.instances import moves, options
from bettercompute.cli.instances.changes import remove_each, send_each
from bettercompute.cli.instances.options import NoWait, drop_unset_fields, split_comma_values
from bettercompute.cli.options import Api, Json, Wide
from bettercompute.cli.tables import Column
from bettercompute.cli.times import local
from bettercompute.cli.waiting import deadline, poll_until
from bettercompute.errors import Refused, Unavailable
from bettercompute.text.quantities import format_duration, format_size, parse_duration_ms

__all__: list[str] = []

app = typer.Typer(no_args_is_help=True, help="Storage pools: shared disks on Ceph.")

_CHECK_MS: Final = 5 * 60_000
_MIGRATION_MS: Final = 60 * 60_000
_AGENT_HELP: Final = "A node with the role storage; may be repeated."
_FAILOVER_HELP: Final = "Fence a dead host, and restart its VMs on others."
_FAILOVER_WAIT: Final = typer.Option(
    parser=parse_duration_ms,
    metavar="DURATION",
    help="Fence an offline host once it has had no disk open for this long. A new pool has 20s, the minimum.",
)
_WRITEBACK_HELP: Final = "Cache writes on hosts, from each VM's next start. A failover then keeps only flushed writes."
_SHARED_LIMITS_HELP: Final = "Apply --disk-iops and --disk-rate to all disks of a VM together, from its next start."
_SIZE: Final = typer.Option("--size", parser=options.size, metavar="SIZE", help="How much may be sold, e.g. 40TiB.")
_Name = Annotated[str, typer.Argument(help="As `pools list` shows it.")]


@app.command()
def add(
    name: Annotated[str, typer.Argument(help="The name for --pool, such as fast.")],
    agent: Annotated[list[str], typer.Option(metavar="NODE", help=_AGENT_HELP)],
    ceph_pool: Annotated[str, typer.Option(metavar="NAME", help="An existing RBD pool of the agents' cluster.")],
    size: Annotated[int, _SIZE],
    failover: Annotated[bool, typer.Option("--failover", help=_FAILOVER_HELP)] = False,
    failover_wait: Annotated[int | None, _FAILOVER_WAIT] = None,
    writeback: Annotated[bool | None, typer.Option("--writeback", help=_WRITEBACK_HELP)] = None,
    shared_limits: Annotated[bool | None, typer.Option("--shared-limits", help=_SHARED_LIMITS_HELP)] = None,
    _wait: NoWait = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Add a storage pool, and check it. Exits with 1 if the check fails.

    \b
    Example:
      better-compute pools add fast --agent storage-1 --agent storage-2 --ceph-pool guests --size 40TiB
    """
    client = ApiClient.from_environment(api)
    request = {
        "name": name,
        "agents": split_comma_values(agent),
        "ceph_pool": ceph_pool,
        "size_bytes": size,
        "failover": failover,
    }
    request |= drop_unset_fields(
        {"writeback": writeback, "shared_limits": shared_limits, "failover_wait_ms": failover_wait}
    )
    name = client.post("/v1/pools", request)["name"]
    check_result = _wait_for_check(client, name)  # adding a pool starts its first check
    added = client.get(path_of("pools", name))
    _show(added if json else added | {"findings": []}, json=json)  # the findings are printed below
    for finding in check_result["findings"]:
        if finding["outcome"] in {"failed", "warning"}:
            output.note(_finding_line(finding))
    # `cluster_id` is set once an agent has reached Ceph. Until then, the hint is to repeat `pools add`.
    if not _has_passed(check_result):
        output.note(
            f"next: better-compute pools {'check' if added['cluster_id'] else 'add'} {name}, once that is fixed"
        )
        raise typer.Exit(EXIT_FAILED)
    if not json:
        output.note(f"next: better-compute capacity pool HOST {name} --address ADDRESS")


@app.command("set")
def set_pool(
    name: _Name,
    agent: Annotated[list[str] | None, typer.Option(metavar="NODE", help=f"{_AGENT_HELP} They replace all.")] = None,
    size: Annotated[int | None, _SIZE] = None,
    failover: Annotated[bool | None, typer.Option(help=_FAILOVER_HELP)] = None,
    failover_wait: Annotated[int | None, _FAILOVER_WAIT] = None,
    writeback: Annotated[bool | None, typer.Option(help=_WRITEBACK_HELP)] = None,
    shared_limits: Annotated[bool | None, typer.Option(help=_SHARED_LIMITS_HELP)] = None,
    _wait: NoWait = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Change a pool's settings.

    \b
    Example:
      better-compute pools set fast --size 60TiB
    """
    switches = {"failover": failover, "writeback": writeback, "shared_limits": shared_limits}
    request = drop_unset_fields(
        {"agents": split_comma_values(agent), "size_bytes": size, "failover_wait_ms": failover_wait, **switches}
    )
    if not request:
        raise typer.BadParameter("nothing to change: give an option, such as --size 60TiB; --help lists them")
    _show(ApiClient.from_environment(api).patch(path_of("pools", name), request), json=json)


@app.command("list")
def list_pools(api: Api = None, json: Json = False, wide: Wide = False) -> None:
    """List storage pools, and how much of each is sold."""
    found = ApiClient.from_environment(api).pages("/v1/pools")
    if json:
        output.print_json_lines(found)
        return
    columns = ["name", "state", "sold", "size", "disks", "hosts", "failover", "ceph pool"]
    facts = (_facts(listed_pool) | {"hosts": len(listed_pool["hosts"])} for listed_pool in found)
    rows = ([fact[column] for column in columns] for fact in facts)
    output.print_table(columns, rows, wide=wide, empty="no pools: `better-compute pools add` adds one")


@app.command()
def show(name: _Name, api: Api = None, json: Json = False) -> None:
    """Show a pool with its agents, its hosts, what waits, and what its last check has found."""
    _show(ApiClient.from_environment(api).get(path_of("pools", name)), json=json)


@app.command()
def scan(name: _Name, api: Api = None, json: Json = False) -> None:
    """After a restore of the database, adopt what the storage agents have recorded. Repeat it if it fails."""
    client, path = ApiClient.from_environment(api), path_of("pools", name, "scan")
    # Each request continues the scan. A `message` says why it cannot go on.
    found = poll_until(
        lambda: client.post(path, {}),
        lambda latest: latest["scanned"] or latest["message"],
        until_s=deadline(_CHECK_MS),
    )
    if not found["scanned"]:
        why = output.one_line(found["message"]) or "it has many disks"
        output.fail(f"the scan of {name} has not finished ({why}): run it again, and it goes on where it was")
    output.print_done("name", name, "scanned", json=json)


@app.command()
def check(name: _Name, api: Api = None, json: Json = False, wide: Wide = False) -> None:
    """Try a pool from each agent and each host, with real keys. Exits with 1 if something fails."""
    client = ApiClient.from_environment(api)
    client.post(path_of("pools", name, "check"), {})
    found = _wait_for_check(client, name)
    if json:
        output.print_json(found)
    else:
        columns: list[str | Column] = [
            "node",
            "check",
            Column(name="outcome", state=True),
            Column(name="message", text=True),
        ]
        rows = ([finding[key] for key in ("node_id", "name", "outcome", "message")] for finding in found["findings"])
        output.print_table(columns, rows, wide=wide, empty="nothing was checked")
    if not _has_passed(found):
        raise typer.Exit(EXIT_FAILED)


@app.command("rotate-keys")
def rotate_keys(name: _Name, yes: Yes = False, api: Api = None, json: Json = False) -> None:
    """Replace the Ceph keys of a pool's VMs, and restart none. Exits with 1 if a VM keeps its old keys.

    A running QEMU cannot take another key, so the VMs migrate live, one at a time. Each gets new keys on its new host.
    """
    client = ApiClient.from_environment(api)
    name = client.get(path_of("pools", name))["name"]
    ids = [instance["instance_id"] for instance in client.pages("/v1/instances") if instance["pool"] == name]
    if ids and should_prompt(yes=yes):
        confirm(f"This migrates {output.pluralize(len(ids), 'VM')} of the pool {name} to other hosts.")
    # Check first: the check creates new keys, and so finds the hosts whose Ceph client is too old to read them.
    client.post(path_of("pools", name, "check"), {})
    for finding in _wait_for_check(client, name)["findings"]:
        if finding["outcome"] == "failed":
            output.note(_finding_line(finding))

    def rotate(instance_id: str) -> bool:
        found, problem = moves.move_without_restart(client, instance_id, wait_ms=_MIGRATION_MS)
        if json:
            output.print_json({key: found[key] for key in ("instance_id", "name", "node_id")} | {"problem": problem})
        elif problem:
            output.print_error(problem)
        else:
            output.console.print(f"{found['name']}: has new keys, on {found['node_id']}")
        return not problem

    rotated, _ = send_each(ids, rotate)  # a VM whose request failed has no item in `rotated`
    if unchanged_count := len(ids) - sum(rotated):
        fix = "migrate each with `better-compute instances move`, or see docs/storage/keys.md"
        output.fail(f"the keys of {output.pluralize(unchanged_count, 'VM')} are unchanged: {fix}")
    if not json:
        output.console.print(f"{name}: rotated the keys of {output.pluralize(len(ids), 'VM')}")


@app.command()
def remove(
    name: Annotated[list[str], typer.Argument(help="One or several.")],
    _wait: NoWait = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Forget pools that have no disks. Nothing changes in Ceph."""
    remove_each(ApiClient.from_environment(api), "pools", name, json=json)


def pool(
    node: Annotated[str, typer.Argument(help="The host.")],
    name: Annotated[str, typer.Argument(metavar="POOL", help="As `pools list` shows it.")],
    address: Annotated[str, typer.Option(help="The IP address from which it reaches Ceph, or `none`.")],
    _wait: NoWait = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Give a host a storage pool, or take it away. Its keys work only from that IP address.

    \b
    Example:
      better-compute capacity pool host-1 fast --address 10.0.9.11
    """
    client = ApiClient.from_environment(api)
    if address.lower() == "none":
        client.delete(path_of("capacity", node, "pools", name))
        output.print_done("node_id", node, f"no longer uses the pool {name}", json=json)
        return
    host = client.post(path_of("capacity", node, "pools"), {"pool": name, "address": address})
    if json:
        output.print_json(host)
    else:
        output.console.print("{node_id}: uses the pool {pool} from {address}".format_map(host))
    for finding in client.get(path_of("pools", host["pool"], "check"))["findings"]:
        if finding["node_id"] == host["node_id"] and finding["outcome"] != "ok":
            output.note(f"warning: {output.one_line(finding['message'])}")


@app.command()
def fences(api: Api = None, json: Json = False, wide: Wide = False) -> None:
    """List the hosts that were fenced, why, and where their VMs went."""
    found = ApiClient.from_environment(api).pages("/v1/fences")
    if json:
        output.print_json_lines(found)
        return
    columns = ["host", "state", "since", "why", "VMs", "waits for"]
    output.print_table(columns, map(_fence_row, found), wide=wide, empty="no host was fenced")


def memberships(client: ApiClient, node_ids: Collection[str]) -> list[Mapping[str, Any]]:
    """Return these hosts' pool memberships. They are only used for hints, so an API error gives an empty list."""
    try:
        return [
            host
            for listed_pool in client.pages("/v1/pools")
            for host in listed_pool["hosts"]
            if host["node_id"] in node_ids
        ]
    except Refused, Unavailable:
        return []


def _fence_row(fence: Mapping[str, Any]) -> list[str]:
    waiting = next((instance["message"] for instance in fence["instances"] if instance["message"]), "")
    return [
        fence["node_id"],
        fence["state"],
        local(fence["lifted_at"] or fence["fenced_at"] or fence["begun_at"]),
        f"forced by {fence['forced_by']}: {fence['why']}" if fence["forced_by"] else fence["why"],
        ", ".join(
            f"{instance['name']} to {instance['node_id']}" if instance["node_id"] else f"{instance['name']} waits"
            for instance in fence["instances"]
        ),
        waiting or fence["message"],
    ]


def _wait_for_check(client: ApiClient, name: str) -> Any:
    """Wait for the pool's running check, and return its result, which is incomplete after a timeout."""
    path = path_of("pools", name, "check")
    found = poll_until(lambda: client.get(path), lambda latest: latest["done"], until_s=deadline(_CHECK_MS))
    if not found["done"]:
        output.note("an agent or a host has not answered: see `better-compute commands list`, and its log")
    return found


def _finding_line(finding: Mapping[str, Any]) -> str:
    return output.one_line(": ".join(filter(None, (finding["outcome"], finding["node_id"], finding["message"]))))


def _has_passed(check_result: Mapping[str, Any]) -> bool:
    return bool(check_result["done"]) and all(finding["outcome"] != "failed" for finding in check_result["findings"])


def _show(found: Mapping[str, Any], *, json: bool) -> None:
    if json:
        output.print_json(found)
    else:
        output.print_facts(_facts(found))


def _facts(found: Mapping[str, Any]) -> dict[str, Any]:
    """Return the lines of `pools show` by label, from a pool as the API returns it. `pools list` uses some of them."""

    def remark(node: Mapping[str, Any]) -> str:
        if node.get("fenced"):
            return " (fenced)"
        return "" if node["connected"] else " (offline)"

    is_reached = bool(found["cluster_id"])  # it is null until an agent has reached Ceph
    fullness = found["fullness"]  # "unknown", "ok", "nearfull" or "full"
    wait_ms = found.get("failover_wait_ms")
    ceph_usage = f"{format_size(found['used_bytes'])} used, {format_size(found['available_bytes'])} free"
    if not is_reached:
        state = "unreached"
    elif found["problems"] and fullness == "ok":  # `problems` says why work is held up
        state = "waiting"
    else:
        state = fullness
    return {
        "name": found["name"],
        "state": state,
        "problems": "\n".join(map(output.one_line, found["problems"])),
        "last check": "\n".join(map(_finding_line, found["findings"])),
        "size": format_size(found["size_bytes"]),
        "sold": format_size(found["sold_bytes"]),
        "disks": found["disks"],
        "deleted disks": format_size(found["deleted_bytes"]) if found["deleted_bytes"] else "",
        "for backups": format_size(found["backup_bytes"]) if found["backup_bytes"] else "",
        "free": format_size(found["free_bytes"]),  # what can still be sold, whatever is free in Ceph
        "failover": "on" if found["failover"] else "off",
        "failover wait": format_duration(wait_ms) if found["failover"] and wait_ms else "",
        "cache": "writeback" if found.get("writeback") else "",
        "disk limits": "shared by a VM's disks" if found.get("shared_limits") else "",
        "agents": "\n".join(member["node_id"] + remark(member) for member in found["agents"]),
        "hosts": "\n".join(f"{member['node_id']}  {member['address']}{remark(member)}" for member in found["hosts"]),
        "ceph pool": found["ceph_pool"],
        "in ceph": ceph_usage if is_reached else "",
        "ceph version": found["ceph_version"],
        "cluster": found["cluster_id"],
        "monitors": ", ".join(found["monitors"]),
    }
