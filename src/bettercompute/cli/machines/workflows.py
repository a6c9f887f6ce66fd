"""`better-compute machines inspect`, `check`, `deploy` and `wipe`: show the plan, ask, and follow a rollout.

Each command first requests a dry run, whose answer is the plan: the machines and disks that would be affected. After
confirmation it starts a rollout, a job in which the control plane works through the machines a few at a time.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from bettercompute.cli import confirmation, node_names, output, recording, rollouts
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.durations import parse_duration_ms
from bettercompute.cli.instances import guest_files
from bettercompute.cli.instances.changes import send_each
from bettercompute.cli.instances.options import SshKeys, UserData, drop_unset_fields
from bettercompute.cli.machines import checking
from bettercompute.cli.options import Api, Json, Why
from bettercompute.cli.rollout_watch import follow_own_rollout
from bettercompute.text.quantities import format_size

__all__ = ["deploy", "inspect", "which_machines", "wipe"]

_PATH: Final = "/v1/rollouts/machines"
_LEVELS: Final = "signatures|clear|purge|best"

_Names = Annotated[list[str] | None, typer.Argument(metavar="[NAME]...", help="One, several, or rack7-u[1-40].")]
_Selector = Annotated[str | None, typer.Option("--selector", help="The machines with these labels: rack=7,site=fra.")]
_All = Annotated[bool, typer.Option("--all", help="Every machine.")]
_Interrupt = Annotated[
    bool, typer.Option("--interrupt", help="Include machines that are in use. By default they are skipped.")
]
_AtOnce = Annotated[str | None, typer.Option(metavar="N|P%", help="At most this many machines at once. Default: 10.")]
_Failures = Annotated[
    str | None,
    typer.Option(metavar="N|P%", help="Halt when more machines than this have failed. Default: 0 for deploy and wipe."),
]
_Canary = Annotated[
    str | None, typer.Option(metavar="N|P%|LABELS", help="These go first. If one fails, the others do not start.")
]
_DryRun = Annotated[bool, typer.Option("--dry-run", help="List the machines and their disks, and change nothing.")]
_Detach = Annotated[bool, typer.Option("--detach", help="Print the rollout's id and do not wait.")]


@dataclass(frozen=True, slots=True, kw_only=True)
class _Options:
    """The options that these commands share."""

    names: Sequence[str] | None
    selector: str | None
    all_machines: bool
    interrupt: bool
    max_concurrency: str | None
    max_failures: str | None
    canary: str | None
    why: str | None
    dry_run: bool
    detach: bool
    yes: bool
    api: str | None
    json: bool


def inspect(
    names: _Names = None,
    selector: _Selector = None,
    all_machines: _All = False,
    stay: Annotated[
        bool, typer.Option("--stay", help="Remain in the ramdisk, where `exec`, `cp` and scripts then run as root.")
    ] = False,
    interrupt: _Interrupt = False,
    max_concurrency: _AtOnce = None,
    max_failures: _Failures = None,
    canary: _Canary = None,
    why: Why = None,
    dry_run: _DryRun = False,
    detach: _Detach = False,
    yes: confirmation.Yes = False,
    api: Api = None,
    json: Json = False,
) -> None:
    """Boot machines into the ramdisk and record their hardware. No disk is written.

    \b
    Examples:
      better-compute machines inspect --all
      better-compute machines inspect rack7-u12 --stay --interrupt
    """
    options = _Options(
        names=names,
        selector=selector,
        all_machines=all_machines,
        interrupt=interrupt,
        max_concurrency=max_concurrency,
        max_failures=max_failures,
        canary=canary,
        why=why,
        dry_run=dry_run,
        detach=detach,
        yes=yes,
        api=api,
        json=json,
    )
    _run({"action": "inspect", "stay": stay}, options)
    if stay and not (dry_run or json):
        output.note("`better-compute machines show NAME` has the ramdisk's node id, for `exec` and `cp`")


def check(
    names: _Names = None,
    selector: _Selector = None,
    all_machines: _All = False,
    burn_in: Annotated[
        str | None, typer.Option(metavar="DURATION", help="Also load CPUs, memory and disks for this long, such as 2h.")
    ] = None,
    like: Annotated[str | None, typer.Option(metavar="MACHINE", help="Expect the parts of this machine.")] = None,
    record: recording.Record = None,
    clear_failure: Annotated[
        bool, typer.Option("--clear-failure", help="Check nothing, and let failed machines be rented out. For admins.")
    ] = False,
    max_concurrency: _AtOnce = None,
    max_failures: _Failures = None,
    why: Why = None,
    dry_run: _DryRun = False,
    detach: _Detach = False,
    api: Api = None,
    json: Json = False,
) -> None:
    """Test the BMC, network boot, console and disks of free machines. One that fails is not rented out.

    No disk is written.

    \b
    Examples:
      better-compute machines check rack7-u12
      better-compute machines check --selector rack=7 --burn-in 2h --like rack7-u12
    """
    if clear_failure:
        if not names or any((selector, all_machines, burn_in, like, record, dry_run, detach)):
            raise typer.BadParameter("--clear-failure takes only the names of machines, and --why")
        _clear_failures(which_machines(names, selector=None, all_machines=False)["machines"], why, api=api, json=json)
        return
    if record and detach:
        raise typer.BadParameter("--record writes its file at the end of the check: leave --detach out")
    # Reject empty values, as from an unset shell variable. Otherwise a machine could pass without the intended test.
    burn_in_ms = None if burn_in is None else parse_duration_ms(burn_in, option="--burn-in")
    if like == "" or burn_in_ms == 0:
        raise typer.BadParameter("--like needs a machine's name, and --burn-in a time such as 2h")
    options = _Options(
        names=names,
        selector=selector,
        all_machines=all_machines,
        interrupt=False,
        max_concurrency=max_concurrency,
        max_failures=max_failures,
        canary=None,
        why=why,
        dry_run=dry_run,
        detach=detach,
        yes=True,  # a check writes no disk and interrupts nobody, so there is nothing to confirm
        api=api,
        json=json,
    )
    work = {"action": "check", "burn_in_ms": burn_in_ms, "like": like, "record": True if record else None}
    _run(work, options, record=record)


def _clear_failures(names: list[str], why: str | None, *, api: str | None, json: bool) -> None:
    client, body = ApiClient.from_environment(api), drop_unset_fields({"why": why})
    cleared, exit_code = send_each(names, lambda name: client.post(path_of("machines", name, "clear-failure"), body))
    for machine in cleared:
        if json:
            output.print_json(machine)
        else:
            output.console.print(f"{machine['name']}: may be rented out")
    if exit_code:
        raise typer.Exit(exit_code)


def deploy(
    image: Annotated[str, typer.Option(help="As `images list` shows it.")],
    names: _Names = None,
    selector: _Selector = None,
    all_machines: _All = False,
    disks: Annotated[
        list[str] | None,
        typer.Option(
            "--disk",
            metavar="SERIAL|smallest|mirror",
            help="Two serials become a mirror; `mirror` takes the two smallest disks. Default: the only disk.",
        ),
    ] = None,
    wipe_level: Annotated[
        str | None, typer.Option("--wipe", metavar=_LEVELS, help="Wipe these disks first, and record it.")
    ] = None,
    ssh_keys: SshKeys = None,
    user_data: UserData = None,
    network_config: Annotated[
        str | None,
        typer.Option(metavar="FILE", help="For cloud-init, with ${name}, ${mac} and variables. Default: DHCP."),
    ] = None,
    start: Annotated[
        str | None, typer.Option(metavar="firmware|kexec", help="kexec skips the self-test. Default: firmware.")
    ] = None,
    tenant: Annotated[
        str | None,
        typer.Option(
            "--owner", "--tenant", metavar="NAME", help="Rent them to this customer, without bcd, until they are wiped."
        ),
    ] = None,
    with_bcd: Annotated[
        bool, typer.Option("--with-bcd", help="With --owner: install bcd anyway. Its node gets no secrets.")
    ] = False,
    interrupt: _Interrupt = False,
    max_concurrency: _AtOnce = None,
    max_failures: _Failures = None,
    canary: _Canary = None,
    why: Why = None,
    dry_run: _DryRun = False,
    detach: _Detach = False,
    yes: confirmation.Yes = False,
    api: Api = None,
    json: Json = False,
) -> None:
    """Write an image onto inspected machines, and wait until they are connected nodes, or rent them out.

    \b
    Examples:
      better-compute machines deploy --all --image debian-12 --disk smallest --ssh-key ~/.ssh/id_ed25519.pub
      better-compute machines deploy --selector rack=7 --image debian-12 --disk mirror --network-config bond.yaml
      better-compute machines deploy rack7-u12 --image debian-12 --disk smallest --owner acme --ssh-key acme.pub
    """
    options = _Options(
        names=names,
        selector=selector,
        all_machines=all_machines,
        interrupt=interrupt,
        max_concurrency=max_concurrency,
        max_failures=max_failures,
        canary=canary,
        why=why,
        dry_run=dry_run,
        detach=detach,
        yes=yes,
        api=api,
        json=json,
    )
    if [*(ssh_keys or ()), user_data, network_config].count("-") > 1:
        raise typer.BadParameter("only one of --ssh-key, --user-data and --network-config can be standard input")
    # With an empty --owner from an unset shell variable, a customer's machine would be deployed as one of our nodes.
    if tenant == "":
        raise typer.BadParameter("--owner is empty: give the customer's name")
    work = {
        "action": "deploy",
        "image": image,
        "disks": _disks(disks),
        "wipe": _choice(wipe_level, option="--wipe", choices=_LEVELS),
        "ssh_keys": guest_files.read_ssh_keys(ssh_keys),
        "user_data": guest_files.read_user_data(user_data),
        "network_config": guest_files.read_network_config(network_config),
        "start": _choice(start, option="--start", choices="firmware|kexec"),
        "tenant": tenant,
        "with_bcd": with_bcd or None,
    }
    _run(work, options)


def wipe(
    names: _Names = None,
    selector: _Selector = None,
    all_machines: _All = False,
    disks: Annotated[
        list[str] | None,
        typer.Option(
            "--disk", metavar="SERIAL|all", help="May be repeated. Default: the built-in disks; `all` adds USB."
        ),
    ] = None,
    level: Annotated[
        str | None,
        typer.Option(metavar=_LEVELS, help="Erase labels, all data, or also what a lab could recover. Default: clear."),
    ] = None,
    interrupt: _Interrupt = False,
    max_concurrency: _AtOnce = None,
    max_failures: _Failures = None,
    canary: _Canary = None,
    why: Why = None,
    dry_run: _DryRun = False,
    detach: _Detach = False,
    yes: confirmation.Yes = False,
    api: Api = None,
    json: Json = False,
    write_off: Annotated[
        list[str] | None,
        typer.Option(metavar="SERIAL", help="Free a rented machine although this disk is missing. May be repeated."),
    ] = None,
) -> None:
    """Erase the disks of inspected machines, and keep a signed record of it.

    \b
    Examples:
      better-compute machines wipe rack7-u12 --level purge --interrupt
    """
    options = _Options(
        names=names,
        selector=selector,
        all_machines=all_machines,
        interrupt=interrupt,
        max_concurrency=max_concurrency,
        max_failures=max_failures,
        canary=canary,
        why=why,
        dry_run=dry_run,
        detach=detach,
        yes=yes,
        api=api,
        json=json,
    )
    level = _choice(level, option="--level", choices=_LEVELS)
    _run({"action": "wipe", "disks": _disks(disks), "level": level, "write_off": write_off or None}, options)


def _disks(values: Sequence[str] | None) -> list[str] | None:
    """Split at commas only, because a serial may contain spaces."""
    disks = [part.strip() for value in values or () for part in value.split(",")]
    # An unset shell variable must not turn a wipe of one disk into a wipe of all.
    if "" in disks:
        raise typer.BadParameter("--disk is empty: give a serial from `better-compute machines show NAME`")
    return disks or None


def _choice(value: str | None, *, option: str, choices: str) -> str | None:
    if value is not None and value.lower() not in choices.split("|"):
        raise typer.BadParameter(f"{option} is one of {choices.replace('|', ', ')}, not {value[:60]!a}")
    return value and value.lower()


def which_machines(texts: Sequence[str] | None, *, selector: str | None, all_machines: bool) -> dict[str, Any]:
    """Return the one field of a request that chooses its machines."""
    try:
        names = [name for text in texts or () for name in node_names.unfold(text.lower())]
    except ValueError as error:
        raise typer.BadParameter(str(error)) from None
    if [bool(names), selector is not None, all_machines].count(True) != 1:
        raise typer.BadParameter("name the machines: NAME..., --selector LABELS or --all; one of the three")
    if names:
        return {"machines": list(dict.fromkeys(names))}
    return {"all": True} if all_machines else {"selector": selector}


def _run(work: dict[str, Any], options: _Options, *, record: Path | None = None) -> None:
    """Plan a rollout, get confirmation, start it and follow it. `work` has the action and its own request fields."""
    selection = which_machines(options.names, selector=options.selector, all_machines=options.all_machines)
    limits = {
        "max_concurrency": options.max_concurrency,
        "max_failures": options.max_failures,
        "canary": options.canary,
    }
    request = drop_unset_fields(work | limits | {"interrupt": options.interrupt, "why": options.why})
    action = work["action"]
    client = ApiClient.from_environment(options.api)
    plan = client.post(_PATH, request | selection | {"dry_run": True})
    if options.dry_run:
        _print_dry_run(plan, action=action, json=options.json)
        return
    chosen = [machine for machine in plan["machines"] if not machine["skipped"]]
    _note_plan(plan["machines"])
    if not chosen:
        output.note(f"there is no machine to {action}")
        return
    if image := plan["image"]:
        output.note(_describe_image(image))
        request["image_sha256"] = image["sha256"]  # pin the build that was shown, in case the image is replaced now
    # As in `better-compute run`, skip the prompt if approvers must review and sign the work anyway.
    if confirmation.should_prompt(yes=options.yes) and not plan["approvals_required"]:
        _confirm(action, chosen)
    rollout = _begin(client, request, chosen)
    rollout_id = rollout["rollout_id"]
    if rollout["approvals_required"]:
        output.note(
            f"APPROVAL_REQUIRED: {output.pluralize(rollout['approvals_required'], 'approver')} must sign before any "
            f"machine goes down: better-compute approve {rollout_id}"
        )
    if not options.detach:
        finish = partial(checking.print_verdicts_and_exit, record=record) if action == "check" else rollouts.finish
        finish(client, follow_own_rollout(client, rollout, quiet=options.json), json=options.json)
    elif options.json:
        output.print_json(rollout)
    else:
        output.console.print(rollout_id)
        output.note(f"to follow it: better-compute rollouts watch {rollout_id}")


def _begin(client: ApiClient, request: dict[str, Any], chosen: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Start the rollout on exactly the machines and disks that the user saw, even if the selection has changed."""
    # `disks` may be a rule such as `smallest`. `disks_by_machine` replaces it with the disks that the plan chose.
    body = {name: value for name, value in request.items() if name != "disks"}
    body["machines"] = [machine["name"] for machine in chosen]
    # "unnamed" is the API's word for a disk without an id.
    disk_ids_by_machine = {
        machine["name"]: [disk["id"] or "unnamed" for disk in machine["disks"]] for machine in chosen
    }
    if disks := {name: ids for name, ids in disk_ids_by_machine.items() if ids}:
        body["disks_by_machine"] = disks
    answer = client.post(_PATH, body)
    rollout: dict[str, Any] = answer["rollout"]
    return rollout


