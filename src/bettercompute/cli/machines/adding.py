"""`better-compute machines add`: one machine from options, or many from a supplier's list."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import asdict
from typing import Annotated, Any

import typer

from bettercompute.cli import output
from bettercompute.cli.client import ApiClient
from bettercompute.cli.instances.guest_files import read_password
from bettercompute.cli.instances.list_files import read_list_file
from bettercompute.cli.node_names import fold
from bettercompute.cli.options import Api, Json
from bettercompute.text.quoting import shown

__all__ = ["add", "read_password"]

# Matches a number that a spreadsheet may have reformatted: 7.0, 7,00 or 1,070.
_FORMATTED_NUMBER = re.compile(r"[0-9]+[.,]00?|[0-9]{1,3}(,[0-9]{3})+")


def add(
    name: Annotated[str | None, typer.Argument(help="Its name, which is also its node's id.")] = None,
    mac: Annotated[str | None, typer.Option(metavar="ADDRESS", help="The MAC address of its boot NIC.")] = None,
    file: Annotated[
        str | None, typer.Option("--file", metavar="FILE", help="Instead of NAME: a list as CSV; - is standard input.")
    ] = None,
    columns: Annotated[
        list[str] | None,
        typer.Option("--column", metavar="TITLE=COLUMN", help="Rename a column of the list; may be repeated."),
    ] = None,
    site: Annotated[str | None, typer.Option(help="Its site. Default: the only one with a site agent.")] = None,
    agent: Annotated[str | None, typer.Option(help="Its site agent. Default: the only one of its site.")] = None,
    labels: Annotated[
        list[str] | None, typer.Option("--label", metavar="KEY=VALUE", help="A label for its node; may be repeated.")
    ] = None,
    variables: Annotated[
        list[str] | None,
        typer.Option("--var", metavar="KEY=VALUE", help="For ${KEY} in a network or a port profile; may be repeated."),
    ] = None,
    serial: Annotated[str | None, typer.Option(help="Its serial number. On a mismatch, no disk is written.")] = None,
    bmc: Annotated[
        str | None, typer.Option(metavar="ADDRESS", help="Its BMC: HOST for Redfish, or ipmi://HOST. '' clears it.")
    ] = None,
    bmc_user: Annotated[str | None, typer.Option(help="The account on its BMC.")] = None,
    bmc_password_file: Annotated[
        str | None, typer.Option(metavar="FILE", help="The file with that account's password; - is standard input.")
    ] = None,
    replace_passwords: Annotated[
        bool, typer.Option("--replace-passwords", help="Replace the passwords that are stored already.")
    ] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Check the machines and store nothing.")] = False,
    api: Api = None,
    json: Json = False,
    forget_password: Annotated[
        bool,
        typer.Option("--forget-password", help="With --replace-passwords: also rotated ones, which are then lost."),
    ] = False,
    kernel_args: Annotated[
        str | None, typer.Option(metavar="TEXT", help="For the ramdisk's kernel: 'nomodeset iommu=pt'. '' clears them.")
    ] = None,
    tagged_vlan: Annotated[
        int | None, typer.Option(metavar="ID", help="The VLAN in which its boot network is tagged. 0: untagged.")
    ] = None,
    secure_boot: Annotated[
        bool | None, typer.Option("--secure-boot/--no-secure-boot", help="Boot it by the signed shim and GRUB.")
    ] = None,
    port_profile: Annotated[
        str | None, typer.Option(metavar="NAME", help="The port profile of its switch port. '' clears it.")
    ] = None,
) -> None:
    """Add machines, or update them. Nothing boots until `machines inspect`.

    A list has the columns name and mac, and may have serial, site, agent, bmc, bmc_user, bmc_password, kernel_args,
    tagged_vlan, secure_boot, port_profile, label.KEY and var.KEY. One bad row rejects the whole list. The options of
    these names fill its empty cells.

    \b
    Examples:
      better-compute machines add rack7-u12 --mac 52:54:00:12:34:56 --label rack=7
      better-compute machines add --file delivery.csv --column 'Host=name' --column 'NIC1 MAC=mac'
    """
    # Imported lazily: it pulls in cryptography, which the other commands do not need.
    from bettercompute.metal.machine_list import parse_mac, variable_name

    per_machine = {"name": name, "mac": mac, "serial": serial, "bmc": bmc}
    if file is not None and any(value is not None for value in per_machine.values()):
        raise typer.BadParameter("with --file the list names the machines: leave NAME, --mac, --serial and --bmc out")
    if file is None and (name is None or columns):
        raise typer.BadParameter(
            "give a NAME, and its --mac if it is new, or a list with --file; --column is for a list"
        )
    if [file, bmc_password_file].count("-") > 1:
        raise typer.BadParameter("only one of --file and --bmc-password-file can be standard input")
    shared = {"site": site, "agent": agent, "bmc_user": bmc_user, "bmc_password": read_password(bmc_password_file)}
    # For these settings an empty string, 0 or false clears the stored value, so only None is dropped.
    settings = {
        "kernel_args": kernel_args,
        "tagged_vlan": tagged_vlan,
        "secure_boot": secure_boot,
        "port_profile": port_profile,
    }
    settings = {key: value for key, value in settings.items() if value is not None}
    shared_labels = _pairs(labels, option="--label", example="rack=7")
    shared_variables = {
        variable_name(key): value for key, value in _pairs(variables, option="--var", example="ip=192.0.2.7").items()
    }
    if file is None:
        mac_address = None if mac is None else parse_mac(mac)
        rows: list[dict[str, Any]] = [per_machine | {"name": str(name).strip().lower(), "mac": mac_address}]
    else:
        rows = _read_list(file, columns or ())
    defaults = _without_empty(shared) | settings
    machines = [
        _machine_fields(row, defaults, labels=shared_labels, variables=shared_variables, clears_bmc=bmc == "")
        for row in rows
    ]
    request = {"machines": machines, "replace_passwords": replace_passwords, "dry_run": dry_run}
    request |= _without_empty({"forget_password": forget_password})
    answer = ApiClient.from_environment(api).post("/v1/machines", request)
    if json:
        output.print_json(answer)
        return
    _print_outcome(answer, machines, dry_run=dry_run)


def _machine_fields(
    row: dict[str, Any],
    defaults: dict[str, Any],
    *,
    labels: dict[str, str],
    variables: dict[str, str],
    clears_bmc: bool,
) -> dict[str, Any]:
    """Return one machine of the request. The row's filled cells override the values from the command line."""
    machine = defaults | _without_empty(row)
    for key in ("tagged_vlan", "secure_boot"):
        if row.get(key) is not None:  # in these cells, 0 and false are values too
            machine[key] = row[key]
    if clears_bmc:
        machine["bmc"] = ""
    merged = {"labels": labels | row.get("labels", {}), "variables": variables | row.get("variables", {})}
    return machine | _without_empty(merged)


