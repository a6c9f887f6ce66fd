"""`better-compute nodes`: inspect and manage nodes, and provision their identities.

A node is a machine that runs the daemon `bcd`. Its session is its connection to a gateway of the control plane, and the
epoch numbers its sessions. Its standing is the list of its restrictions: revoked, quarantined or locked. Its spec is
its desired configuration. Its attestation is the result of verifying its signed status report.
"""

from __future__ import annotations

import json as json_module
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from bettercompute.cli import confirmation, node_groups, options, output
from bettercompute.cli.client import PAGE_ROWS, ApiClient, path_of
from bettercompute.cli.durations import format_age, parse_duration_ms
from bettercompute.cli.hardware import describe_bytes, describe_inventory, describe_machine
from bettercompute.cli.node_groups import NodeGroup
from bettercompute.cli.options import Api, Json, Wide
from bettercompute.cli.selector_hints import likely_label
from bettercompute.cli.tables import Column
from bettercompute.cli.times import dated, local, relative
from bettercompute.commit import describe_version
from bettercompute.errors import Refused
from bettercompute.text.quoting import describe_fields

CERTIFICATES_SHOWN = 3
COMMANDS_SHOWN = 10
FACTS_SHOWN = 50
# The bit for each restriction in the `flags` column of /v1/node-table.
_FLAGS: Final = {"revoked": 2, "quarantined": 4, "locked": 1}

app = typer.Typer(no_args_is_help=True, help="The fleet's nodes.")


def standing_of(node: dict[str, Any]) -> str:
    """Return the node's restrictions (revoked, quarantined, locked), or a dash if it may connect."""
    restrictions = [name for name in ("revoked", "quarantined") if node[name]]
    if node["lock"]:
        restrictions.append("locked")
    return ",".join(restrictions) or "-"


# The columns of `nodes list`, each with a function that reads its value from a node. Scripts rely on their order, so
# add new columns at the end.
LISTED: Final[Sequence[tuple[Column, Callable[[dict[str, Any]], object]]]] = (
    (Column(name="node"), lambda node: node["node_id"]),
    (Column(name="state", state=True), lambda node: node["state"]),
    (Column(name="standing", state=True), standing_of),
    (Column(name="site"), lambda node: node["site"]),
    (Column(name="role"), lambda node: node["role"]),
    (Column(name="daemon"), lambda node: output.cell(node["session"]["daemon_version"])),
    (Column(name="gateway"), lambda node: output.cell(node["session"]["gateway_id"])),
    (Column(name="epoch"), lambda node: node["session"]["epoch"]),
    (Column(name="seen"), lambda node: format_age(node["session"]["last_seen_age_ms"])),
    (Column(name="host"), lambda node: _host(node).get("hostname", "")),
    (Column(name="address"), lambda node: _host(node).get("address", "")),
    (Column(name="system"), lambda node: f"{_host(node).get('os_id', '')} {_host(node).get('os_version', '')}".strip()),
)


@app.command("list")
def list_nodes(
    api: Api = None,
    json: Json = False,
    state: Annotated[str | None, typer.Option(help="Only nodes in this state.")] = None,
    site: Annotated[str | None, typer.Option(help="Only nodes of this site.")] = None,
    selector: Annotated[
        str | None,
        typer.Option(help="Only nodes with these labels: gpu=h100,site!=x; also in (a,b), notin, key, !key."),
    ] = None,
    wide: Wide = False,
    ansible: Annotated[
        bool, typer.Option("--ansible", help="Print a dynamic inventory for Ansible, which connects through tunnels.")
    ] = False,
) -> None:
    """List nodes with their state, their host details, and when they were last seen."""
    output.check_one_format(json=json, ansible=ansible)
    filters = {"state": state, "site": site, "selector": selector}
    client = output.run(lambda: ApiClient.from_environment(api))
    nodes = chain.from_iterable(output.each(client.pages_ahead("/v1/nodes", limit=PAGE_ROWS, **filters)))
    if ansible:
        # Imported late, because it brings the tunnel client.
        from bettercompute.cli.ansible_inventory import inventory

        output.print_json(inventory(nodes, api=api))
        return
    if json:
        output.print_json_lines(nodes)
        return
    # `nodes` is lazy and stays unread here, because the table has a more compact route.
    output.print_table(
        [column for column, _ in LISTED],
        chain.from_iterable(output.each(_table_pages(client, filters))),
        order=("node", "state", "standing", "seen", "host", "address", "system", "site", "role", "daemon", "gateway"),
        wide=wide,
        empty=lambda: _empty_list_message(client, filters),
    )


