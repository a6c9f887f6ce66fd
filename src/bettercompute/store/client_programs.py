"""Find PostgreSQL's client programs, such as pg_dump, in a version that suits a server.

They must be at least as new as the server. The embedded server's wheel contains them too, but without TLS.
"""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from bettercompute.errors import Refused
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.store import dsn as addresses
from bettercompute.store import embedded_binaries
from bettercompute.store.dsn import ServerInfo

PROGRAMS = ("pg_dump", "pg_restore", "psql")
# Folders of packaged versions: Debian and Ubuntu, then PostgreSQL's own packages for RHEL.
PACKAGED = ("/usr/lib/postgresql/*/bin", "/usr/pgsql-*/bin")
_VERSION = re.compile(r"\(PostgreSQL\) ([0-9]+)")


@dataclass(frozen=True, slots=True)
class ClientPrograms:
    """A folder with `PROGRAMS` of one major version."""

    folder: Path
    major: int

    def command(self, program: str, *options: str) -> list[str]:
        """Return the command line of one of the programs."""
        return [str(self.folder / program), *options]


@dataclass(frozen=True, slots=True)
class ClientAddress:
    """A database address for client programs. The password is in the environment, which other users cannot read."""

    connection: str
    environment: Mapping[str, str]


def find(*, major: int, encrypted: bool) -> ClientPrograms:
    """Return the oldest programs that are at least as new as `major`, because they suit the server best.

    `encrypted`: they must support TLS. Refuses with the name of the missing package.
    """
    installed = sorted(_installed(with_bundled=not encrypted), key=lambda candidate: candidate.major)
    for programs in installed:
        if programs.major >= major:
            return programs
    found = " and ".join(sorted({str(candidate.major) for candidate in installed})) or "none"
    raise refuse(
        Reason.CONFLICT,
        f"this needs {', '.join(PROGRAMS)} of PostgreSQL {major} or newer{' with TLS' if encrypted else ''}, and the "
        f"versions found here are {found}. Install them (the package postgresql-client-{major} of Debian and Ubuntu), "
        "or put their folder into the PATH",
    )


def address(dsn: str, server: ServerInfo) -> ClientAddress:
    """Return an address that names only `server`.

    With all hosts of `dsn`, the program could connect to an old primary that came back after a failover.
    """
    password, connection = addresses.for_client_program(dsn, server)
    environment = {name: value for name, value in os.environ.items() if name != "PGHOSTADDR"}
    return ClientAddress(connection, environment | ({"PGPASSWORD": password} if password else {}))


def _installed(*, with_bundled: bool) -> Iterator[ClientPrograms]:
    folders = [Path(folder) for folder in os.get_exec_path()]
    folders += [folder for pattern in PACKAGED for folder in sorted(Path("/").glob(pattern.removeprefix("/")))]
    if with_bundled:
        folders += _bundled()
    for folder in folders:
        if all(os.access(folder / program, os.X_OK) for program in PROGRAMS):
            output = _output([str(folder / "pg_dump"), "--version"])
            if (version := _VERSION.search(output)) is not None:
                yield ClientPrograms(folder, int(version[1]))


def _bundled() -> Sequence[Path]:
    try:
        return embedded_binaries.all_installed()
    except Refused:
        return ()


def _output(command: Sequence[str]) -> str:
    try:
        return subprocess.run(command, capture_output=True, check=False, text=True, timeout=30).stdout
    except OSError, subprocess.SubprocessError:
        return ""
