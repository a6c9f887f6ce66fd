"""The releases in the state folder: unpack and check a new one, switch to it, and keep it or roll it back.

`daemon.launcher` executes what `switch.json` names. Any other release folder is unused and is removed.
See docs/install/daemon.md, "Upgrades".

A *release* is a version of bcd that an upgrade has unpacked, as opposed to the `bcd` installed by hand. A new release
is on *trial*: it is rolled back unless it holds a session with the control plane in time. The *guard* (`daemon.guard`)
is a release's parent process, which falls back to the previous version if starts keep failing.

`started` says how this process was launched. Its `version` and `build` are those of the installed `bcd`, and its
`release` is the running release's folder, or empty if the installed `bcd` runs. A switch applies only while its
`installed` equals that build, and its `before` is the release to roll back to.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import gzip
import json
import os
import shlex
import shutil
import signal
import sys
import zlib
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import structlog

from bettercompute.daemon import guard, launcher
from bettercompute.daemon.journal import records
from bettercompute.daemon.launcher import ERROR_FILE, RELEASES_FOLDER, Launch, Switch, Trial
from bettercompute.errors import Refused
from bettercompute.protocol.limits import MAX_SENTENCE_CHARS
from bettercompute.protocol.statuses import Status
from bettercompute.protocol.versions import release_order
from bettercompute.session.node.state import PendingUpgrade
from bettercompute.text.quantities import format_duration
from bettercompute.world import Clock

log = structlog.get_logger("bcd.releases")

PLATFORM: Final = f"linux-{os.uname().machine}"
MANIFEST_FILE: Final = "release.json"
ARCHIVE_FILE: Final = "release.tar.gz"
# The free space needed, as a multiple of the archive's size: the archive, its content, and headroom.
ROOM_FACTOR: Final = 5
# After a switch the daemon is killed unless it shuts down within this time. The next start still runs the new release.
END_WITHIN_S: Final = 60
_POLL_S: Final = 0.5
_NO_SPACE_ERRNOS: Final = frozenset({errno.ENOSPC, errno.EDQUOT})


class ReleaseRefused(Refused):
    """A release that this host does not accept. `reason` is the reason of the failed command."""

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(message, status=Status.FAILED_PRECONDITION, reason=reason)


@dataclass(frozen=True, slots=True, kw_only=True)
class Manifest:
    """The content of `release.json`. The command must match it, or an old release could pose as a new one."""

    version: str
    platform: str
    journal_format: int


class Releases:
    """The releases of one state folder."""

    def __init__(self, state_dir: Path, started: Launch, *, config_path: Path, clock: Clock) -> None:
        self.started = started
        self.config_path = config_path.absolute()  # `bcd check` runs in another folder
        self.folder = state_dir / RELEASES_FOLDER
        self.switching = asyncio.Lock()
        """Held by the command that prepares a switch."""
        self.switched = asyncio.Event()
        """Set when the daemon must end, so that the release in `switch.json` runs."""
        self._clock = clock
        # The rollback target of the next upgrade: this release, or its guarded copy once `_commit` has made one.
        self._release = started.release
        self._installed_command = started.installed_command or started.command

    @property
    def on_trial(self) -> bool:
        """Return whether this process is a release that is still on trial."""
        return launcher.on_trial(self.started)

    def last_upgrade(self) -> PendingUpgrade | None:
        """Return the last upgrade, if its command may still be unfinished. Remove releases that nothing needs."""
        switch = launcher.read_switch(self.folder)
        if switch is None or switch.trial is None:
            self._remove_unused(switch)
            return None
        trial = switch.trial
        if self.on_trial:
            return PendingUpgrade(command_id=trial.command_id)
        # A trial is recorded, but this process is not the release on trial: the launcher has rolled back.
        if not trial.failure:
            trial = replace(trial, failure=self._explain_rollback(switch, trial))
            switch = replace(switch, trial=trial)
            log.warning("an upgrade failed and was rolled back", why=trial.failure)
            with contextlib.suppress(OSError):  # a full disk; the trial is over all the same
                launcher.write_switch(self.folder, switch)
        self._remove_unused(switch)
        return PendingUpgrade(command_id=trial.command_id, failure=trial.failure)

    def make_folder(self, release_dir: Path, *, size_bytes: int) -> None:
        """Make the folder of a new release. Raises `ReleaseRefused` if free space is short."""
        self.folder.mkdir(mode=0o700, exist_ok=True)
        self._remove_unused(launcher.read_switch(self.folder))
        disk = os.statvfs(self.folder)
        if disk.f_flag & os.ST_NOEXEC:
            raise ReleaseRefused(
                "noexec",
                f"{self.folder} is on a file system mounted noexec, so no release can run there: remount it with "
                "exec, or move state_dir",
            )
        free_bytes, needed_bytes = disk.f_bavail * disk.f_frsize, ROOM_FACTOR * size_bytes
        if free_bytes < needed_bytes:
            raise ReleaseRefused(
                "no-space", f"{self.folder} has {free_bytes} bytes free, and {needed_bytes} are needed: free some space"
            )
        release_dir.mkdir(mode=0o700)

    def link_installed(self, release_dir: Path) -> None:
        """Make a release that runs the `bcd` installed by hand, so that it is checked and tried like any other."""
        command = self._installed_command
        # Keep the interpreter and the program, and drop the arguments of this run.
        _write_program(release_dir, shlex.join(command[: len(command) - len(sys.argv[1:])]))
        manifest = {"version": self.started.version, "platform": PLATFORM, "journal_format": records.FORMAT}
        (release_dir / MANIFEST_FILE).write_text(json.dumps(manifest), encoding="utf-8")
        _sync(release_dir)

    def add_guard(self, release_dir: Path) -> None:
        """Make `daemon.guard` the program of a folder that has a release in its subfolder `FILES_FOLDER`."""
        copy = shutil.copyfile(guard.__file__, release_dir / "guard.py")
        _sync(copy)
        # Run guard.py with the installed Python, in isolated mode. The shell expansion gives the release's folder.
        _write_program(release_dir, f'{shlex.quote(self._installed_command[0])} -I -S "${{0%/bin/bcd}}/{copy.name}"')
        _sync(release_dir)
        _sync(self.folder)

    def remove(self, release_dir: Path) -> None:
        """Remove a release that was refused."""
        shutil.rmtree(release_dir, ignore_errors=True)
        with contextlib.suppress(OSError):  # fails if the parent folder still holds other releases
            self.folder.rmdir()

    def check_manifest(self, release_dir: Path, *, version: str, minimum: str) -> None:
        """Refuse a release that differs from the one in the command, or that could not be rolled back."""
        manifest = read_manifest(release_dir)
        if (manifest.version, manifest.platform) != (version, PLATFORM):
            raise ReleaseRefused(
                "bad-release",
                f"the release is {manifest.version} for {manifest.platform}, and not {version} for {PLATFORM}",
            )
        lowest = minimum or self.started.version
        if release_order(version) < release_order(lowest):
            origin = "[update] version_min in bcd's configuration" if minimum else "the version installed by hand"
            raise ReleaseRefused("below-minimum", f"{version} is below {lowest}, this host's minimum, set by {origin}")
        if manifest.journal_format not in records.READABLE_FORMATS:
            raise ReleaseRefused(
                "no-way-back",
                f"{version} writes a journal of format {manifest.journal_format}, which this bcd cannot read: "
                "upgrade to a version between them first",
            )

    def switch_to(self, release_dir: Path, *, version: str, command_id: str, timeout_ms: int) -> None:
        """Stop the daemon so that the release runs, on trial for `timeout_ms`."""
        now_ms = self._clock.now_ms()
        (self.folder / ERROR_FILE).unlink(missing_ok=True)
        launcher.write_switch(
            self.folder,
            Switch(
                installed=self.started.build,
                release=release_dir.name,
                before=self._release,
                trial=Trial(
                    command_id=command_id, version=version, timeout_ms=timeout_ms, ends_at_ms=now_ms + timeout_ms
                ),
            ),
        )
        signal.setitimer(signal.ITIMER_REAL, END_WITHIN_S)  # its SIGALRM kills a daemon whose shutdown hangs
        self.switched.set()

    async def complete_trial(self, *, holds: Callable[[], bool], why_not: Callable[[], str], for_s: float) -> None:
        """Keep the release once `holds` (a live session) stays true for `for_s`. While false, record `why_not`."""
        live_since_ms = None
        last_reason = ""
        while True:
            await asyncio.sleep(_POLL_S)
            if holds():
                if live_since_ms is None:
                    live_since_ms = self._clock.monotonic_ms()
                is_stable = self._clock.monotonic_ms() - live_since_ms >= for_s * 1000
                if is_stable and await asyncio.to_thread(self._commit):
                    return
            else:
                live_since_ms = None
                if (why := why_not()) and why != last_reason:
                    last_reason = why
                    launcher.note_error(self.started, f"no session: {why}")

    def _commit(self) -> bool:
        """End the trial. Return whether the change was written to disk."""
        switch = launcher.read_switch(self.folder)
        if switch is None:
            return False
        has_guard = bool(self.started.installed_command)  # only a guard sets this field
        if not has_guard:
            switch = replace(switch, release=self._guarded_copy())
        try:
            launcher.write_switch(self.folder, replace(switch, trial=None))
        except OSError as error:
            log.warning("the end of an upgrade's trial cannot be stored yet", why=error.strerror)
            return False
        signal.setitimer(signal.ITIMER_REAL, 0)  # cancel the launcher's timer, which would kill this process
        self._release = switch.release
        self._remove_unused(switch)
        log.info("the upgrade is complete", release=switch.release)
        return True

    def _guarded_copy(self) -> str:
        """Copy this release into a folder with a guard, and return the folder for later starts.

        This is for a release that an older `bcd` has unpacked without a guard.
        """
        copy = self.folder / f"{self.started.release}-guarded"
        shutil.rmtree(copy, ignore_errors=True)
        try:
            files = copy / guard.FILES_FOLDER
            shutil.copytree(self.folder / self.started.release, files, symlinks=True, copy_function=os.link)
            for folder, _, _ in os.walk(files):
                _sync(Path(folder))
            self.add_guard(copy)
        except OSError as error:
            log.warning("this release runs without a guard", why=str(error)[:MAX_SENTENCE_CHARS])
            return self.started.release
        return copy.name

    def _explain_rollback(self, switch: Switch, trial: Trial) -> str:
        if switch.installed != self.started.build:
            return f"another bcd was installed by hand before {trial.version} had passed its trial"
        if trial.left_ms(self._clock.now_ms()) <= 0:
            cause = f"it had no stable session within {format_duration(trial.timeout_ms)}"
        elif trial.starts >= launcher.STARTS_MAX:
            cause = f"it exited {trial.starts} times"
        else:
            cause = "it could not be started"
        error = ""
        with contextlib.suppress(OSError):
            error = (self.folder / ERROR_FILE).read_text(encoding="utf-8", errors="replace").strip()
        message = f"rolled back to the previous version, because {trial.version} did not work: {cause}"
        return (f"{message}; its last error: {error}" if error else f"{message}; see its log")[:MAX_SENTENCE_CHARS]

    def _remove_unused(self, switch: Switch | None) -> None:
        """Remove every release except the running one and those that `switch` may still start."""
        in_use = {self.started.release}
        if switch is not None and switch.installed == self.started.build:
            rolled_back = switch.trial is not None and bool(switch.trial.failure)
            in_use |= {switch.before} if rolled_back else {switch.release, switch.before}
        with contextlib.suppress(FileNotFoundError):
            for release_dir in self.folder.iterdir():
                if release_dir.is_dir() and release_dir.name not in in_use:
                    shutil.rmtree(release_dir, ignore_errors=True)


def read_manifest(release_dir: Path) -> Manifest:
    """Return the content of `release.json`."""
    try:
        content = json.loads((release_dir / MANIFEST_FILE).read_bytes())
        manifest = Manifest(
            version=str(content["version"]),
            platform=str(content["platform"]),
            journal_format=int(content["journal_format"]),
        )
        release_order(manifest.version)  # raises `ValueError` for an invalid version
    except (OSError, ValueError, TypeError, KeyError) as error:
        raise ReleaseRefused("bad-release", f"its {MANIFEST_FILE} cannot be used: {error}") from None
    return manifest


def unpack(release_dir: Path, *, stopped: Callable[[], bool]) -> None:
    """Unpack the archive in `release_dir` durably, then delete the archive. `stopped` is checked between files."""
    import tarfile  # imported late, for the memory of an idle bcd

    archive = release_dir / ARCHIVE_FILE
    try:
        with tarfile.open(archive, "r:gz") as tar:
            tar.extraction_filter = tarfile.data_filter
            for member in tar:
                if stopped():
                    return
                tar.extract(member, release_dir)
    except (tarfile.TarError, gzip.BadGzipFile, zlib.error, EOFError) as error:
        raise ReleaseRefused("bad-release", f"the file is not a release archive: {error}") from None
    archive.unlink()
    for folder, _, names in os.walk(release_dir):
        for path in (*(Path(folder, name) for name in names), Path(folder)):
            if not path.is_symlink():
                _sync(path)
    _sync(release_dir.parent)


def refusal_of(error: OSError) -> ReleaseRefused:
    """Translate a disk error into the command's failure."""
    if error.errno in _NO_SPACE_ERRNOS:
        return ReleaseRefused("no-space", "the disk became full: free some space")
    return ReleaseRefused("bad-disk", f"{error.filename or 'the release'} cannot be written: {error.strerror or error}")


def _write_program(release_dir: Path, command: str) -> None:
    """Store a `bin/bcd` that executes a shell command with its own arguments."""
    program = release_dir / "bin/bcd"
    program.parent.mkdir()
    program.write_bytes(os.fsencode(f'#!/bin/sh\nexec {command} "$@"\n'))
    program.chmod(0o700)
    _sync(program)
    _sync(program.parent)


def _sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