def _table_pages(client: ApiClient, filters: dict[str, str | None]) -> Iterator[list[Sequence[object]]]:
    """Yield pages of rows with the columns of `LISTED`.

    An older control plane lacks the compact route /v1/node-table, so then the rows are built from full node objects.
    """
    try:
        for rows in client.pages_ahead("/v1/node-table", **filters):
            yield [_row_cells(row) for row in rows]
    except Refused as refusal:
        if refusal.reason != node_groups.UNKNOWN_ROUTE_REASON:
            raise
        for nodes in client.pages_ahead("/v1/nodes", limit=PAGE_ROWS, **filters):
            yield [[value(node) for _, value in LISTED] for node in nodes]


def _row_cells(row: Sequence[Any]) -> Sequence[object]:
    """Turn a row of /v1/node-table into the cells that `LISTED` would make from the full node."""
    node_id, state, flags, site, role, daemon, gateway, epoch, age_ms, host, address, os_id, os_version, *_ = row
    standing = ",".join(name for name, bit in _FLAGS.items() if flags & bit) if flags else "-"
    session = (daemon or "-", gateway or "-", epoch, format_age(age_ms))
    return (node_id, state, standing, site, role, *session, host, address, f"{os_id} {os_version}".strip())


def _host(node: dict[str, Any]) -> dict[str, str]:
    return node.get("host") or {}


def _empty_list_message(client: ApiClient, filters: dict[str, str | None]) -> str:
    if not any(filters.values()):
        fix = "create a join token with `better-compute join-tokens create`, then run `bcd join` on a machine"
        return f"no nodes: {fix}"
    parts = [f"site={filters['site']}" if filters["site"] else None, filters["selector"]]
    selector = ",".join(part for part in parts if part)
    typo_hint = output.run(lambda: likely_label(client, selector)) if selector else ""
    return f"no nodes match: {typo_hint or '`nodes list` without options shows all'}"


@app.command()
def show(node_id: str, api: Api = None, json: Json = False) -> None:
    """Show one node: its host, session, health, hardware and unfinished commands."""
    client = output.run(lambda: ApiClient.from_environment(api))
    node = output.run(lambda: client.get(path_of("nodes", node_id)))
    certificates = output.run(lambda: client.get(path_of("nodes", node_id, "certificates")))
    node |= {"identity_generation": certificates["identity_generation"], "certificates": certificates["items"]}
    if json:
        output.print_json(node)
        return
    _print_node(node)
    _print_commands(client, node_id)


def _daemon(version: str | None, software: dict[str, Any]) -> str | None:
    """Return the daemon's version, with its commit if the inventory's `software` section is up to date."""
    # Just after an upgrade the inventory is still that of the previous daemon.
    is_current = software.get("daemon_version") == version
    return version and describe_version(version, commit=software.get("daemon_commit", "") if is_current else "")


