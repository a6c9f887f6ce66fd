"""Where the control plane's keys are, for the commands that make and move them."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

if TYPE_CHECKING:
    from bettercompute.pki.keyfiles import KeyFolder

KeyDir = Annotated[Path | None, typer.Option("--dir", help="The key folder. Default: the configuration's.")]


def key_folder(config: Path | None, folder: Path | None) -> KeyFolder:
    """Return the key folder given by `--dir`, or else the one in the configuration."""
    from bettercompute.pki.keyfiles import KeyFolder
    from bettercompute.server.config import load

    return KeyFolder(folder or load(config).pki_path)


def key_folder_options(config: Path | None, folder: Path | None = None) -> str:
    """Return the options that a suggested next command needs to find the same keys."""
    options = (("--config", config), ("--dir", folder))
    return "".join(f" {name} {shlex.quote(str(value))}" for name, value in options if value is not None)


def serve_command(config: Path | None) -> str:
    """Return the command that starts the control plane: its service, if one is installed."""
    from bettercompute.cli import units

    return units.start_command("better-compute", config) or f"better-compute serve{key_folder_options(config)}"
