"""`better-compute capacity check`: test whether nodes can run instances and pass GPUs through to them.

The quick check is the command `capacity.check`, which each node's agent (`bcd`) runs. The full check (`--full`) then
tests each host through the API, as a customer would. A finding is the outcome of one test, and a node's result lists
its findings under `checks`.
"""

from __future__ import annotations

import shutil
from collections.abc import Mapping
from typing import Annotated, Any, Final

import typer

from bettercompute.capacity import findings
from bettercompute.cli import output, recording, selector_hints
from bettercompute.cli.client import ApiClient
from bettercompute.cli.durations import parse_duration_ms
from bettercompute.cli.exit_codes import EXIT_INCOMPLETE
from bettercompute.cli.instances import options
from bettercompute.cli.instances.options import drop_unset_fields
from bettercompute.cli.options import Api, Json, Selector, Wide
from bettercompute.cli.tables import Column
from bettercompute.text.quoting import shown

__all__: list[str] = []

_CHECK_BEGINS_WITHIN_MS: Final = 30_000
_SKIPPABLE: Final = ("address", "backup", "migration", "gpu", "nvidia-smi")


def _full_option(name: str, help_text: str, **settings: Any) -> Any:
    return typer.Option(name, help=f"With --full: {help_text}", **settings)


def check(
    nodes: options.Nodes = None,
    selector: Selector = None,
    api: Api = None,
    json: Json = False,
    wide: Wide = False,
    full: Annotated[bool, typer.Option("--full", help="Also do what a customer will do, with a test VM.")] = False,
    image: Annotated[str | None, _full_option("--image", "the image. Default: the first Linux image.")] = None,
    network: Annotated[
        str | None, _full_option("--network", "the network. Default: one with public addresses.")
    ] = None,
    user: Annotated[str | None, _full_option("--user", "the account for SSH. Default: the image's.")] = None,
    memory: Annotated[
        int | None, _full_option("--memory", "the VM's memory. Default: 1GiB.", parser=options.size, metavar="SIZE")
    ] = None,
    disk: Annotated[
        int | None, _full_option("--disk", "the VM's disk. Default: 10GiB.", parser=options.size, metavar="SIZE")
    ] = None,
    skip: Annotated[
        list[str] | None, _full_option("--skip", f"leave these out: {', '.join(_SKIPPABLE)}.", metavar="STEPS")
    ] = None,
    step_timeout: Annotated[
        int | None,
        _full_option(
            "--step-timeout", "the limit for each step. Default: 10m.", parser=parse_duration_ms, metavar="DURATION"
        ),
    ] = None,
    record: recording.Record = None,
) -> None:
    """Test whether nodes can run instances and hand GPUs over.

    It boots a tiny VM, sends packets through the firewall both ways, and resets one free GPU. It works before and
    after `capacity enable`, downloads nothing and disturbs no customer. Exits with 1 on a fault.

    With --full it then boots your own image, logs in at the VM's address, backs it up, restores it, migrates it live,
    and gives each free GPU to two guests in turn. That needs the role admin and ssh, and bills nothing. It exits
    with 4 if it could not try something that --skip does not name.

    \b
    Examples:
      better-compute capacity check host-1
      better-compute capacity check host-1 --full --image debian-13 --skip migration
    """
    from bettercompute.cli.run import wait_for_batch

    targets = options.node_target_fields(nodes, selector)
    full_options = drop_unset_fields(
        {"image": image, "network": network, "user": user, "memory_bytes": memory, "disk_bytes": disk}
    )
    skipped = options.split_comma_values(text.lower() for text in skip) if skip else None
    full_options |= drop_unset_fields({"skip": skipped, "wait_ms": step_timeout})
    _validate_full_options(full_options, full=full)
    payload = {"record": True} if record else None
    request = drop_unset_fields({"nodes": targets.get("node_ids"), "selector": selector, "payload": payload})
    client = ApiClient.from_environment(api)
    batch = selector_hints.post(
        client, "/v1/commands", request | {"kind": "capacity.check", "not_after_ms": _CHECK_BEGINS_WITHIN_MS}
    )
    commands = list(wait_for_batch(client, batch, quiet=True))
    results = [_result_of(command) for command in commands]
    if full:
        results = [_with_full_check(api, result, full_options) for result in results]
    if json:
        output.print_json_lines(results)
    else:
        output.print_table(
            ("node", "check", "runtime", Column(name="outcome", state=True), Column(name="remark", text=True)),
            (
                (result["node_id"], finding["name"], finding["runtime"], finding["outcome"], _remark(finding))
                for result in results
                for finding in result["checks"]
            ),
            wide=wide,
            empty="",
        )
        # Print the whole message of each problem below the table, which would cut off the suggested fix.
        for result in results:
            for finding in result["checks"]:
                if finding["outcome"] in ("failed", "warning"):
                    output.note(f"{result['node_id']}: {finding['message']}")
            if full:
                _print_summary(result)
    # `--record FILE` saves the nodes' hardware queries and their responses, for a bug report.
    if record:
        names = [result["node_id"] for result in results]
        recording.write(record, client, check="capacity check", commands=commands, verdicts=results, names=names)
    if not all(result["ok"] for result in results):
        # A full check that has found no fault is also not `ok` if it has left a step untried.
        has_failed = not full or any(result["outcome"] == findings.FAILED for result in results)
        raise typer.Exit(output.EXIT_FAILED if has_failed else EXIT_INCOMPLETE)