def _print_node(node: dict[str, Any]) -> None:
    session, inventory, host = node["session"], node["inventory"], _host(node)
    kernel = f"kernel {host['kernel']}" if host.get("kernel") else ""
    state_age = f" for {_since(node['state_changed_at'])}" if node["state_changed_at"] else ""
    state_reason = f" ({node['state_reason']})" if node["state_reason"] else ""
    output.print_facts(
        {
            "node": node["node_id"],
            "state": f"{node['state']}{state_age}{state_reason}",
            **standing_facts(node),
            "host": host.get("hostname"),
            "address": host.get("address"),
            "system": ", ".join(part for part in (host.get("os_name"), kernel) if part),
            "machine": describe_machine(inventory["system"]) if inventory.get("system") else None,
            "site": node["site"],
            "role": node["role"],
            "joined": dated(node["joined_at"]),
        }
    )
    age_ms = session["last_seen_age_ms"]
    output.print_facts(
        {
            "seen": "never: start `bcd node` on the machine" if age_ms is None else f"{format_age(age_ms)} ago",
            "gateway": session["gateway_id"],
            "connected": dated(session["connected_at"]),
            "disconnected": dated(session["disconnected_at"]) if node["state"] != "connected" else None,
            "from": session["peer_address"],
            "daemon": _daemon(session["daemon_version"], inventory.get("software") or {}),
            "epoch": session["epoch"],
            "boot": session["boot_id"],
            "journal": session["journal_id"],
            "capabilities": ", ".join(session["capabilities"]),
        },
        title="Session",
    )
    output.print_facts(_health(node), title="Health")
    _print_drivers(node.get("drivers", []))
    print_load(node)
    print_refusals(node["refusals"])
    print_inventory(inventory)
    custom_facts = inventory.get("facts", {}).get("facts", ())
    output.print_facts(
        {fact["name"]: fact.get("value") or "(empty)" for fact in custom_facts[:FACTS_SHOWN]}, title="Custom facts"
    )
    if len(custom_facts) > FACTS_SHOWN:
        output.note(f"  and {len(custom_facts) - FACTS_SHOWN} more: --json shows all")
    output.print_facts({label["key"]: label["value"] or "(empty)" for label in node["labels"]}, title="Labels")
    certificates = node["certificates"][:CERTIFICATES_SHOWN]
    output.print_facts({item["serial"]: _describe_certificate(item) for item in certificates}, title="Certificates")


def _describe_certificate(certificate: dict[str, Any]) -> str:
    reason = f" ({certificate['reason']})" if certificate["reason"] else ""
    validity = f"generation {certificate['identity_generation']}, until {dated(certificate['not_after'])}"
    restriction = f", only {', '.join(kinds)}" if (kinds := certificate.get("allowed_kinds")) else ""
    return f"{certificate['state']}{reason}, {validity}{restriction}"


def _health(node: dict[str, Any]) -> dict[str, object]:
    """Return the node's conditions whose status is not `false`, and the status of its attestation and its spec."""
    facts: dict[str, object] = {}
    # A condition names a possible problem, so the status "false" means healthy.
    for condition in node["conditions"]:
        if condition["status"] != "false":
            status = "" if condition["status"] == "true" else f" ({condition['status']})"
            detail = condition["message"] or condition["reason"] or "holds"
            facts[condition["type"]] = f"{detail}{status}, for {_since(condition['changed_at'])}"
    for unreadable in node["inventory"].get("facts", {}).get("unreadable", ()):
        facts[f"fact file {unreadable['what']}"] = unreadable["reason"]
    if not facts:
        facts["conditions"] = "none: no problem is known"
    facts["attested"] = (
        node["attestation"]
        + (f" ({node['attestation_reason']})" if node["attestation_reason"] else "")
        + (f", newest statement {relative(node['attested_at'])}" if node["attested_at"] else "")
    )
    if node["spec_generation"]:
        if node["applied_generation"] >= node["spec_generation"]:
            progress = "applied"
        else:
            progress = f"node is at {node['applied_generation']}: `specs show {node['node_id']}` says why"
        facts["spec"] = f"generation {node['spec_generation']}, {progress}"
    return facts


def _print_drivers(drivers: list[dict[str, Any]]) -> None:
    facts = {}
    for driver in drivers:
        methods = [*driver["methods"], *(f"{name} (destructive)" for name in driver["destructive_methods"])]
        facts[f"{driver['name']} {driver['version']}"] = ", ".join(methods) or "no methods"
    output.print_facts(facts, title="Drivers")


