"""`daemon.upgrade`: fetch a release from the gateway, check it, and let it take the place of this process.

A refused release leaves the running `bcd` and the disk as they were. This process does not finish the command: the new
version finishes it after staying connected for `trial_s`, or the previous version reports the rollback. See
docs/install/daemon.md, "Upgrades".
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Final, TypeVar

from bettercompute import __version__
from bettercompute.daemon.access import check_power
from bettercompute.daemon.guard import FILES_FOLDER
from bettercompute.daemon.handlers import (
    Handler,
    HandlerCancelled,
    HandlerContext,
    HandlerDependencies,
    HandlerFailed,
)
from bettercompute.daemon.handlers._waiting import wait_until_idle
from bettercompute.daemon.releases import ARCHIVE_FILE, ReleaseRefused, Releases, refusal_of, unpack
from bettercompute.errors import BetterComputeError, Refused
from bettercompute.pki import keyfiles, signatures
from bettercompute.protocol import messages, service
from bettercompute.protocol.envelopes import release_input
from bettercompute.protocol.frames import decode_message, encode_message
from bettercompute.protocol.kinds import KINDS, encode_result
from bettercompute.protocol.limits import MAX_FRAME_BYTES
from bettercompute.protocol.statuses import Status
from bettercompute.protocol.versions import DOWNGRADE_KIND, UPGRADE_KIND, is_older, release_order
from bettercompute.text.quantities import format_duration
from bettercompute.transport.calls import Connection
from bettercompute.transport.client import raise_for_status

CHECK_TIMEOUT_MS: Final = 120_000
RETRY_S: Final = 5.0
# Give up this long before the command's timeout, to have time to report the reason.
MARGIN_S: Final = 2.0
SHA256_BYTES: Final = 32
_OUTPUT_BYTES: Final = 4_096
_ENVIRONMENT: Final = {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "LANG": "C.UTF-8"}
# The gateway is busy or shutting down: another attempt may succeed.
_TRANSIENT: Final = frozenset({Status.UNAVAILABLE, Status.RESOURCE_EXHAUSTED, Status.DEADLINE_EXCEEDED})

T = TypeVar("T")


class DaemonUpgrade:
    """Replaces this daemon by another version."""

    kind = UPGRADE_KIND

    def __init__(self, dependencies: HandlerDependencies, *, kind: str = UPGRADE_KIND) -> None:
        self.kind = kind
        self._authority = dependencies.authority
        self._other_work = dependencies.other_work
        self._releases = dependencies.releases
        self._pinned_version = dependencies.pinned_version
        self._connection = dependencies.connection
        self._ids = dependencies.world.ids

    async def run(self, context: HandlerContext) -> bytes:
        """Switch to the release. Returns only if this process already runs that version."""
        payload, releases = context.payload, self._releases
        started_at = asyncio.get_running_loop().time()
        assert isinstance(payload, messages.DaemonUpgradePayload), "the kind table names the payload"
        self._check_allowed(context, payload)
        # Refuse during another upgrade, even if the requested version is running: that upgrade may replace it.
        if releases is not None and (releases.on_trial or releases.switching.locked()):
            raise HandlerFailed("conflict", "another upgrade of this node is in progress: wait for it to finish")
        if payload.target_version == __version__:
            result = messages.DaemonUpgradeResult(previous_version=__version__, version=__version__)
            return encode_result(KINDS[UPGRADE_KIND], result)
        if releases is None:
            raise HandlerFailed("unsupported", "this bcd runs inside another program, and cannot replace itself")
        trial_ms = context.config.value.update.trial_s * 1000
        if context.timeout_ms <= trial_ms:
            raise HandlerFailed(
                "timeout-too-short",
                f"a new version must hold its session for {format_duration(trial_ms)} ([update] trial_s), and the "
                f"command's timeout is {format_duration(context.timeout_ms)}: give it a longer one",
            )
        async with releases.switching:
            try:
                deadline = started_at + context.timeout_ms / 1000 - MARGIN_S
                await self._switch(context, payload, releases, until=deadline)
            except ReleaseRefused as refusal:
                raise HandlerFailed(refusal.reason, refusal.message) from None
            # The daemon shuts down now, which cancels this task.
            return await asyncio.get_running_loop().create_future()  # type: ignore[no-any-return]  # it is never set

    def _check_allowed(self, context: HandlerContext, payload: messages.DaemonUpgradePayload) -> None:
        key_paths = context.config.value.update.release_keys
        if not key_paths:
            raise HandlerFailed(
                "unsupported",
                "this host does not accept releases: list the public signing keys in [update] release_keys of bcd's "
                "configuration",
            )
        version = payload.target_version
        # The version installed by hand is on the disk, and needs neither a file nor a signature.
        installed_version = None if self._releases is None else self._releases.started.version
        if payload.sha256 or version != installed_version:
            _check_signature(payload, key_paths)
        try:
            release_order(version)  # only to validate its format
        except ValueError as error:
            raise HandlerFailed("bad-release", f"target_version {error}") from None
        pinned = self._pinned_version()
        if pinned not in ("", version):
            raise HandlerFailed("pinned", f"the spec pins this node to version {pinned} (daemon.pinned_version)")
        if is_older(version, than=__version__):
            self._check_downgrade_allowed(context, version)

    def _check_downgrade_allowed(self, context: HandlerContext, version: str) -> None:
        """Fail unless the host permits downgrades, and its approvers have signed this one if they must."""
        try:
            check_power(context.config.value.access, DOWNGRADE_KIND)  # also for a downgrade by daemon.upgrade
        except Refused as refusal:
            raise HandlerFailed(refusal.reason, refusal.message) from None
        approvers = self._authority().approvers
        # Approval is needed if the node has approvers for a tier (a class of dangerous commands) that has downgrades.
        needs_approval = approvers.keys and not KINDS[DOWNGRADE_KIND].destructive_tiers.isdisjoint(approvers.tiers)
        # Approvals are checked by kind before a handler runs, so a downgrade that is sent as an upgrade has none.
        if needs_approval and self.kind != DOWNGRADE_KIND:
            raise HandlerFailed(
                "approval-required",
                f"{version} is older than {__version__}, and approvers must sign a downgrade: run `better-compute "
                f"rollouts upgrade {version}`, which asks them",
            )

    async def _switch(
        self, context: HandlerContext, payload: messages.DaemonUpgradePayload, releases: Releases, *, until: float
    ) -> None:
        """Switch to the release. `until` is the deadline, on the event loop's clock."""
        version = payload.target_version
        folder = releases.folder / f"{version}-{self._ids.random_bytes(4).hex()}"
        try:
            await _in_thread(lambda _: releases.make_folder(folder, size_bytes=payload.size_bytes))
            files = folder / FILES_FOLDER
            await _in_thread(lambda _: files.mkdir())
            if payload.sha256:
                await self._fetch(context, payload, files / ARCHIVE_FILE)
                await context.progress(f"unpacking {version}")
                await _in_thread(lambda stop: unpack(files, stopped=stop.is_set))
            else:  # the version installed by hand
                await _in_thread(lambda _: releases.link_installed(files))
            minimum = context.config.value.update.version_min
            await _in_thread(lambda _: releases.check_manifest(files, version=version, minimum=minimum))
            await _in_thread(lambda _: releases.add_guard(folder))
            await _check_program(context, folder, version=version, config_path=releases.config_path)
            await wait_until_idle(
                context,
                lambda: [*(f"command {other}" for other in context.unrepeatable_running()), *self._other_work()],
                until=until,
                cure="upgrade when that has ended, or with a longer timeout",
            )
            releases.switch_to(folder, version=version, command_id=context.command_id, timeout_ms=context.timeout_ms)
        except BaseException as error:
            await _in_thread(lambda _: releases.remove(folder))
            if isinstance(error, OSError) and not isinstance(error, TimeoutError):  # such as a full disk
                raise refusal_of(error) from None
            raise

    async def _fetch(self, context: HandlerContext, payload: messages.DaemonUpgradePayload, archive: Path) -> None:
        """Download the release's file and check its hash. Retry after a lost connection."""
        while True:
            await context.progress(f"fetching {payload.target_version}", 0)
            connection = self._connection()
            pause_s = RETRY_S
            try:
                if connection is not None:
                    return await _fetch_once(context, connection, payload, archive)
            except ReleaseRefused, HandlerCancelled:
                raise
            except BetterComputeError as error:
                if isinstance(error, Refused) and error.status not in _TRANSIENT:
                    raise HandlerFailed(
                        "no-release", f"the gateway refused to send the release: {error.message}"
                    ) from None
                pause_s = max(pause_s, (error.pushback_ms or 0) / 1000)  # the gateway may request a longer pause
            await _pause(context, pause_s)


