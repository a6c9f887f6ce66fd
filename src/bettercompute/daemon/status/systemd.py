"""Notifies systemd (`Type=notify`) of the daemon's start, reload, stop and status, and serves its watchdog.

Each notification is a datagram to the socket in NOTIFY_SOCKET. Without this variable nothing is sent. See sd_notify(3);
docs/install/daemon.md, "Commands".
"""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Iterator, Mapping

# Ping the watchdog at half of its timeout, which leaves a margin on a busy host.
_WATCHDOG_SHARE = 0.5
_EXTEND_EVERY_S = 30.0
# Long enough for the steps of the start that follow.
_EXTENSION_US = 600_000_000
# Enough for an overloaded host. It is also how long a release that hangs keeps the node offline at its first start.
_SWITCH_US = 180_000_000


class SystemdNotifier:
    """The socket of the service manager that started this process, if one did."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        address = environment.get("NOTIFY_SOCKET", "")
        self._address = "\0" + address[1:] if address.startswith("@") else address  # "@" marks an abstract socket
        watchdog = environment.get("WATCHDOG_USEC", "")
        self.watchdog_s = (
            int(watchdog) / 1_000_000 * _WATCHDOG_SHARE if watchdog.isdecimal() and int(watchdog) else None
        )
        """The interval at which to call `alive`; None without a watchdog."""

    def ready(self) -> None:
        """The daemon has its journal and its identity and begins to dial."""
        self._send("READY=1")

    @contextlib.contextmanager
    def extending_start(self) -> Iterator[None]:
        """Keep the start from timing out during the block, for work that would begin again after a restart."""
        done = threading.Event()

        def extend() -> None:
            while not done.wait(_EXTEND_EVERY_S):
                self._send(f"EXTEND_TIMEOUT_USEC={_EXTENSION_US}")

        thread = threading.Thread(target=extend, name="extend-start", daemon=True)
        thread.start()
        try:
            yield
        finally:
            done.set()
            thread.join()

    def switching_release(self) -> None:
        """Give the next release time to start, because the watchdog keeps running across `exec`.

        Its first `alive` ends the extension. A timeout set with WATCHDOG_USEC= would stay, as older releases do not
        reset it.
        """
        self._send(f"EXTEND_TIMEOUT_USEC={_SWITCH_US}")

    def reloading(self, monotonic_us: int) -> None:
        """The configuration is being read again; `ready` follows."""
        self._send(f"RELOADING=1\nMONOTONIC_USEC={monotonic_us}")

    def stopping(self) -> None:
        """The daemon is shutting down gracefully."""
        self._send("STOPPING=1")

    def status(self, sentence: str) -> None:
        """Show a sentence in `systemctl status`."""
        self._send("STATUS=" + sentence.replace("\n", " "))

    def alive(self) -> None:
        """Report to the watchdog that the event loop runs."""
        self._send("WATCHDOG=1")

    def _send(self, message: str) -> None:
        if not self._address:
            return
        # A service manager that does not listen must not stop the service.
        with (
            contextlib.suppress(OSError),
            socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as sender,
        ):
            sender.sendto(message.encode(), self._address)