def _print_outcome(answer: dict[str, Any], machines: Sequence[dict[str, Any]], *, dry_run: bool) -> None:
    """Print what happened to the machines, the warnings, and the next command to run."""
    for outcome in ("added", "updated", "unchanged"):
        if answer[outcome]:
            output.console.print(f"{fold(answer[outcome])}: {'would be ' if dry_run else ''}{outcome}")
    _warn_of_incomplete_bmcs(machines, added=set(answer["added"]))
    if names := answer.get("kept_passwords"):
        output.note(f"{fold(names)}: the stored password is kept; --replace-passwords stores the one given")
    if names := answer["needs_inspection"]:
        output.note(
            f"warning: {fold(names)}: the inspection did not see this MAC address or serial, so it "
            f"{'would be' if dry_run else 'was'} dropped: check both, and run `better-compute machines inspect`"
        )
    if (names := answer.get("unconfirmed")) and not dry_run:
        output.note(
            "the database was restored, and these may have been in use. Next, with --owner for those that are rented: "
            f"better-compute machines confirm '{_as_one_argument(names)}'"
        )
    elif answer["added"] and not dry_run:
        output.note(f"next: better-compute machines inspect '{_as_one_argument(answer['added'])}'")


def _as_one_argument(names: Sequence[str]) -> str:
    """Return the names as ranges without spaces, such as `db,web-[1-3]`."""
    return fold(names).replace(", ", ",")


