"""The BMC of a simulated machine. Its password and certificate are files, so they survive a dev stack's restart."""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import signal
from collections.abc import Coroutine
from dataclasses import replace
from typing import Final

from bettercompute.pki import durable_files
from bettercompute.pki.durable_files import LocalFiles
from bettercompute.testing.rack.bmc import new_certificate
from bettercompute.testing.rack.hardware import PretendMachine
from bettercompute.testing.rack.quirks import quirks_named
from bettercompute.testing.rack.redfish import Answer, Redfish, Request
from bettercompute.testing.rack.redfish_trees import Shape, tree_of

__all__ = ["MachineBmc"]

_SHAPES: Final = tuple(Shape)
_SLOW_S: Final = 20.0


class MachineBmc(Redfish):
    """A Redfish service that powers a simulated machine. The machines of a rack cycle through the tree shapes."""

    def __init__(self, machine: PretendMachine) -> None:
        self.machine = machine
        self._folder = machine.folder / "bmc"
        self._folder.mkdir(mode=0o700, exist_ok=True)
        self._loop = asyncio.get_running_loop()
        self._boot: asyncio.Task[None] | None = None
        self.certificate = self._read_or_make("certificate.pem", new_certificate())
        # The initial password. The rack's `machines.csv` keeps listing it, even after the password is changed.
        self.first_password = self._read_or_make("first-password", secrets.token_hex(8).encode()).decode()
        shape = _SHAPES[(machine.number - 1) % len(_SHAPES)]
        tree = tree_of(shape, uuid=machine.read_uuid(), serial=machine.serial, mac_address=machine.mac_address)
        super().__init__(tree, password=self._read_or_make("password", self.first_password.encode()).decode())

    async def supply(self, boot: Coroutine[None, None, None]) -> None:
        """Run one boot of the machine, until it ends or the power goes."""
        self._boot = asyncio.create_task(boot)
        try:
            await self._boot
        except asyncio.CancelledError:
            # A power-off cancels only the boot task. Re-raise only if the calling task was cancelled too.
            if (machine_task := asyncio.current_task()) and machine_task.cancelling():
                raise
        finally:
            self._boot = None

    def answer(self, request: Request) -> Answer:
        """Answer with the quirks named in the file `quirks`. A password change ends the quirk `factory-password`."""
        names: list[str] = []
        with contextlib.suppress(FileNotFoundError):
            names = (self._folder / "quirks").read_text(encoding="utf-8-sig", errors="replace").split()
        self.quirks = quirks_named(names)
        self.quirks.factory_password = self.first_password if "factory-password" in names else ""
        slowing_quirk = "slow-reads" if request.method == "GET" else "slow-writes"
        return replace(super().answer(request), delay_s=_SLOW_S if slowing_quirk in names else 0)

    def is_on(self) -> bool:
        """Return whether the machine runs, or is about to."""
        return self._boot is not None or not self.machine.off_file.exists()

    def switch_on(self) -> None:
        """Let the firmware boot."""
        self.machine.off_file.unlink(missing_ok=True)

    def switch_off(self, *, gracefully: bool) -> None:
        """Stop the machine's process. This blocks the calling HTTP server thread until the process has ended."""
        asyncio.run_coroutine_threadsafe(self._end_boot(gracefully=gracefully), self._loop).result()

    def set_password(self, password: str) -> None:
        """Give the account a new password, and save it."""
        durable_files.replace_file(LocalFiles(), self._folder / "password", password.encode())
        super().set_password(password)

    async def _end_boot(self, *, gracefully: bool) -> None:
        self.machine.off_file.touch()
        if boot := self._boot:
            if not gracefully:
                with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                    os.kill(int(self.machine.pid_file.read_bytes()), signal.SIGKILL)
            boot.cancel()
            await asyncio.wait([boot])

    def _read_or_make(self, name: str, content: bytes) -> bytes:
        path = self._folder / name
        if not path.exists():
            durable_files.replace_file(LocalFiles(), path, content)
        return path.read_bytes().strip()