def create_handler(dependencies: HandlerDependencies) -> Handler:
    """Return the handler of this module's kind."""
    return DaemonUpgrade(dependencies)


def _check_signature(payload: messages.DaemonUpgradePayload, key_paths: tuple[Path, ...]) -> None:
    """Fail unless one of these keys has signed the release's hash."""
    if len(payload.sha256) != SHA256_BYTES:
        raise HandlerFailed("bad-signature", f"sha256 has {len(payload.sha256)} bytes: it must have {SHA256_BYTES}")
    for path in key_paths:
        try:
            key = keyfiles.public_key_from_pem(path.read_bytes(), name=str(path))
        except OSError as error:
            raise HandlerFailed("bad-key", f"release key {path} cannot be read: {error.strerror}") from None
        except Refused as refusal:
            raise HandlerFailed("bad-key", refusal.message) from None
        try:
            return signatures.verify_raw(key, payload.release_signature, release_input(payload.sha256))
        except Refused:
            continue
    raise HandlerFailed("bad-signature", "no key in [update] release_keys of bcd's configuration signed this release")


async def _fetch_once(
    context: HandlerContext, connection: Connection, payload: messages.DaemonUpgradePayload, archive: Path
) -> None:
    digest, size_bytes = hashlib.sha256(), 0
    call = await connection.call(service.FETCH_RELEASE)
    try:
        call.send(encode_message(messages.ReleaseRequest(sha256=payload.sha256)))
        call.half_close()
        with archive.open("wb") as file:
            while (data := await call.receive()) is not None:
                if context.cancelled.is_set():
                    raise HandlerCancelled
                chunk = decode_message(messages.ReleasePiece, data, limit=MAX_FRAME_BYTES).data
                size_bytes += len(chunk)
                if size_bytes > payload.size_bytes:
                    break
                digest.update(chunk)
                await asyncio.to_thread(file.write, chunk)
                await context.progress(
                    f"fetching {payload.target_version}", 100 * size_bytes // max(1, payload.size_bytes)
                )
    finally:
        call.cancel()
    if size_bytes <= payload.size_bytes:  # otherwise we have cut the call short, and its status says nothing
        raise_for_status(call)
    if (digest.digest(), size_bytes) != (payload.sha256, payload.size_bytes):
        raise ReleaseRefused(
            "digest-mismatch", "the file that the gateway sent is not the one that was signed: add the release again"
        )


