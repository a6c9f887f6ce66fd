"""Releases for tests of upgrades, and the part of systemd that an upgrade needs: it starts a daemon again that failed.

A release is a small archive whose `bin/bcd` starts this checkout under another version.
"""

from __future__ import annotations

import asyncio
import hashlib
import io
import json
import shlex
import signal
import sys
import tarfile
from dataclasses import dataclass, field
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric import ec

from bettercompute.daemon.journal.records import FORMAT
from bettercompute.daemon.releases import PLATFORM
from bettercompute.pki import signatures
from bettercompute.protocol import messages
from bettercompute.protocol.envelopes import release_input

# What systemd takes for an orderly end, with exit code 0.
CLEAN = frozenset({0, *(-int(number) for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM, signal.SIGPIPE))})
PREVENTS_RESTART = 2
START = """
import bettercompute
bettercompute.__version__ = {version!r}
{spoil}
from bettercompute.cli.bcd import main
main()
"""


@dataclass(frozen=True)
class Release:
    """An archive with its signature."""

    version: str
    data: bytes
    signature: bytes

    @property
    def sha256(self) -> bytes:
        return hashlib.sha256(self.data).digest()

    def payload(self, **changes: object) -> messages.DaemonUpgradePayload:
        """Return the payload of the command that upgrades to it."""
        values: dict[str, object] = {
            "target_version": self.version,
            "sha256": self.sha256,
            "size_bytes": len(self.data),
            "release_signature": self.signature,
        }
        return messages.DaemonUpgradePayload(**(values | changes))  # type: ignore[arg-type]


def make_release(
    version: str, key: ec.EllipticCurvePrivateKey, *, spoil: str = "", script: str = "", **manifest: object
) -> Release:
    """Make a release. `spoil` is Python that runs before its `main`, `script` is shell that runs before Python."""
    program = START.format(version=version, spoil=spoil)
    start = f'#!/bin/sh\n{script}\nexec {shlex.quote(sys.executable)} -I -c {shlex.quote(program)} "$@"\n'
    described = {"version": version, "platform": PLATFORM, "journal_format": FORMAT, **manifest}
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz") as archive:
        for name, text, mode in (("bin/bcd", start, 0o755), ("release.json", json.dumps(described), 0o644)):
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(text.encode()), mode
            archive.addfile(entry, io.BytesIO(text.encode()))
    return sign(packed.getvalue(), key, version=version)


def sign(data: bytes, key: ec.EllipticCurvePrivateKey, *, version: str = "9.0.0") -> Release:
    """Sign a file."""
    return Release(version, data, signatures.sign_raw(key, release_input(hashlib.sha256(data).digest())))


@dataclass
class Supervisor:
    """Runs `bcd node` as the shipped unit does: again after a failure, and not after exit codes 0 and 2."""

    config: Path
    log: Path
    program: tuple[str, ...] = (sys.executable, "-P", "-m", "bettercompute.cli.bcd")
    ends: list[int] = field(default_factory=list)
    process: asyncio.subprocess.Process | None = None
    task: asyncio.Task[None] | None = None

    def start(self) -> None:
        self.task = asyncio.create_task(self._run())

    async def _run(self) -> None:
        while True:
            with self.log.open("ab") as log:
                self.process = await asyncio.create_subprocess_exec(
                    *(*self.program, "node", "--config", self.config.name),
                    cwd=self.config.parent,
                    stdin=asyncio.subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                )
            code = await self.process.wait()
            self.ends.append(code)
            if code in CLEAN or code == PREVENTS_RESTART:
                return

    async def stop(self) -> None:
        """End the daemon for good."""
        if self.task is not None:
            self.task.cancel()
            await asyncio.gather(self.task, return_exceptions=True)
        if self.process is not None and self.process.returncode is None:
            self.process.kill()
            await self.process.wait()
