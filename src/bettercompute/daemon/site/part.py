"""The site agent, an optional part of a node that boots bare-metal machines as the spec's section `site` says.

A port that is taken or an interface that is missing does not stop the daemon, because operators reach the host through
it. The problem becomes the condition `BootServerDown`, and serving is tried again.

A *lease* lets one machine boot over the network, and a *boot entry* of the spec grants it. A *sighting* is a boot
request from a machine without a lease.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import structlog

from bettercompute.daemon.access import check_power
from bettercompute.daemon.boot_settings import BootSettings
from bettercompute.daemon.commands.programs import ProgramStarter
from bettercompute.daemon.config import DaemonConfig
from bettercompute.daemon.handlers import HandlerFailed
from bettercompute.daemon.identity.store import LoadedIdentity
from bettercompute.daemon.journal.records import PutDocument
from bettercompute.daemon.optional import Offer
from bettercompute.daemon.sections import SectionFailed
from bettercompute.daemon.site import http, sockets
from bettercompute.daemon.site.bmc.control import BmcControl
from bettercompute.daemon.site.boot_server import BootServer
from bettercompute.daemon.site.cache import BootCache
from bettercompute.daemon.site.dnsmasq import Dnsmasq, check_addresses
from bettercompute.daemon.site.host import check_host
from bettercompute.daemon.site.leases import Leases
from bettercompute.daemon.site.sightings import Sightings
from bettercompute.daemon.site.unpacking import SIGNED_LOADERS
from bettercompute.daemon.status.conditions import Conditions
from bettercompute.daemon.tasks import cancel_all, run_all, wait_for_event
from bettercompute.errors import Refused, Unavailable
from bettercompute.metal.dhcp import BootRequest
from bettercompute.protocol import messages
from bettercompute.world import Clock

__all__ = ["SiteDependencies", "SitePart"]

log = structlog.get_logger("bcd.site")

_LEASES_DOCUMENT: Final = "site-leases"
_SIGHTINGS_DOCUMENT: Final = "site-sightings"
_RETRY_S: Final = 5.0
# The minimum time between two reports. It limits the load that the boot network can put on the journal and the
# control plane.
_REPORT_PAUSE_S: Final = 0.5
_EXPIRY_CHECK_S: Final = 5.0
# Concurrent requests for join tokens. A gateway refuses a node that has many more requests open than this.
_SECRET_REQUESTS_MAX: Final = 8


@dataclass(frozen=True, slots=True, kw_only=True)
class SiteDependencies:
    """What the part needs of the node."""

    config: Callable[[], DaemonConfig]
    identity: Callable[[], LoadedIdentity]
    spec: Callable[[], messages.site.SiteSpec]
    """Returns the section `site` if the spec is signed, and otherwise an empty one."""
    fetch_join_string: Callable[[messages.site.BootEntry], Awaitable[bytes]]
    documents: Mapping[str, bytes]
    """The journal's documents, as it was opened."""
    starter: ProgramStarter
    """Its `write` also stores documents."""
    conditions: Conditions
    reconcile_soon: Callable[[], None]
    clock: Clock
    server_time_ms: Callable[[], int]


