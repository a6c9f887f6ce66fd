"""How `better-compute machines check` and `machines show` print the verdicts of a check.

A check tests a physical machine's hardware, and a verdict is the result of one test. Checks run as a rollout, a job
that works through many machines and calls them its nodes. With `--record`, the raw requests to the hardware and its
responses are saved in a file for a bug report.
"""

from __future__ import annotations

from collections import Counter
from datetime import datetime
from pathlib import Path
from typing import Any

import typer

from bettercompute.cli import output, recording, rollouts
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.times import dated

__all__: list[str] = []

_RECORDED_KINDS = ("bmc.status", "bmc.power", "boot.cleanUp", "machine.check")
_RECORDINGS_PER_PAGE = 20
_STYLES = {"ok": "", "warning": "yellow", "failed": "red", "skipped": "dim"}


def print_verdicts_and_exit(
    client: ApiClient, rollout: dict[str, Any], *, json: bool, record: Path | None = None
) -> None:
    """Print the verdicts that a rollout has reached and its outcome, and exit with the matching code."""
    nodes = list(output.each(client.pages(f"{path_of('rollouts', rollout['rollout_id'])}/nodes")))
    for node in nodes:
        node["check"] = _check_of(client, node, rollout_id=rollout["rollout_id"])
        if node["check"] and not json:
            print_check(node["node_id"], node["check"], all_lines=len(nodes) == 1)
    if record:
        _write_recording(record, client, rollout, nodes)
    if not json:
        rollouts.finish(client, rollout, json=False)
        return
    output.print_json(rollout | {"machines": nodes})
    if rollout["state"] != "succeeded":
        raise typer.Exit(output.EXIT_FAILED)


def _check_of(client: ApiClient, node: dict[str, Any], *, rollout_id: str) -> dict[str, Any] | None:
    """Return the check that this rollout has made of a machine, or None if it is unfinished or no longer stored."""
    if node["state"] not in {"succeeded", "failed"} or node["reason"] == "machine-removed":
        return None
    # The API returns only a machine's latest check, which may belong to another rollout.
    check: dict[str, Any] | None = client.get(path_of("machines", node["node_id"]))["check"]
    return check if check and check["rollout_id"] == rollout_id else None


def _write_recording(record: Path, client: ApiClient, rollout: dict[str, Any], nodes: list[dict[str, Any]]) -> None:
    machines = [
        client.get(path_of("machines", node["node_id"])) for node in nodes if node["reason"] != "machine-removed"
    ]
    verdicts: list[dict[str, Any]] = [
        {key: node[key] for key in ("node_id", "state", "reason", "message")}
        | {"checks": node["check"]["checks"] if node["check"] else []}
        for node in nodes
    ]
    commands = _recorded_commands(client, machines, since=datetime.fromisoformat(rollout["created_at"]))
    names = [node["node_id"] for node in nodes]
    recording.write(record, client, check="machines check", commands=commands, verdicts=verdicts, names=names)


def _recorded_commands(client: ApiClient, machines: list[dict[str, Any]], *, since: datetime) -> list[dict[str, Any]]:
    """Return the commands that a check has sent to these machines' BMCs and ramdisks, each under its machine's name."""
    name_by_mac_or_node = {machine[key]: machine["name"] for machine in machines for key in ("mac", "ramdisk_node")}
    found = []
    for kind in _RECORDED_KINDS:
        # Commands are listed newest first.
        for command in client.pages("/v1/commands", kind=kind, limit=_RECORDINGS_PER_PAGE):
            if datetime.fromisoformat(command["created_at"]) < since:
                break
            # A BMC command runs on the site agent, so only the MAC address in its payload identifies the machine.
            # Without a MAC address, use the node that ran the command, which is the machine's ramdisk.
            request = command["payload"].get("bmc", command["payload"])  # some kinds nest it under `bmc`
            machine_identity = request.get("machine", {})
            has_mac = "mac_addresses" in machine_identity
            mac_or_node = machine_identity["mac_addresses"][0] if has_mac else command["node_id"]
            if request.get("record") and mac_or_node in name_by_mac_or_node:
                found.append(command | {"node_id": name_by_mac_or_node[mac_or_node]})
    return sorted(found, key=lambda command: (command["node_id"], command["id"]))


def print_check(name: str, check: dict[str, Any], *, all_lines: bool = True) -> None:
    """Print a machine's verdicts, or only its failures and warnings, and a line that sums them up."""
    for verdict in check["checks"]:
        if all_lines or verdict["outcome"] in {"failed", "warning"}:
            detail = ": ".join(filter(None, (verdict["subject"], verdict["reason"], verdict["message"])))
            line = f"{verdict['outcome']:<8} {verdict['name']:<14} {output.one_line(detail)}"
            output.console.print(line, style=_STYLES.get(verdict["outcome"]), markup=False, soft_wrap=True)
    counts = Counter(verdict["outcome"] for verdict in check["checks"])
    tally = ", ".join(f"{counts[outcome]} {outcome}" for outcome in _STYLES if counts[outcome])
    consequence = {
        "failed": "; it is not rented out until a check passes, or an admin gives --clear-failure",
        "cleared": f"; {check['cleared_by']} has cleared the failure",
    }.get(check["outcome"], "")
    verb = "passed" if check["outcome"] == "passed" else "failed"
    if verb == "passed" and any(verdict["reason"] == "burn-in-incomplete" for verdict in check["checks"]):
        verb = "has not completed"
    summary = f"{name} {verb} its check, {dated(check['checked_at'])}: {tally}{consequence}"
    output.console.print(output.one_line(summary), markup=False, soft_wrap=True)
