"""`--ca-file`: a connection option that is added to every command that has `--api`."""

from __future__ import annotations

from contextvars import ContextVar
from pathlib import Path
from typing import Any, Final

HELP: Final = "CA certificates for verifying the API. Default: the profile's, or this machine's."

_chosen: ContextVar[Path | None] = ContextVar("ca_file", default=None)


def chosen_ca_file() -> Path | None:
    """Return the value of `--ca-file`."""
    return _chosen.get()


def choose_ca_file(path: str | None) -> None:
    """Store the value of `--ca-file`."""
    _chosen.set(Path(path) if path else None)


def add_ca_file_option(command: Any) -> None:
    """Add the option to a command that calls the API, or to all such commands in a group."""
    # Imported lazily: `exec` and similar commands start without typer.
    from typer.core import TyperOption

    for subcommand in getattr(command, "commands", {}).values():
        add_ca_file_option(subcommand)
    if any(parameter.name == "api" for parameter in command.params):
        option = TyperOption(
            param_decls=["--ca-file"],
            metavar="FILE",
            help=HELP,
            callback=lambda _context, _option, value: choose_ca_file(value),
            expose_value=False,
        )
        command.params.append(option)