def _validate_full_options(full_options: Mapping[str, Any], *, full: bool) -> None:
    if full_options and not full:
        named = "--image, --network, --user, --memory, --disk, --skip and --step-timeout"
        raise typer.BadParameter(f"{named} need --full: add it")
    if unknown := [name for name in full_options.get("skip", ()) if name not in _SKIPPABLE]:
        raise typer.BadParameter(f"--skip cannot leave out {shown(unknown[0])}: choose from {', '.join(_SKIPPABLE)}")
    if full and not shutil.which("ssh"):
        raise typer.BadParameter("--full logs in with ssh, which is not installed here: install OpenSSH's client")


def _with_full_check(api: str | None, result: Mapping[str, Any], full_options: Mapping[str, Any]) -> dict[str, Any]:
    """Run the full check, and merge its findings into the quick check's result.

    A skipped step of the full check makes the result incomplete, unless `--skip` names it. A skipped test of the quick
    check does not, because the quick check skips only tests that do not apply to the host.
    """
    from bettercompute.cli.instances import full_check

    quick_problems = [
        finding for finding in result["checks"] if finding["outcome"] in (findings.FAILED, findings.WARNING)
    ]
    check_options = full_check.FullCheckOptions(**full_options)
    full_findings = full_check.run(api, result["node_id"], check_options, faults=quick_problems)
    combined = [*quick_problems, *full_findings]
    required = [finding for finding in combined if not check_options.allows_skipping(finding)]
    # After `--skip gpu` on a sound host, `ok` is true and so the exit code is 0, but `outcome` and `summary` still say
    # that a step was skipped.
    return {
        **result,
        "ok": result["ok"] and findings.outcome_of(required) == findings.OK,
        "checks": [*result["checks"], *full_findings],
        "outcome": findings.outcome_of(combined) if result["ok"] else findings.FAILED,
        "summary": findings.summary(combined),
        "not_tried": [finding for finding in required if finding["outcome"] == findings.SKIPPED],
    }


def _print_summary(result: Mapping[str, Any]) -> None:
    for finding in result["not_tried"]:
        # `no-login`: the step needs an SSH login to the test VM, and an earlier step did not provide one.
        if finding["reason"] != "no-login":
            output.note(f"{result['node_id']}: {finding['name']} was not tried: {finding['message']}")
    output.console.print(f"{result['node_id']}: {result['summary']}", markup=False)


def _result_of(command: Mapping[str, Any]) -> dict[str, Any]:
    """Return a node's result from its command. A command that failed without findings gets one that says why."""
    empty = dict.fromkeys(("name", "runtime", "outcome", "reason", "message"), "")
    checks = [empty | finding for finding in (command.get("result") or {}).get("checks", ())]
    is_ok = command["state"] == "succeeded"
    if not is_ok and not checks:
        reason = command.get("reason") or command["state"]
        message = command.get("message") or f"the check is {command['state']}"
        if reason == "rejected-unsupported":
            message = "its bcd is too old for this check: upgrade it"
        elif command["state"] in ("expired", "pending"):
            message = f"the check has not reached it: see `better-compute commands why {command['id']}`"
        checks = [empty | {"name": "node", "outcome": "failed", "reason": reason, "message": message}]
    return {"node_id": command["node_id"], "ok": is_ok, "checks": checks}


def _remark(finding: Mapping[str, str]) -> str:
    return finding["reason"] if finding["outcome"] in ("failed", "warning") else finding["message"]
