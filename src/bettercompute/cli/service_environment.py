"""Give a command the database settings of the service, such as PGPASSWORD, from the service's environment file."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final

from bettercompute.cli import output

__all__ = ["adopt_database_variables", "database_variables"]

_BYTES_MAX: Final = 1 << 20
# A line of systemd's EnvironmentFile, with a value in single quotes, in double quotes or bare.
_LINE: Final = re.compile(r"""(PG[A-Z_]+)[ \t]*=[ \t]*(?:'([^']*)'|"((?:[^"\\]|\\.)*)"|(.*))""")


def adopt_database_variables(config: Path | None) -> None:
    """Set the PG* variables of the file `environment` beside `config`. Variables that are already set stay."""
    if config is None:
        return
    path = config.parent / "environment"
    try:
        with path.open("rb") as file:
            text = os.fsdecode(file.read(_BYTES_MAX))
    except PermissionError:
        # INVOCATION_ID is set inside a systemd unit, where systemd has already read the file for this process.
        if "PGPASSWORD" not in os.environ and "INVOCATION_ID" not in os.environ:
            output.note(f"this user cannot read {path}, so a PGPASSWORD in it is not used")
        return
    except OSError:
        return
    for name, value in database_variables(text).items():
        os.environ.setdefault(name, value)


def database_variables(text: str) -> dict[str, str]:
    """Return the PG* variables of an environment file as systemd reads them. Multi-line values are unsupported."""
    variables = {}
    for line in text.replace("\0", "").split("\n"):
        if found := _LINE.fullmatch(line.strip(" \t\r")):
            name, single, double, bare = found.groups()
            # A backslash escapes only " \ ` $ in double quotes, any character in a bare value, none in single quotes.
            if double is not None:
                variables[name] = re.sub(r'\\(["\\`$])', r"\1", double)
            elif bare is not None:
                variables[name] = re.sub(r"\\(.)", r"\1", bare)
            else:
                variables[name] = single
    return variables