class SitePart:
    """The `OptionalPart` that serves machines. It is also the reconciler of the section `site`."""

    def __init__(self, node: SiteDependencies) -> None:
        self.bmcs = BmcControl()
        self._node = node
        self._report_due = asyncio.Event()  # set when a lease or a sighting has changed
        # Set when dnsmasq's list of machines that may boot needs an update.
        self._dnsmasq_update_due = asyncio.Event()
        stored = node.documents
        now_ms = node.server_time_ms
        self._leases = Leases(stored=stored.get(_LEASES_DOCUMENT, b""), now_ms=now_ms, changed=self._report_due.set)
        self._sightings = Sightings(
            stored=stored.get(_SIGHTINGS_DOCUMENT, b""), now_ms=now_ms, changed=self._report_due.set
        )
        self._settings: BootSettings | None = None
        self._cache: BootCache  # `start` makes it
        self._problem = ""  # why the boot server is down; empty while it serves
        self._first_attempt_done = asyncio.Event()
        self._secret_slots = asyncio.Semaphore(_SECRET_REQUESTS_MAX)
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self, config: DaemonConfig) -> None:
        """Serve as `[boot]` says. Return when the first attempt has succeeded or failed."""
        self.spec_changed()
        if config.boot == self._settings:
            return
        await self.close()
        root = config.boot.cache_dir or config.state_dir / "cache"
        # Keep the cache object while its folder is the same: a new one would delete the running downloads as leftovers.
        if self._settings is None or root != self._cache.root:
            # The cache downloads with the settings of `[logs]`, such as its CA bundle.
            self._cache = BootCache(
                root, downloads=lambda: self._node.config().logs, leased=self._leases.files, clock=self._node.clock
            )
        self._settings = config.boot
        self._first_attempt_done.clear()
        self._tasks = [
            asyncio.create_task(self._keep_serving(config.boot, config.state_dir / "dnsmasq"), name="boot server"),
            asyncio.create_task(self._keep_reporting(), name="boot reports"),
        ]
        await self._first_attempt_done.wait()

    async def close(self) -> None:
        """Stop serving."""
        await cancel_all(*self._tasks)

    def advertised(self) -> Offer:
        """Return an empty offer: the node's role already identifies a site agent."""
        return Offer()

    def spec_changed(self) -> None:
        """Follow the section `site`, and the host's consent to it."""
        self._leases.follow(() if self._refusal() else self._node.spec().boot_entries)
        self._dnsmasq_update_due.set()

    def converge(self, spec: messages.NodeSpec) -> str:
        """Raise `SectionFailed` if the spec has leases that the agent cannot serve. An empty section converges."""
        if not spec.site.value:  # `site` is a protobuf `Any`, and `value` is its serialized content
            return ""
        if refusal := self._refusal():
            raise refusal
        if self._problem:
            raise SectionFailed("no-boot-server", self._problem)
        # The section has content, and `spec()` hides that content only if the spec is unsigned.
        if not self._node.spec().boot_entries:
            raise SectionFailed("unsigned", "machines require a signed spec: set `pki.command_signing`")
        return ""

    async def prepare(
        self, payload: messages.site.BootPrepareRamdiskPayload, *, progress: Callable[[str], Awaitable[None]]
    ) -> messages.site.BootPrepareRamdiskResult:
        """Fetch and verify all that a machine will ask for. Raises `HandlerFailed`."""
        if self._problem:
            raise HandlerFailed("no-boot-server", self._problem)
        check_addresses(self._node.config().state_dir / "dnsmasq", payload.deployed_mac_addresses)
        await progress("fetching the ramdisk")
        await self._cache.prepare_ramdisk(payload.ramdisk)
        signed = all((self._cache.ramdisk(payload.ramdisk.sha256) / name).exists() for name in SIGNED_LOADERS)
        if not payload.HasField("image"):
            return messages.site.BootPrepareRamdiskResult(signed_loaders=signed)
        await progress("fetching and converting the image")
        return messages.site.BootPrepareRamdiskResult(
            image_bytes=await self._cache.prepare_image(payload.image),
            image=await self._cache.image_facts(payload.image.sha256),
            signed_loaders=signed,
        )

    def add_to_report(self, report: messages.StatusReport) -> None:
        """Add the leases' steps, and the machines that have asked without a lease."""
        report.site.Pack(self._leases.status())
        report.discovered.extend(self._sightings.machines())

    def _refusal(self) -> SectionFailed | None:
        """Return the failure to report if the host's configuration does not consent to the section `site`."""
        try:
            check_power(self._node.config().access, "site")
        except Refused as refusal:
            return SectionFailed(refusal.reason, refusal.message)
        return None

    async def _keep_serving(self, settings: BootSettings, folder: Path) -> None:
        while True:
            try:
                await self._serve(settings, folder)
            except Refused as refusal:
                self._set_problem(refusal.message)
            except OSError as error:
                self._set_problem(f"{error.filename}: {error.strerror}" if error.filename else str(error.strerror))
            except Exception as error:
                log.exception("the boot server failed")
                self._set_problem(repr(error))
            await asyncio.sleep(_RETRY_S)

    async def _serve(self, settings: BootSettings, folder: Path) -> None:
        node = self._node
        check_host(settings, role=node.identity().record.role)
        await asyncio.to_thread(self._cache.open)
        server = BootServer(
            leases=self._leases,
            cache=self._cache,
            networks=settings.networks,
            identity=node.identity,
            websocket=lambda: node.config().websocket,
            fetch_join_string=self._fetch_join_string,
            store_leases=self._store_leases,
            now_ms=node.server_time_ms,
        )
        with sockets.listen(settings) as listener:
            address, port = listener.getsockname()
            if not settings.networks:  # the agent serves no DHCP, so it needs no dnsmasq
                self._report_serving(address, port)
                return await http.serve(listener, server.answer)
            address, port = sockets.served_address(settings, listener)
            dnsmasq = Dnsmasq(folder, node.starter)
            self._update_dnsmasq(dnsmasq)
            return await run_all(
                http.serve(listener, server.answer),
                sockets.hear_requests(settings.interface, self._on_boot_request),
                dnsmasq.run(settings, address=address, port=port, ready=lambda: self._report_serving(address, port)),
                self._keep_updating_dnsmasq(dnsmasq),
            )

    async def _fetch_join_string(self, entry: messages.site.BootEntry) -> bytes:
        async with self._secret_slots:
            return await self._node.fetch_join_string(entry)

    def _report_serving(self, address: str, port: int) -> None:
        log.info("serving machines", url=f"http://{address}:{port}")
        self._set_problem("")

    def _set_problem(self, problem: str) -> None:
        self._problem = problem
        self._node.conditions.set("BootServerDown", holds=bool(problem), reason="no-boot-server", message=problem)
        self._node.reconcile_soon()
        self._first_attempt_done.set()

    async def _keep_updating_dnsmasq(self, dnsmasq: Dnsmasq) -> None:
        while True:
            await wait_for_event(self._dnsmasq_update_due, timeout_s=_EXPIRY_CHECK_S)
            self._update_dnsmasq(dnsmasq)

    def _update_dnsmasq(self, dnsmasq: Dnsmasq) -> None:
        """Tell dnsmasq which machines may boot, and with which boot loaders."""
        entries = [lease.entry for lease in self._leases.all_bootable()]
        # A `grub_script` means Secure Boot. Take the boot loaders from such a machine's ramdisk if possible, because
        # only that ramdisk is known to include the signed ones.
        preferred = max(entries, key=lambda entry: (bool(entry.grub_script), entry.not_after_ms), default=None)
        loaders = None if preferred is None else self._cache.ramdisk(preferred.ramdisk_sha256)
        secure = {entry.mac_address for entry in entries if entry.grub_script}
        dnsmasq.allow((entry.mac_address for entry in entries), loaders=loaders, secure_boot=secure)

    def _on_boot_request(self, request: BootRequest) -> None:
        if (lease := self._leases.bootable(request.mac_address)) is not None:
            self._leases.note(lease, "dhcp")
        elif self._leases.unexpired(request.mac_address) is None:  # a machine with a used-up lease is no sighting
            self._sightings.note(request)

    async def _store_leases(self) -> None:
        self._dnsmasq_update_due.set()  # a lease may have used up its last boot
        await self._node.starter.write(PutDocument(_LEASES_DOCUMENT, self._leases.status().SerializeToString()))

    async def _keep_reporting(self) -> None:
        while True:
            await wait_for_event(self._report_due, timeout_s=None)
            self._node.conditions.changed()  # triggers a status report, which calls `add_to_report`
            try:
                await self._store_leases()
                await self._node.starter.write(PutDocument(_SIGHTINGS_DOCUMENT, self._sightings.encode()))
            except Unavailable as error:
                log.warning("the steps of booting machines could not be stored", why=error.message)
            await asyncio.sleep(_REPORT_PAUSE_S)
