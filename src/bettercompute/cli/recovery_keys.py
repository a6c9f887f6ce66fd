"""Read `--recovery-key`: the public half of an age key, or a file with the secret half.

Backups are encrypted with `age`. The recovery key lets the operator decrypt them even if the database is lost.
"""

from __future__ import annotations

import contextlib
import re
from pathlib import Path
from typing import Any

import typer

from bettercompute.cli.host_choices import read_option_file

__all__: list[str] = []


def parse_public_key(text: str) -> str:
    """Return the key in a text, such as the whole line that `age-keygen` prints, or the text if it has no key."""
    if "SECRET-KEY" in text.upper():
        raise typer.BadParameter(
            "--recovery-key has the secret key, which must stay offline: give the public one, age1..."
        )
    return found[0] if (found := re.search(r"\bage1[a-z0-9]+", text.lower())) else text


def read_secret_keys(path: Path) -> list[Any]:
    """Return the secret keys in a file of `age-keygen`."""
    import pyrage  # few commands need it

    lines = re.findall(r"AGE-SECRET-KEY-1[A-Z0-9]+", read_option_file(path, option="--recovery-key").upper())
    with contextlib.suppress(pyrage.IdentityError):
        if lines:
            return [pyrage.x25519.Identity.from_str(line) for line in lines]
    raise typer.BadParameter(
        f"--recovery-key: {path} has no whole line AGE-SECRET-KEY-1...: give the file that `age-keygen -o` has written"
    )
