"""Serve the files that a machine fetches below `/boot/MAC/` while it has a boot lease.

A request chooses among a few fixed names, and the lease chooses the folder, so no text of a client becomes a path.

A *boot lease* lets one machine boot a ramdisk over the network; `lease.entry` is its part of the site agent's spec. The
machine fetches a boot script, the kernel, the ramdisk and the *secret*: a second initramfs with a join token and an
*assertion*, which is the agent's signed statement that it served this machine.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from http import HTTPStatus
from ipaddress import IPv4Address
from typing import Final

import structlog

from bettercompute.daemon.boot_settings import BootNetwork
from bettercompute.daemon.config import WebSocketSettings
from bettercompute.daemon.handlers import HandlerFailed
from bettercompute.daemon.identity.store import LoadedIdentity
from bettercompute.daemon.site.cache import BootCache
from bettercompute.daemon.site.http import Request, Response, error_response
from bettercompute.daemon.site.leases import Lease, Leases, ServedScript
from bettercompute.daemon.site.unpacking import IMAGE, MANIFEST
from bettercompute.errors import BetterComputeError
from bettercompute.metal.boot_file import BootFile, GivenAddress
from bettercompute.metal.boot_script import folder_of
from bettercompute.metal.dhcp import firmware_uuid
from bettercompute.pki import discovery, join_token
from bettercompute.protocol import messages
from bettercompute.protocol.envelopes import sha256

__all__ = ["BootServer"]

log = structlog.get_logger("bcd.site")

_PATH: Final = re.compile(
    r"/boot/(?P<mac>[0-9a-f]{2}([:-][0-9a-f]{2}){5})/(?P<name>script|grub|kernel|ramdisk|secret|image|image/manifest)"
)
# The lifetime of an assertion. A large server takes minutes to unpack its ramdisk and find its disks.
_ASSERTION_MS: Final = 30 * 60_000
# GRUB asks for the secret before it reads the ramdisk, and it reads slowly.
_ASSERTION_FOR_GRUB_MS: Final = discovery.LIFETIME_MS_MAX
_NO_LEASE: Final = error_response(HTTPStatus.NOT_FOUND, "no lease: `better-compute machines inspect` makes one")


@dataclass(frozen=True, slots=True, kw_only=True)
class BootServer:
    """Answers the requests of iPXE, GRUB and ramdisks."""

    leases: Leases
    cache: BootCache
    networks: tuple[BootNetwork, ...]
    identity: Callable[[], LoadedIdentity]
    websocket: Callable[[], WebSocketSettings]
    fetch_join_string: Callable[[messages.site.BootEntry], Awaitable[bytes]]
    store_leases: Callable[[], Awaitable[None]]
    now_ms: Callable[[], int]

    async def answer(self, request: Request) -> Response:
        """Return the response, and record the machine's boot step in its lease."""
        if (found := _PATH.fullmatch(request.path)) is None:
            return error_response(HTTPStatus.NOT_FOUND, "a machine begins at /boot/MAC/script")
        mac_address, name = found["mac"].replace("-", ":"), found["name"]
        # The running ramdisk fetches the image, so that must work even after the lease's boots are used up.
        if name.startswith("image"):
            lease = self.leases.unexpired(mac_address)
            if lease is None or not lease.entry.image_sha256:
                return _NO_LEASE
            return Response(self.cache.image(lease.entry.image_sha256) / (IMAGE if name == "image" else MANIFEST))
        if (lease := self.leases.bootable(mac_address)) is None:
            return _NO_LEASE
        if name == "grub" and not lease.entry.grub_script:  # only a lease for Secure Boot has a script for GRUB
            return _NO_LEASE
        if name in {"script", "grub"}:
            # Remember the client, because `_secret` serves only that address.
            lease.script = ServedScript(address=request.peer, uuid=firmware_uuid(request.query.removeprefix("uuid=")))
            self.leases.note(lease, "script")
            return Response((lease.entry.grub_script if name == "grub" else lease.entry.ipxe_script).encode())
        if name == "secret":
            return await self._secret(lease, request)
        self.leases.note(lease, "kernel" if name == "kernel" else "ramdisk")
        return Response(self.cache.ramdisk(lease.entry.ramdisk_sha256) / name)

    async def _secret(self, lease: Lease, request: Request) -> Response:
        script, entry = lease.script, lease.entry
        if script is None or script.address != request.peer:
            return error_response(HTTPStatus.FORBIDDEN, "the secret is served once, to the address that has the script")
        lease.script = None  # a second secret requires that the machine fetches its script again
        try:
            # The join token is fetched only now, so that it is fresh and a script never waits for the control plane.
            join_string = (await self.fetch_join_string(entry)).decode()
            boot = self._boot_file(entry, join_string, script, request)
        except (HandlerFailed, BetterComputeError, OSError, ValueError) as error:
            log.warning("a machine cannot be given its secret", mac_address=entry.mac_address, why=str(error))
            return error_response(HTTPStatus.SERVICE_UNAVAILABLE, "no secret: the site agent's log says why")
        # The lease may have expired, been used up or been replaced while the join token was fetched.
        if self.leases.bootable(entry.mac_address) is not lease:
            return _NO_LEASE
        self.leases.note(lease, "secret")
        await self.store_leases()  # before the secret is sent, so that a kill cannot lose the count of boots
        log.info("a machine boots its ramdisk", mac_address=entry.mac_address, address=request.peer)
        return Response(boot.as_initramfs())

    def _boot_file(
        self, entry: messages.site.BootEntry, join_string: str, script: ServedScript, request: Request
    ) -> BootFile:
        identity, websocket, now_ms = self.identity(), self.websocket(), self.now_ms()
        assertion = messages.site.DiscoveryAssertion(
            site_node_id=identity.record.node_id,
            site=identity.record.site,
            mac_address=entry.mac_address,
            uuid=script.uuid,
            nonce_sha256=sha256(join_token.parse_token(join_string).secret),
            issued_at_ms=now_ms,
            not_after_ms=now_ms + (_ASSERTION_FOR_GRUB_MS if entry.grub_script else _ASSERTION_MS),
        )
        image_url = f"http://{request.host}:{request.port}{folder_of(entry.mac_address)}/image"
        return BootFile(
            workflow_id=entry.workflow_id,
            mac_address=entry.mac_address,
            join_string=join_string,
            assertion=discovery.sign_assertion(assertion, key=identity.key, chain_der=identity.chain_der),
            approvers=identity.record.approvers,
            stay=entry.stay,  # whether operators may run programs in this boot
            websocket_url=websocket.url,
            proxy_ca_pem=websocket.proxy_ca_file.read_text("latin-1") if websocket.proxy_ca_file else "",
            image_url=image_url if entry.image_sha256 else "",
            given_address=self._given_address(request),
        )

    def _given_address(self, request: Request) -> GivenAddress | None:
        """Return the client's network settings if its IP address is from one of this agent's DHCP ranges."""
        peer = IPv4Address(request.peer)
        for network in self.networks:
            if network.range is not None and network.range[0] <= peer <= network.range[1]:
                # dnsmasq names itself as the router of its own network.
                default_router = request.host if IPv4Address(request.host) in network.cidr else ""
                return GivenAddress(
                    address=f"{peer}/{network.cidr.prefixlen}",
                    router=str(network.router or default_router),
                    dns=tuple(map(str, network.dns)),
                )
        return None