def print_load(node: dict[str, Any]) -> None:
    """Print the host's load. For a disconnected node, print the last known load and its age."""
    load = node.get("load")
    if not load:
        return
    age_suffix = "" if node["state"] == "connected" else f" {format_age(node['session']['last_seen_age_ms'])} ago"
    output.print_facts(
        {
            "load": f"{load['load1']:.2f}, {load['load5']:.2f}, {load['load15']:.2f} over 1, 5 and 15 minutes",
            "free memory": describe_bytes(load["available_memory_bytes"]) if load["available_memory_bytes"] else None,
            "uptime": format_age(load["uptime_ms"]) if load["uptime_ms"] else None,
        },
        title=f"Load{age_suffix}",
    )


def print_refusals(refusals: list[dict[str, Any]]) -> None:
    """Print how often the node refused a message from its gateway. With an honest gateway this is rare."""
    reasons: dict[str, list[str]] = {}
    for item in refusals:
        reasons.setdefault(item["what"], []).append(f"{item['reason']}, {item['count']} times")
    output.print_facts({what: "; ".join(counts) for what, counts in reasons.items()}, title="Refused")


def print_inventory(inventory: dict[str, Any]) -> None:
    """Print the hardware."""
    output.print_facts(
        describe_inventory(inventory) or {"inventory": "none yet: it comes with the first session"}, title="Hardware"
    )


def _print_commands(client: ApiClient, node_id: str) -> None:
    """Print the node's unfinished commands, the newest first."""
    found: dict[str, dict[str, Any]] = {}
    # The first release's API filters by one state at a time. Ask in lifecycle order, so that a command that advances
    # between two requests is not missed.
    for state in ("pending", "dispatched", "acked", "running"):
        page = output.run(partial(client.get, "/v1/commands", node_id=node_id, state=state, limit=COMMANDS_SHOWN + 1))
        found |= {item["id"]: item for item in page["items"]}
    commands = [found[command_id] for command_id in sorted(found, reverse=True)]
    output.print_facts(
        {
            item["id"]: f"{item['kind']}, {item['state']}, asked {format_age(item['age_ms'])} ago"
            for item in commands[:COMMANDS_SHOWN]
        },
        title="Commands",
    )
    if len(commands) > COMMANDS_SHOWN:
        output.note(f"  and more: better-compute commands list --node {node_id}")


def _since(moment: str) -> str:
    return relative(moment).removesuffix(" ago")


@app.command()
def events(
    node_id: str,
    limit: Annotated[int, typer.Option(min=1, help="How many recent events to show.")] = 50,
    api: Api = None,
    json: Json = False,
) -> None:
    """List events reported by a node, the newest last. Use `events` for control-plane events."""
    client = output.run(lambda: ApiClient.from_environment(api))
    items: list[dict[str, Any]] = []
    gaps: list[dict[str, Any]] = []
    before: str | None = None
    while len(items) < limit:
        query = {"limit": min(limit - len(items), 500), "before": before}
        page = output.run(partial(client.get, path_of("nodes", node_id, "events"), **query))
        items += page["items"]
        gaps = page["gaps"]
        before = page["next"]
        if before is None:
            break
    for gap in reversed(gaps):
        lost = f"events {gap['first_seq']} to {gap['last_seq']} of journal {gap['journal_id']} are lost"
        output.note(f"{lost}: the node dropped them before it could send them (noticed {relative(gap['noticed_at'])})")
    for event in reversed(items):
        if json:
            output.print_json(event)
            continue
        # A recovered event was sent again after the node's journal had been rolled back.
        marker = "  (recovered)" if event["recovered"] else ""
        if output.on_terminal():
            detail = output.one_line(describe_fields(event["payload"]))
            output.console.print(f"{local(event['at'])}  {event['type']}{marker}  {detail}".rstrip(), markup=False)
            continue
        payload = json_module.dumps(event["payload"], ensure_ascii=False)
        output.console.print(f"{event['at']}  {event['seq']}  {event['type']}{marker}  {payload}", markup=False)


