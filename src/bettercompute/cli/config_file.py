"""Which configuration file the control plane's own commands read."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from bettercompute.system import environment

# The system service's configuration, as written by `install-units`.
INSTALLED = Path("/etc/better-compute/config.toml")


def _named_or_installed(named: Path | None) -> Path | None:
    """Default to the installed service's file, so that commands and the service use the same configuration."""
    try:
        return named or (INSTALLED if INSTALLED.exists() else _installed_by_user())
    except PermissionError:  # fail later on reading it, instead of silently using the defaults
        return INSTALLED


def _installed_by_user() -> Path | None:
    """Return the file of `install-units --user`, if there is one."""
    variables = environment()
    folder = variables.get("XDG_CONFIG_HOME") or Path(variables.get("HOME", "/"), ".config")
    path = Path(folder, "better-compute", "config.toml")
    try:
        return path if path.exists() else None
    except PermissionError:  # HOME is another user's, as after `su`
        return None


ConfigFile = Annotated[
    Path | None,
    typer.Option(
        "--config",
        callback=_named_or_installed,
        help=f"The control plane's configuration file. Default: {INSTALLED}, "
        "else ~/.config/better-compute/config.toml, else the built-in defaults.",
    ),
]
