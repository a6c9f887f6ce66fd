"""An SSH server that lets the user of the test in."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

# As root, sshd needs /run/sshd, which only the host's own SSH service makes.
OWN_RUN = ("unshare", "--mount", "sh", "-c", 'mount -n -t tmpfs none /run && mkdir -m 755 /run/sshd && exec "$@"', "sh")


@contextlib.contextmanager
def running_sshd(folder: Path, *, port: int, wrapper: Sequence[str] = (), settings: str = "") -> Iterator[str]:
    """Run the server, and give the lines that the client's configuration needs. Skips the test without sshd.

    `wrapper` starts it on a host that the caller has made, which has /run/sshd and the homes. `settings` win.
    """
    sshd, keygen = shutil.which("sshd", path=f"{os.environ['PATH']}:/usr/sbin"), shutil.which("ssh-keygen")
    if sshd is None or keygen is None:
        pytest.skip("sshd is not installed")
    for name in ("host", "user"):
        subprocess.run([keygen, "-q", "-t", "ed25519", "-N", "", "-f", str(folder / name)], check=True)
    (folder / "sshd_config").write_text(
        f"{settings}ListenAddress 127.0.0.1:{port}\nHostKey {folder}/host\nAuthorizedKeysFile {folder}/user.pub\n"
        "PidFile none\nStrictModes no\nPasswordAuthentication no\nSubsystem sftp internal-sftp\nMaxStartups 100\n"
        "KexAlgorithms curve25519-sha256\n" + ("" if wrapper else f"SetEnv HOME={folder}\n")
    )
    if not wrapper and os.geteuid() == 0 and not Path("/run/sshd").exists():
        wrapper = OWN_RUN
    with subprocess.Popen([*wrapper, sshd, "-D", "-e", "-f", folder / "sshd_config"], stderr=subprocess.PIPE) as server:
        try:
            line = server.stderr.readline()
            if b"listening" not in line:
                pytest.skip(f"sshd does not start here: {line.decode().strip()}")
            yield f"IdentityFile {folder}/user\nUserKnownHostsFile {folder}/known\n"
        finally:
            server.kill()