@app.command()
def label(
    node_id: node_groups.Nodes = None,
    changes: Annotated[
        list[str] | None, typer.Argument(metavar="KEY=VALUE|KEY-...", help="Set a label, or remove it.")
    ] = None,
    api: Api = None,
    json: Json = False,
    node: options.Node = None,
    selector: options.Selector = None,
    all_nodes: options.AllNodes = False,
    dry_run: node_groups.DryRun = False,
    yes: confirmation.Yes = False,
) -> None:
    """Set or remove labels of nodes, which selectors match."""
    # If options select the nodes, or the first argument contains `=`, that argument is a label change and not a node.
    if node_id is not None and (node or selector is not None or all_nodes or "=" in node_id):
        changes = [node_id, *(changes or ())]
        node_id = None
    targets = node_groups.targets_of([node_id, *(node or ())], selector=selector, all_nodes=all_nodes)
    if not changes:
        output.fail("name a change: KEY=VALUE to set a label, KEY- to remove it", code=output.EXIT_USAGE)
    changes = [change.strip() for change in changes]
    pairs = [change.split("=", 1) for change in changes if "=" in change]
    new_labels = {key.strip(): value.strip() for key, value in pairs}
    removed = [change.removesuffix("-") for change in changes if "=" not in change]
    malformed = [change for change in changes if "=" not in change and not change.endswith("-")]
    if malformed:
        output.fail(f"{malformed[0]!r}: write KEY=VALUE to set a label, KEY- to remove it", code=output.EXIT_USAGE)
    client = output.run(lambda: ApiClient.from_environment(api))
    body = {"set": new_labels, "remove": removed}
    group = NodeGroup(targets=targets, dry_run=dry_run, yes=yes, json=json)
    if group.only_node is None:
        node_groups.change(client, "label", body, group, done="labelled")
        return
    answer = output.run(partial(client.patch, path_of("nodes", group.only_node, "labels"), body))
    if json:
        output.print_json(answer)
        return
    labels = ", ".join(f"{item['key']}={item['value']}" for item in answer["labels"])
    output.console.print(f"{answer['node_id']}: {labels or 'no labels'}", markup=False)


def standing_facts(node: dict[str, Any]) -> dict[str, str]:
    """Describe the restrictions on a node."""
    facts = {}
    if lock := node["lock"]:
        end = f"until {dated(lock['until'])}" if lock["until"] else "until it is unlocked"
        facts["locked"] = f"{end}, by {lock['by']}" + (f": {lock['reason']}" if lock["reason"] else "")
    if revoked := node["revoked"]:
        why = f": {revoked['reason']}" if revoked["reason"] else ""
        facts["revoked"] = f"{dated(revoked['at'])}, by {revoked['by']}{why}"
    if quarantined := node["quarantined"]:
        facts["quarantined"] = f"{dated(quarantined['at'])}: {quarantined['reason']}"
    return facts


@app.command()
def provision(
    node_id: str,
    out: Annotated[
        Path, typer.Option(help="The folder to write the identity into; created if missing, must be empty.")
    ],
    site: Annotated[str | None, typer.Option(help="The node's site. Default: the installation's.")] = None,
    role: Annotated[str, typer.Option(help="node, site, storage or ramdisk.")] = "node",
    replace: Annotated[
        bool, typer.Option(help="Take over an existing node's id; its certificates are revoked.")
    ] = False,
    api: Api = None,
    json: Json = False,
    kind: options.AllowedKinds = None,
) -> None:
    """Write a joined identity to disk, for an image or a test: `bcd node` imports the folder. The key is made here."""
    from bettercompute.cli.provisioning import write_identity

    written = output.run(
        lambda: write_identity(
            ApiClient.from_environment(api),
            node_id=node_id,
            site=site,
            role=role,
            replace=replace,
            out=out,
            allowed_kinds=kind or (),
        )
    )
    if json:
        output.print_json(written)
    else:
        output.console.print(f"{node_id}: identity written to {out}", markup=False)