def _confirm(action: str, chosen: Sequence[dict[str, Any]]) -> None:
    """Ask for confirmation, but only if the work destroys data or interrupts a machine that is in use."""
    disks = sum(len(machine["disks"]) for machine in chosen)
    in_use = [machine["name"] for machine in chosen if machine["in_use"]]
    losses = [f"destroys the data on {output.pluralize(disks, 'disk')}"] if disks else []
    losses += [f"interrupts {node_names.fold(in_use)}"] if in_use else []
    if losses:
        sentence = f"{action} of {output.pluralize(len(chosen), 'machine')} {' and '.join(losses)}"
        if tenants := sorted({machine["tenant"] for machine in chosen if machine.get("tenant")}):
            sentence += f" (rented to {', '.join(tenants)})"
        confirmation.confirm_nodes(sentence, len(chosen), what="machines")


def _note_plan(machines: Sequence[dict[str, Any]]) -> None:
    """Print each machine's disks and use, and then the skipped machines, grouped by the reason."""
    skipped: dict[str, list[str]] = {}
    for machine in machines:
        if machine["skipped"]:
            skipped.setdefault(_why_skipped(machine), []).append(machine["name"])
            continue
        for facts in filter(None, (_describe_disks(machine), _describe_use(machine))):
            output.note(output.one_line(f"{machine['name']}: {facts}"))
    for why, names in skipped.items():
        output.note(output.one_line(f"{node_names.fold(names)}: {why}"))
    _note_warnings(machines)