def _warn_of_incomplete_bmcs(machines: Sequence[dict[str, Any]], *, added: set[str]) -> None:
    """Warn of new machines that have some of the three BMC fields, but not all."""
    fields = ("bmc", "bmc_user", "bmc_password")
    names_by_missing_fields: dict[str, list[str]] = {}
    for machine in machines:
        missing = [name for name in fields if not machine.get(name)]
        if machine["name"] in added and 0 < len(missing) < len(fields):
            names_by_missing_fields.setdefault(" and ".join(missing), []).append(machine["name"])
    for missing_text, names in names_by_missing_fields.items():
        fix = "add them again with it; --column 'TITLE=bmc_user' renames a column"
        output.note(f"warning: {fold(names)}: the BMC cannot be used without {missing_text}: {fix}")


def _read_list(file: str, columns: Sequence[str]) -> list[dict[str, Any]]:
    """Return the rows of a CSV list, or print every error and exit. Unknown columns are not sent to the API."""
    from bettercompute.metal import machine_list

    renamed = _renamed_columns(columns)
    try:
        text, is_encoding_guessed = read_list_file(file)
        found = machine_list.read(text, columns=renamed)
    except ValueError as error:
        raise typer.BadParameter(f"--file {file}: {error}") from None
    if found.ignored_columns:
        output.note(f"columns that are not read: {', '.join(map(shown, found.ignored_columns))}")
    label_and_variable_cells = (
        (f"{kind}.{key}", value)
        for row in found.rows
        for kind, values in (("label", row.labels), ("var", row.variables))
        for key, value in values.items()
    )
    reformatted_columns = [column for column, value in label_and_variable_cells if _FORMATTED_NUMBER.fullmatch(value)]
    for column in dict.fromkeys(reformatted_columns):  # each column once
        fix = "if a spreadsheet has written them so, format the column as text"
        output.note(f"warning: {column} has numbers like 7.0 or 1,070, which are taken as they are: {fix}")
    faults = list(found.faults)
    lines = text.split("\n")
    for row in found.rows:
        if is_encoding_guessed and row.bmc_password and _may_be_misread(row.bmc_password, lines[row.line - 1]):
            fix = "the list's encoding is not known: save it as CSV UTF-8"
            faults.append(machine_list.Fault(row.line, f"bmc_password may have letters outside ASCII, and {fix}"))
    for fault in faults:
        output.print_error(f"{file}: {fault}")
    if faults:
        output.note("nothing was added")
        raise typer.Exit(output.EXIT_USAGE)
    return [{field: value for field, value in asdict(row).items() if field != "line"} for row in found.rows]


def _renamed_columns(options: Sequence[str]) -> dict[str, str]:
    """Parse the values of `--column TITLE=COLUMN`."""
    renamed = {}
    for text in options:
        title, separator, target = text.rpartition("=")
        if not (separator and title.strip()):
            raise typer.BadParameter(f"--column {shown(text)} is not TITLE=COLUMN: write it like 'NIC1 MAC=mac'")
        renamed[title] = target.strip()
    return renamed


def _may_be_misread(password: str, raw_line: str) -> bool:
    """Return whether a password may be wrong if the guess that its file is in Windows-1252 was wrong.

    Check the raw line for 0xA0: it is stripped from a cell as a no-break space, but is a letter in other encodings.
    """
    return not password.isascii() or "\xa0" in raw_line


def _pairs(texts: Sequence[str] | None, *, option: str, example: str) -> dict[str, str]:
    pairs = {}
    for text in texts or ():
        key, separator, value = text.partition("=")
        if not (key and separator):
            raise typer.BadParameter(f"{option} {shown(text)} is not KEY=VALUE: write it like {example}")
        pairs[key] = value
    return pairs


def _without_empty(fields: dict[str, Any]) -> dict[str, Any]:
    """Leave the empty fields out, so that a machine that is added again keeps what is stored."""
    return {name: value for name, value in fields.items() if value}