@app.command()
def lock(
    node_id: node_groups.Nodes = None,
    ttl: Annotated[str | None, typer.Option(help="For how long: 30m, 24h, 7d. Default: until `nodes unlock`.")] = None,
    reason: Annotated[str, typer.Option("--why", "--reason", help="Why, for the node's log and the audit log.")] = "",
    api: Api = None,
    json: Json = False,
    node: options.Node = None,
    selector: options.Selector = None,
    all_nodes: options.AllNodes = False,
    dry_run: node_groups.DryRun = False,
    yes: confirmation.Yes = False,
) -> None:
    """Disconnect nodes and refuse new sessions. Their certificates stay valid, their commands wait."""
    targets = node_groups.targets_of([node_id, *(node or ())], selector=selector, all_nodes=all_nodes)
    body = {"ttl_ms": None if ttl is None else parse_duration_ms(ttl, option="--ttl"), "reason": reason}
    client = output.run(lambda: ApiClient.from_environment(api))
    group = NodeGroup(targets=targets, dry_run=dry_run, yes=yes, json=json)
    if group.only_node is None:
        node_groups.change(client, "lock", body, group, done="locked")
    else:
        _print_standing(output.run(partial(client.post, path_of("nodes", group.only_node, "lock"), body)), json=json)


@app.command()
def unlock(
    node_id: node_groups.Nodes = None,
    api: Api = None,
    json: Json = False,
    node: options.Node = None,
    selector: options.Selector = None,
    all_nodes: options.AllNodes = False,
    dry_run: node_groups.DryRun = False,
    yes: confirmation.Yes = False,
) -> None:
    """Lift the locks of nodes; they reconnect within a minute."""
    targets = node_groups.targets_of([node_id, *(node or ())], selector=selector, all_nodes=all_nodes)
    client = output.run(lambda: ApiClient.from_environment(api))
    group = NodeGroup(targets=targets, dry_run=dry_run, yes=yes, json=json)
    if group.only_node is None:
        node_groups.change(client, "unlock", {}, group, done="unlocked")
    else:
        _print_standing(output.run(partial(client.delete, path_of("nodes", group.only_node, "lock"))), json=json)


@app.command()
def revoke(
    node_id: str,
    reason: Annotated[str, typer.Option("--why", "--reason", help="Why, for the node's log and the audit log.")] = "",
    api: Api = None,
    json: Json = False,
) -> None:
    """Revoke a node's certificates, close its session and cancel unsent commands. It needs a new token to rejoin."""
    ended = output.run(
        lambda: ApiClient.from_environment(api).post(path_of("nodes", node_id, "revoke"), {"reason": reason})
    )
    _print_ended(ended, "revoked", json=json)


@app.command()
def forget(
    node_id: str,
    reason: Annotated[str, typer.Option("--why", "--reason", help="Why, for the audit log.")] = "",
    api: Api = None,
    json: Json = False,
) -> None:
    """Remove a node that is gone permanently and has no session. Its commands end."""
    ended = output.run(lambda: ApiClient.from_environment(api).delete(path_of("nodes", node_id), reason=reason))
    _print_ended(ended, "forgotten", json=json)


def _print_standing(node: dict[str, Any], *, json: bool) -> None:
    if json:
        output.print_json(node)
        return
    facts = "; ".join(f"{name} {words}" for name, words in standing_facts(node).items())
    output.console.print(f"{node['node_id']}: {output.one_line(facts) or 'free to connect'}", markup=False)


def _print_ended(result: dict[str, Any], past_verb: str, *, json: bool) -> None:
    if json:
        output.print_json(result)
        return
    counts = {
        ("certificate", "revoked"): len(result["revoked_serials"]),
        ("command", "cancelled"): result["commands_cancelled"],
        ("command", "failed"): result["commands_failed"],
    }
    words = ", ".join(
        f"{output.pluralize(count, thing)} {outcome}" for (thing, outcome), count in counts.items() if count
    )
    output.console.print(f"{result['node_id']}: {past_verb}" + (f"; {words}" if words else ""), markup=False)