async def _check_program(context: HandlerContext, folder: Path, *, version: str, config_path: Path) -> None:
    """Have the new `bcd` check itself, the configuration and the identity of this host."""
    program = str(folder / "bin/bcd")
    await context.progress(f"checking {version}")
    try:
        outcome = await context.run_program(
            (program, "check", "--json", "--config", str(config_path)),
            environment=_ENVIRONMENT,
            timeout_ms=CHECK_TIMEOUT_MS,
            limit_bytes=_OUTPUT_BYTES,
            keep_last=True,
        )
    except OSError as error:
        raise ReleaseRefused("check-failed", f"{program} cannot be started: {error.strerror}") from None
    output = (outcome.stderr.strip() or outcome.stdout.strip()).decode(errors="replace").replace("\0", " ")
    if outcome.timed_out or outcome.exit_code:
        how = "did not end in time" if outcome.timed_out else f"ended with exit code {outcome.exit_code}"
        raise ReleaseRefused("check-failed", f"`bcd check` of {version} {how}: {output}")
    try:
        reported_version = json.loads(outcome.stdout)["version"]
    except ValueError, TypeError, KeyError:
        raise ReleaseRefused("check-failed", f"`bcd check` of {version} printed unexpected output: {output}") from None
    if reported_version != version:
        raise ReleaseRefused(
            "bad-release", f"the program is version {reported_version}, and the release says {version}"
        )


async def _pause(context: HandlerContext, seconds: float) -> None:
    """Wait. Raises `HandlerCancelled` if the command is cancelled meanwhile."""
    try:
        async with asyncio.timeout(seconds):
            await context.cancelled.wait()
    except TimeoutError:
        return
    raise HandlerCancelled


async def _in_thread(work: Callable[[threading.Event], T]) -> T:
    """Run `work` in a thread. On cancellation, set its stop event and wait for it to finish."""
    stop = threading.Event()
    task = asyncio.ensure_future(asyncio.to_thread(work, stop))
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        stop.set()
        await asyncio.gather(task, return_exceptions=True)
        raise
