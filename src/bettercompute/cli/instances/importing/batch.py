"""Import one VM, or all of a list.

Each import has two steps. `reserve` checks the original VM (the source) and reserves an instance for it, and
`carry_out` copies the disks. With `--finish` the second step also shuts the source down and starts the instance, and
with `--back` it rolls that back. A VM is down if its source is off and its new guest has not responded yet.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import typer

from bettercompute.cli import output
from bettercompute.cli.confirmation import confirm, should_prompt
from bettercompute.cli.instances.importing import lists, outcomes
from bettercompute.cli.instances.importing.choices import ImportOptions
from bettercompute.cli.instances.importing.vm_import import ImportSettings, VmImport
from bettercompute.cli.instances.list_files import read_list_file
from bettercompute.errors import Refused

__all__: list[str] = []

# Once this many VMs of a list are down, no more are shut down: the cause is probably common, and would hit them all.
_DOWN_MAX: Final = 3


def import_one(choices: ImportOptions, settings: ImportSettings, *, yes: bool, json: bool) -> int:
    """Import a single VM, and return the exit code."""
    vm_import = VmImport(choices, settings)
    vm_import.reserve({})  # no other row has used a name or an address
    _confirm([vm_import], settings, yes=yes)
    vm_import.carry_out()
    outcomes.print_one(vm_import.outcome, json=json, dry_run=settings.dry_run)
    return vm_import.exit_code


def import_list(file: str, defaults: ImportOptions, settings: ImportSettings, *, yes: bool, json: bool) -> int:
    """Reserve all rows, and then copy one after the other. Return the exit code."""
    try:
        text, _ = read_list_file(file)
        vm_list = lists.read(text, defaults=defaults)
    except (ValueError, Refused) as error:
        raise typer.BadParameter(f"--list {file}: {error}") from None
    if vm_list.ignored_columns:
        output.note(lists.describe_ignored_columns(vm_list.ignored_columns))
    imports = [VmImport(row.choices, settings, line=row.line) for row in vm_list.rows]
    # Maps each UUID, name, MAC address, IP address and disk to the line that uses it, so that duplicates are refused.
    used_values: dict[str, str] = {}
    for row, vm_import in zip(vm_list.rows, imports, strict=True):
        for fault in row.faults:
            vm_import.refuse(fault)
        if not row.faults:
            vm_import.reserve(used_values)
    _confirm(imports, settings, yes=yes)
    for position, vm_import in enumerate(imports):
        _notice_late_shutdowns(imports[:position])
        down_count = sum(earlier.is_down for earlier in imports[:position])
        # A VM that an earlier run has left down still gets its turn, because that can only bring it up.
        could_go_down = vm_import.outcome.result == "reserved" and not vm_import.is_down
        if down_count >= _DOWN_MAX and could_go_down:
            vm_import.refuse(
                f"it was left alone, because {down_count} VMs before it are down: fix them, or give --back"
            )
        vm_import.carry_out()  # does nothing after `refuse`
        if json:
            outcomes.print_one(vm_import.outcome, json=True)
    _notice_late_shutdowns(imports)
    if not json:
        outcomes.print_all([vm_import.outcome for vm_import in imports], dry_run=settings.dry_run)
    if failed := sum(bool(vm_import.exit_code) for vm_import in imports):
        output.note(f"{failed} of {output.pluralize(len(imports), 'VM')} failed; the same command tries them again")
    return output.EXIT_FAILED if failed else 0


def _notice_late_shutdowns(imports: Sequence[VmImport]) -> None:
    """Mark as down each VM whose shutdown had timed out, and which has shut down since."""
    for vm_import in imports:
        vm_import.notice_late_shutdown()


def _confirm(imports: Sequence[VmImport], settings: ImportSettings, *, yes: bool) -> None:
    sources = [vm_import.outcome.source for vm_import in imports if vm_import.outcome.result == "reserved"]
    if sources and settings.finish and not settings.dry_run and should_prompt(yes=yes):
        confirm(f"This shuts down {', '.join(sources)}, and starts {output.pluralize(len(sources), 'instance')}.")
    # With `--back`, the result `ready` means that the VM can be rolled back.
    to_roll_back = [vm_import.outcome.source for vm_import in imports if vm_import.outcome.result == "ready"]
    if to_roll_back and settings.back and should_prompt(yes=yes):
        confirm(f"This deletes the instances of {', '.join(to_roll_back)}, with all that was written since the switch.")
