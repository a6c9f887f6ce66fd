"""Run the programs of the platform that a VM is imported from."""

from __future__ import annotations

import subprocess
import tempfile
from typing import Final

from bettercompute.cli.instances.importing.source import refuse_source
from bettercompute.errors import Unavailable
from bettercompute.system import environment
from bettercompute.text.quoting import printable

__all__: list[str] = []

# This is long, because Proxmox's programs are slow to start, and may wait 10 s for a lock.
TIMEOUT_S: Final = 120
_ERROR_LINES_MAX: Final = 3


def output_of(*argv: str, timeout_s: float = TIMEOUT_S) -> str:
    """Return a program's standard output. Warnings on standard error count only if it fails."""
    variables = dict(environment())
    # Under cron and `su`, PATH lacks the sbin folders, where `qm` is.
    variables |= {"LC_ALL": "C.UTF-8", "LANGUAGE": "C", "PATH": f"{variables.get('PATH', '/usr/bin')}:/usr/sbin:/sbin"}
    name = " ".join(argv[:2])
    # Capture the output in files, because a worker that the program leaves behind would keep a pipe open.
    with tempfile.TemporaryFile() as stdout_file, tempfile.TemporaryFile() as stderr_file:
        try:
            done = subprocess.run(
                argv,
                stdin=subprocess.DEVNULL,
                stdout=stdout_file,
                stderr=stderr_file,
                env=variables,
                timeout=timeout_s,
                check=False,
            )
        except FileNotFoundError:
            raise refuse_source(f"{argv[0]} is not installed", "run the import on the host that has the VM") from None
        except subprocess.TimeoutExpired:
            raise Unavailable(f"`{name}` has not answered within {timeout_s:g} s: check the host") from None
        stdout_file.seek(0)
        stderr_file.seek(0)
        if done.returncode == 0:
            return stdout_file.read().decode(errors="replace")
        lines = stderr_file.read().decode(errors="replace").strip().splitlines()
    detail = printable("; ".join(lines[-_ERROR_LINES_MAX:])) or f"exit code {done.returncode}"
    raise refuse_source(f"`{name}` has failed ({detail[-500:]})", "fix that, and run the import again as root")
