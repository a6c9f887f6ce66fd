"""Fetch the ISO files of one instance, and put them into its CD drives.

A download may take an hour. So it runs beside the instance's steps, and only a start and a live migration wait for it.

A step is one action of the host for an instance (see `rules`), and `Situation` is the state from which the next step is
chosen.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from bettercompute.daemon.instances.failures import sentence_of
from bettercompute.daemon.instances.ports import CdDrives, Secret
from bettercompute.daemon.instances.rules import Situation, Step, changed
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.daemon.tasks import cancel_all
from bettercompute.protocol import messages
from bettercompute.vms.images import cd_drives
from bettercompute.vms.states import ISO_FAILED, ISO_HASH

__all__: list[str] = []


class CdChanger:
    """Manages one instance's ISO downloads and CD media.

    `port` is the runtime's interface to its CD drives. It is None if there are none. `wake` is called when a download
    has ended.
    """

    def __init__(
        self, situation: Situation, port: CdDrives | None, *, secret: Secret, wake: Callable[[], None]
    ) -> None:
        self._situation = situation
        self._port = port
        self._secret = secret
        self._wake = wake
        self._id = situation.entry.allocation_id
        self._downloads: dict[tuple[bytes, str], asyncio.Task[InstanceFailed | None]] = {}
        """The downloads by hash and URL. Each stays until `_poll_download` has read its result."""

    async def fetch(self, spec: messages.InstanceSpec, *, may_fail: bool = False) -> None:
        """Wait until the host has the ISO files. If this is cancelled, their downloads go on.

        With `may_fail`, a guest that boots from its disk does without a file that cannot be downloaded.
        """
        for iso in cd_drives.media(spec):
            try:
                while not self._poll_download(iso):
                    await asyncio.wait([self._ensure_download(iso)])
            except InstanceFailed:
                if spec.boots_iso or not may_fail:
                    raise

    def spec_with_available_isos(self, spec: messages.InstanceSpec) -> messages.InstanceSpec:
        """Return a copy of the spec in which drives are empty if the host lacks their ISO files."""
        bootable = changed(spec)  # `changed` with no changes returns a copy
        for drive in bootable.cd_drives:
            if drive.HasField("iso") and not self._drives.isos.has(self._id, drive.iso):
                drive.ClearField("iso")
        return bootable

    async def change(self, spec: messages.InstanceSpec) -> None:
        """Insert the ISO files that the host has, leave the other drives empty, and start the missing downloads."""
        situation = self._situation
        present: list[messages.InstanceImage | None] = []
        for drive in spec.cd_drives:
            is_here = drive.HasField("iso") and self._drives.isos.has(self._id, drive.iso)
            present.append(drive.iso if is_here else None)
        try:
            await self._drives.change_media(self._id, present)
        except InstanceFailed as failure:
            raise InstanceFailed(ISO_FAILED, f"the media cannot be changed: {failure.message}") from None
        # Record the hash of the ISO in each drive. That of an empty drive is empty.
        situation.media = tuple(b"" if iso is None else iso.sha256 for iso in present)
        await self.release(spec)
        missing = [iso for iso in cd_drives.media(spec) if iso not in present]
        for iso in missing:
            # Start all downloads before `_poll_download` can raise the failure of one.
            self._ensure_download(iso)
        arrived = [self._poll_download(iso) for iso in missing]
        # `awaits_iso` keeps `rules` from repeating this step until a download ends. If one already has, repeat it now.
        situation.awaits_iso = bool(missing) and not any(arrived)

    async def release(self, spec: messages.InstanceSpec) -> None:
        """Release the ejected ISO files. No guest may still have them in a drive."""
        if self._port is not None:
            await self._port.isos.keep_only(self._id, cd_drives.media(spec))

    async def cancel_downloads(self, *, except_for: messages.InstanceSpec | None = None) -> None:
        """Cancel the downloads that the spec `except_for` does not need, and forget the failed ones."""
        wanted = set() if except_for is None else set(map(_key, cd_drives.media(except_for)))
        unwanted_or_done = [key for key, task in self._downloads.items() if key not in wanted or task.done()]
        await cancel_all(*map(self._downloads.pop, unwanted_or_done))

    def _poll_download(self, iso: messages.InstanceImage) -> bool:
        """Return whether the host has an ISO file. A failed download raises once, and can then be started again."""
        if (task := self._downloads.get(_key(iso))) is not None and task.done():
            del self._downloads[_key(iso)]
            if (failure := task.result()) is not None:
                raise failure
        return self._drives.isos.has(self._id, iso)

    def _ensure_download(self, iso: messages.InstanceImage) -> asyncio.Task[InstanceFailed | None]:
        if _key(iso) not in self._downloads:
            self._downloads[_key(iso)] = asyncio.create_task(self._run_download(iso), name=f"ISO for {self._id}")
        return self._downloads[_key(iso)]

    async def _run_download(self, iso: messages.InstanceImage) -> InstanceFailed | None:
        situation = self._situation
        try:
            await self._drives.isos.fetch(self._id, iso, self._secret)
        except Exception as error:  # noqa: BLE001 - the next step reports it; `sentence_of` logs a bug
            reason, problem = sentence_of(error)
            # Use an ISO-specific reason. With the download's own, the control plane would blame the root disk's image
            # or backup.
            message = f"the ISO {iso.name} cannot be fetched: {problem}, or eject it"
            return InstanceFailed(ISO_HASH if reason == "image-hash" else ISO_FAILED, message)
        else:
            if situation.failure is not None and situation.failure.step is Step.CHANGE_MEDIA:
                # The step has failed for the other drive's ISO. Clear its retry delay, to insert this ISO at once.
                situation.failure = None
            return None
        finally:
            situation.awaits_iso = False
            self._wake()

    @property
    def _drives(self) -> CdDrives:
        if self._port is None:
            raise InstanceFailed(ISO_FAILED, "the host's runtime has no CD drives: migrate the instance")
        return self._port


def _key(iso: messages.InstanceImage) -> tuple[bytes, str]:
    return iso.sha256, iso.url
