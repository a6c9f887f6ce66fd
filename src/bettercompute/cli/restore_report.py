"""What the commands that restore the database print."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from bettercompute.cli import output
from bettercompute.cli.key_folder import serve_command
from bettercompute.text import files

if TYPE_CHECKING:
    from bettercompute.server.backup import RestoreResult

__all__: list[str] = []


def has_same_settings(old_config: Path, config: Path | None) -> bool:
    """Return whether two configuration files set the same. Their comments differ if different releases wrote them."""
    try:
        return _read_settings(old_config) == ({} if config is None else _read_settings(config))
    except OSError, ValueError:
        return False


def _read_settings(config: Path) -> dict[str, object]:
    """Leave out the tables that have only a header, as in the packages' file."""
    return _without_empty_tables(files.parse_toml(files.read(config)))


def _without_empty_tables(table: Mapping[str, object]) -> dict[str, object]:
    cleaned = {key: _without_empty_tables(value) if isinstance(value, dict) else value for key, value in table.items()}
    return {key: value for key, value in cleaned.items() if value != {}}


def print_restored(restored: RestoreResult, *, json: bool, is_latest: bool = False) -> None:
    """Print the result of a restore. `is_latest` means that a continuous backup was replayed to its end."""
    old_key_folder = restored.replaced_keys
    if previous := restored.replaced_database:
        output.note(f"the previous database is in {previous}: delete it when you are sure of this restore")
    if missing_key_files := restored.lost:
        source = f"{old_key_folder} or an older backup" if old_key_folder else "an older backup"
        output.note(
            f"warning: the backup lacks {', '.join(missing_key_files)}, which the database needs: copy them into the "
            f"key folder from {source}, as with `tar -xf FILE pki/NAME`"
        )
    if json:
        output.print_json(
            {
                "made_at": restored.made_at,
                "release": restored.release,
                "keys": list(restored.keys),
                "replaced_keys": str(old_key_folder) if old_key_folder else None,
                "database": restored.database,
                "waiting": dict(restored.waiting),
                **({"history": restored.history} if restored.history else {}),
            }
        )
        return
    output.console.print(
        f"restored {restored.database} and {len(restored.keys)} key files as of {restored.made_at}", markup=False
    )
    if old_key_folder is not None:
        output.note(f"the previous keys are in {old_key_folder}")
    if is_latest:
        output.note("changes after that time may be lost; sales resume by themselves when the hosts have reported")
    else:
        print_recovery_notes(restored.waiting)


def print_recovery_notes(waiting: Mapping[str, int]) -> None:
    """Say what a restore has lost.

    `waiting` counts, by kind, the work that was unfinished in the backup and now waits for an operator's decision.
    """
    output.note("locks, revocations, pauses, labels, specs, tokens and approvers since then are gone: set them again")
    if waiting:
        output.note(f"open work waits: {', '.join(output.pluralize(count, kind) for kind, count in waiting.items())}")
    output.note("no machine counts as free until you confirm its customer")


def print_next_step(config: Path | None) -> None:
    """Say how to go on. Call it last, because the other notes may need action before the control plane starts."""
    output.note(f"Next: {serve_command(config)}, and then better-compute recovery list")