def _note_warnings(machines: Sequence[dict[str, Any]]) -> None:
    for machine in machines:
        if machine["warning"]:
            output.note(output.one_line(f"warning: {machine['name']}: {machine['warning']}"))


def _print_dry_run(plan: dict[str, Any], *, action: str, json: bool) -> None:
    if json:
        output.print_json_lines(plan["machines"])
        return
    output.print_table(
        ("machine", "disks", "note"),
        (
            (
                machine["name"],
                _describe_disks(machine),
                _why_skipped(machine) if machine["skipped"] else _describe_use(machine),
            )
            for machine in plan["machines"]
        ),
        wide=True,
        empty="no machines",
    )
    _note_warnings(plan["machines"])
    if plan["image"]:
        output.note(_describe_image(plan["image"]))
    count = output.pluralize(sum(not machine["skipped"] for machine in plan["machines"]), "machine")
    signers = plan["approvals_required"]
    approvals = f"; {output.pluralize(signers, 'approver')} would have to sign" if signers else ""
    output.note(f"{action} would run on {count}; nothing was changed{approvals}")


def _describe_use(machine: dict[str, Any]) -> str:
    return f"in use: {machine['message']}" if machine["in_use"] else ""


def _why_skipped(machine: dict[str, Any]) -> str:
    return f"skipped, {machine['skipped']}: {machine['message']}"


def _describe_image(image: dict[str, Any]) -> str:
    return output.one_line(f"image {image['name']}, SHA-256 {image['sha256'][:12]}, added by {image['created_by']}")


def _describe_disks(machine: dict[str, Any]) -> str:
    included = ", ".join(map(_describe_disk, machine.get("disks", ())))
    excluded = ", ".join(map(_describe_disk, machine.get("left_out", ())))
    return f"{included}; leaves out {excluded}" if excluded else included


def _describe_disk(disk: dict[str, Any]) -> str:
    facts = " ".join(filter(None, (format_size(disk["size_bytes"]), disk["model"])))
    return f"{disk['id'] or 'a disk without a serial'} ({facts})"
