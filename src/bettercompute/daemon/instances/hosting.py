"""Find a node's runtime, capacity and missing requirements. Nothing here imports the worker before it is needed.

A runtime runs the guests: libvirt, Cloud Hypervisor, an external driver, or `files`, which only simulates them. The
worker is the part of bcd that manages instances. Its ports (`Ports`) are its interfaces to the host's disks, network
and runtime. Hello is the node's first message to the control plane. The link is the WireGuard tunnel between hosts.
"""

from __future__ import annotations

import asyncio
import functools
import os
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, Protocol

from bettercompute.daemon.access import denial_of
from bettercompute.daemon.instance_settings import FILES, LIBVIRT_KVM, RUNTIME_KIND, runtimes_of
from bettercompute.daemon.instances.disks.file_system import space_at
from bettercompute.daemon.instances.examination import Verdict, examine, lacking_for_backups, lacking_for_pools
from bettercompute.daemon.instances.folders import NULL_ROUTES, TRIAL, inserted_iso_bytes
from bettercompute.daemon.instances.memory import facts
from bettercompute.daemon.instances.migration import link_identity
from bettercompute.daemon.instances.resolvers import upstream_nameservers
from bettercompute.daemon.inventory.host import HostRoot
from bettercompute.daemon.inventory.room import host_room, x86_level
from bettercompute.protocol import capabilities, messages, powers
from bettercompute.protocol.limits import MAX_LABELS
from bettercompute.text.uuids import is_uuid

if TYPE_CHECKING:
    from bettercompute.daemon.config import DaemonConfig
    from bettercompute.daemon.drivers.link import DriverLink
    from bettercompute.daemon.instances.migration.wireguard import WireGuardLink
    from bettercompute.daemon.instances.ports import Ports
    from bettercompute.daemon.instances.runtime import Runtime
    from bettercompute.daemon.instances.trial import Trial
    from bettercompute.world import World

__all__ = ["CAPABILITIES", "Hosting", "LocalHosting", "Means"]

CAPABILITIES: Final = (
    capabilities.TUNNEL_INSTANCE_DIAL,
    capabilities.INSTANCE_NETWORK_POLICY,
    capabilities.INSTANCE_RULE_PROTOCOLS,
    capabilities.INSTANCE_SSH_HOST_ONLY,
    capabilities.INSTANCE_PLACEMENT,
    capabilities.INSTANCE_VOLUMES,
    capabilities.INSTANCE_CPU_LIMIT,
    capabilities.INSTANCE_CONNECTION_LIMIT,
    capabilities.INSTANCE_SHUTDOWN,
    capabilities.INSTANCE_SEED_OPTIONS,
    capabilities.INSTANCE_RESCUE_KEYS,
    capabilities.INSTANCE_VENDOR_DATA,
    capabilities.INSTANCE_IMAGE_COPIES,
    capabilities.INSTANCE_KEPT_DEVICES,
    capabilities.INSTANCE_KEPT_MACHINES,
    capabilities.INSTANCE_BOOT_ORDER,
    capabilities.INSTANCE_IMPORT,
    capabilities.INSTANCE_POOL_IMPORT,
    capabilities.INSTANCE_REVERT_UNDO,
    capabilities.INSTANCE_BACKUP_CHAINS,
    capabilities.INSTANCE_ROOT_BACKUPS,
    capabilities.INSTANCE_DISK_GROWTH,
    capabilities.INSTANCE_SNAPSHOTS,
    capabilities.INSTANCE_SNAPSHOT_MOVE,
    capabilities.INSTANCE_LIVE_MOVE,
    capabilities.INSTANCE_PRIVATE_NETWORKS,
    capabilities.INSTANCE_PRIVATE_ONLY,
    capabilities.INSTANCE_SINGLE_NIC,
    capabilities.INSTANCE_PRIVATE_MTU,
    capabilities.INSTANCE_PRIVATE_FILTER,
    capabilities.INSTANCE_FIREWALL_SOURCES,
    capabilities.INSTANCE_ADDRESSES,
    capabilities.INSTANCE_FLOATING_NAT,
    capabilities.INSTANCE_UPSTREAM_MACS,
    capabilities.INSTANCE_NULL_ROUTES,
    capabilities.HOST_NULL_ROUTES,
    capabilities.INSTANCE_CONTESTED_ADDRESSES,
    capabilities.INSTANCE_PORTS,
    capabilities.INSTANCE_DHCP,
    capabilities.INSTANCE_REBUILD_CANCEL,
    capabilities.INSTANCE_ADDRESS_CHANGE,
    capabilities.INSTANCE_PUBLIC_IPV6,
    capabilities.INSTANCE_OLD_NETWORK,
    capabilities.INSTANCE_CD_DRIVES,
    capabilities.INSTANCE_SECURE_BOOT,
    capabilities.INSTANCE_TPM,
    capabilities.INSTANCE_WINDOWS,
    capabilities.INSTANCE_PROBE,
    capabilities.INSTANCE_NESTED,
    capabilities.INSTANCE_NO_FREEZE,
    capabilities.INSTANCE_PASSWORD,
    capabilities.INSTANCE_POOLS,
    capabilities.HOST_MEMORY_OVERCOMMIT,
)
# The power (a permission that the host's owner can withhold) that each capability needs.
# If `[access] deny` names the power, the host does not advertise the capability, so no instance that needs it is
# placed there.
_POWERS: Final = {
    capabilities.INSTANCE_LIVE_MOVE: powers.INSTANCES_LIVE_MOVE,
    capabilities.INSTANCE_PRIVATE_NETWORKS: powers.INSTANCES_PRIVATE_NETWORKS,
    capabilities.INSTANCE_ADDRESSES: powers.INSTANCES_ADDRESSES,
    capabilities.INSTANCE_PORTS: powers.INSTANCES_PORTS,
    capabilities.INSTANCE_DHCP: powers.INSTANCES_DHCP,
    capabilities.INSTANCE_IMPORT: powers.INSTANCES_DISK,
}


class Hosting(Protocol):
    """A host for instances, before and after its worker runs."""

    @property
    def runtime_name(self) -> str:
        """The runtime's name in instance specs."""
        ...

    def manifests(self) -> list[messages.DriverManifest]:
        """Return the runtime's entry in Hello, unless a driver lists it."""
        ...

    def capabilities(self) -> list[str]:
        """Return what the host enforces."""
        ...

    async def measure(self) -> tuple[messages.HostRoom, messages.VolumeStorage]:
        """Return the host's capacity and the space for disks. Raises `OSError`."""
        ...

    async def has_instances(self) -> bool:
        """Return whether an earlier process has left instances. Raises `OSError`."""
        ...

    def open(self) -> Ports:
        """Return the ports for a worker."""
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class Means:
    """The dependencies that a `LocalHosting` gets from its node."""

    world: World
    boot_id: str
    root: Callable[[], HostRoot]
    config: Callable[[], DaemonConfig]
    driver: Callable[[str], DriverLink | None]
    """Returns the connection to the driver with this name."""
    keeps_trash: Callable[[], bool]
    """Returns whether deleted disks must stay in the trash for their whole retention, even if space is short."""
    is_thin: Callable[[], bool] = field(default=lambda: False)
    """Returns whether disks are thin-provisioned."""


class LocalHosting:
    """This machine as `Hosting` and `Examinable`, with libvirt, Cloud Hypervisor, a driver or the runtime `files`."""

    def __init__(self, runtime: str, config: DaemonConfig, means: Means) -> None:
        self._is_simulated = runtime == FILES
        # A simulated host poses as one with libvirt, so that it gets ordinary instances.
        self.runtime_name = LIBVIRT_KVM if self._is_simulated else runtime
        self._uses_driver = not self._is_simulated and runtime in config.drivers
        self._folder = config.state_dir / "instances" if self._is_simulated else config.instances.folder
        self._config = config
        self._means = means
        found = () if self._is_simulated or self._uses_driver else runtimes_of(config.instances, means.root())
        self._other_runtimes = tuple(name for name in found if name != runtime and name not in config.drivers)
        """The built-in runtimes that the host offers besides `runtime_name`."""

    def manifests(self) -> list[messages.DriverManifest]:
        """Return the runtime's entry in Hello, unless a driver lists it."""
        if self._uses_driver:
            return []
        # The version becomes a label, which distinguishes emulated and simulated hosts from real ones.
        version = FILES if self._is_simulated else self._config.instances.accelerator
        return [messages.DriverManifest(name=name, version=version, kind=RUNTIME_KIND) for name in self._all_runtimes]

    def capabilities(self) -> list[str]:
        """Return the capabilities that the host enforces. A runtime driver gets no CPU pinning or CPU limits."""
        root = self._means.root()
        unsupported = [capabilities.INSTANCE_PLACEMENT, capabilities.INSTANCE_CPU_LIMIT] if self._uses_driver else []
        if self._is_simulated and self._config.storage.simulated is None:  # it has no simulated Ceph
            unsupported.append(capabilities.INSTANCE_POOLS)
        if self.is_real and lacking_for_backups(self._all_runtimes, root):
            unsupported += [capabilities.INSTANCE_BACKUP_CHAINS, capabilities.INSTANCE_SNAPSHOTS]
        elif not self._has_libvirt:
            unsupported.append(capabilities.INSTANCE_SNAPSHOTS)
        # These capabilities have the same requirements as snapshots: libvirt, and the tools of streamed backups.
        if capabilities.INSTANCE_SNAPSHOTS in unsupported:
            unsupported += [
                capabilities.INSTANCE_KEPT_DEVICES,
                capabilities.INSTANCE_IMPORT,
                capabilities.INSTANCE_TPM,
                capabilities.INSTANCE_SNAPSHOT_MOVE,
            ]
        if self.is_real and not self._has_libvirt:
            unsupported += [
                capabilities.INSTANCE_CD_DRIVES,
                capabilities.INSTANCE_DISK_GROWTH,
                capabilities.INSTANCE_SECURE_BOOT,
                capabilities.INSTANCE_WINDOWS,
                capabilities.INSTANCE_NESTED,
                capabilities.INSTANCE_PASSWORD,
                capabilities.HOST_MEMORY_OVERCOMMIT,
            ]
        if self.is_real and not self._has_link:
            unsupported += [capabilities.INSTANCE_LIVE_MOVE, capabilities.INSTANCE_PRIVATE_NETWORKS]
        if self.is_real and not root.has_program("dnsmasq"):
            unsupported.append(capabilities.INSTANCE_DHCP)
        if self.is_real and (not self._has_libvirt or lacking_for_pools(root)):
            unsupported.append(capabilities.INSTANCE_POOLS)
        unsupported += [name for name, power in _POWERS.items() if self._denial(power)]
        return [name for name in CAPABILITIES if name not in unsupported]

    async def measure(self) -> tuple[messages.HostRoom, messages.VolumeStorage]:
        """Return the host's capacity and the space for disks."""
        if self._is_simulated:
            from bettercompute.daemon.instances.files import pretended_room

            return pretended_room()
        return await asyncio.to_thread(self._measure)

    async def measure_memory(
        self, overcommit: messages.MemoryOvercommit | None, running: Collection[str]
    ) -> facts.MemoryFacts:
        """Measure the host and these guests. With `overcommit`, also protect the guests from the OOM killer."""
        if self._is_simulated:
            return facts.MemoryFacts(available_bytes=62 << 30, swap_bytes=256 << 30)
        found = await asyncio.to_thread(facts.measure, self._means.root(), running)
        if overcommit is None:
            return found
        from bettercompute.daemon.instances.memory.protection import protect

        return await protect(self._means.root(), found, keep_bytes=overcommit.keep_bytes)

    async def has_instances(self) -> bool:
        """Return whether an earlier process has left instances."""
        try:
            names = await asyncio.to_thread(os.listdir, self._folder)
        except FileNotFoundError, NotADirectoryError, PermissionError:
            return False
        # Each instance has a folder that is named by a UUID. The worker must also run after the last instance is
        # deleted, to empty the trash. `FileRecords` keeps the records of deleted instances in "deleted".
        return "deleted" in names or NULL_ROUTES in names or any(map(is_uuid, names))

    def open(self) -> Ports:
        """Return the ports for a worker. They are imported late: a host without instances must stay small."""
        # Downloads and backup storage use the settings of `[logs]` too, which is why `config().logs` is passed below.
        means = self._means
        if self._is_simulated:
            from bettercompute.daemon.instances.files import pretended_ports

            return pretended_ports(
                self._folder,
                clock=means.world.clock,
                boot_id=means.boot_id,
                downloads=lambda: means.config().logs,
                ceph_folder=self._config.storage.simulated,
                settings=self._config.instances,
            )
        from bettercompute.daemon.instances import dial
        from bettercompute.daemon.instances.backups.file_chains import FileChains
        from bettercompute.daemon.instances.backups.store import HttpStore
        from bettercompute.daemon.instances.built_in import find_resume_function, migration_of
        from bettercompute.daemon.instances.disks.internal_snapshots import InternalSnapshots
        from bettercompute.daemon.instances.disks.live_growth import grow_disks_online
        from bettercompute.daemon.instances.disks.local import FileDisks
        from bettercompute.daemon.instances.importing.file_imports import LibvirtImports
        from bettercompute.daemon.instances.libvirt.media import change_media
        from bettercompute.daemon.instances.migration.file_snapshots import FileSnapshots
        from bettercompute.daemon.instances.migration.ports import Moving
        from bettercompute.daemon.instances.network import HostNetwork, tap_name
        from bettercompute.daemon.instances.network.segments import HostSegments
        from bettercompute.daemon.instances.ports import CdDrives, Ports
        from bettercompute.daemon.instances.records import FileRecords
        from bettercompute.daemon.instances.storage.disks import CephDisks
        from bettercompute.daemon.instances.storage.libvirt_plugs import LibvirtDiskHotplug
        from bettercompute.daemon.instances.storage.pool_ports import Pools
        from bettercompute.daemon.instances.storage.snapshots import CephSnapshots

        settings = self._config.instances
        runtime = self._make_runtime()
        disks = FileDisks(
            settings,
            downloads=lambda: means.config().logs,
            keeps_trash=means.keeps_trash,
            is_thin=means.is_thin,
            clock=means.world.clock,
        )
        network = HostNetwork(settings, metadata_listen=self._config.metadata_listen, denial=self._denial)
        migration = migration_of(runtime)
        moving = None
        if migration is not None:
            snapshots = FileSnapshots(disks, self._link)
            moving = Moving(link=self._link, migration=migration, disks=disks, network=network, snapshots=snapshots)
        cd_drives = CdDrives(isos=disks.isos, change_media=functools.partial(change_media, self._folder))
        chains = FileChains(disks, settings=lambda: means.config().logs, with_libvirt=self._has_libvirt)
        pooled = CephDisks(disks)
        pools = Pools(disks=pooled, plugs=LibvirtDiskHotplug(), snapshots=CephSnapshots(pooled, disks, chains))
        return Ports(
            runtime=runtime,
            moving=moving,
            disks=disks,
            chains=chains,
            snapshots=InternalSnapshots(disks) if self._has_libvirt else None,
            grow_disks=functools.partial(grow_disks_online, disks) if self._has_libvirt else None,
            imports=LibvirtImports(disks, pooled) if self._has_libvirt else None,
            cd_drives=cd_drives if self._has_libvirt else None,
            pools=pools if self._has_libvirt else None,
            network=network,
            nat=network.nat,
            begin_probe=network.begin_probe,
            reserve_tap=network.reserve_tap,
            resume=find_resume_function(runtime),
            probe_addresses=network.probe_addresses,
            segments=HostSegments(self._link, denial=self._denial),
            records=FileRecords(self._folder),
            other_runtimes=self._other_runtimes,
            store=HttpStore(lambda: means.config().logs),
            connect=lambda spec, port: dial.connect(spec, port, tap=tap_name(spec.allocation_id)),
        )

    @property
    def is_real(self) -> bool:
        """Whether it runs real guests, and not simulated ones."""
        return not self._is_simulated

    async def examine(self) -> list[Verdict]:
        """Check the host's requirements without changing it."""
        config = self._config
        return await examine(self._all_runtimes, config.instances, self._means.root(), state_dir=config.state_dir)

    async def examine_for_pools(self) -> list[Verdict]:
        """Check the host's requirements for storage pools."""
        from bettercompute.daemon.instances.storage import needs

        return await needs.check_pool_requirements(self._means.root())

    async def try_out(self, examined: Sequence[Verdict], *, sold_page_bytes: Collection[int]) -> list[Verdict]:
        """Test the host by booting a trial guest and sending packets. `examined` is the result of `examine`."""
        verdicts = await self._make_trial().run(examined, sold_page_bytes=sold_page_bytes)
        return [*verdicts, await self._try_link()] if self._has_libvirt else verdicts

    async def clear_trial(self) -> None:
        """Remove what an interrupted `try_out` has left."""
        if await asyncio.to_thread(os.access, self._folder / TRIAL, os.F_OK):
            await self._make_trial().remove_guest()

    @property
    def _all_runtimes(self) -> tuple[str, ...]:
        return (self.runtime_name, *self._other_runtimes)

    @property
    def _has_libvirt(self) -> bool:
        """Whether libvirt is among the runtimes. That is also true of a simulated host, which poses as one."""
        return not self._uses_driver and LIBVIRT_KVM in self._all_runtimes

    @property
    def _has_link(self) -> bool:
        root = self._means.root()
        return self._has_libvirt and link_identity.has_programs(root) and link_identity.has_ipv6(root)

    @functools.cached_property
    def _link(self) -> WireGuardLink:
        """The WireGuard link, which migrations, private networks and `capacity check` share."""
        from bettercompute.daemon.instances.migration.wireguard import WireGuardLink

        key_file = self._config.state_dir / link_identity.KEY_FILE
        return WireGuardLink(key_file, denial=self._denial, port=self._config.instances.link_port)

    def _denial(self, power: str) -> str:
        """Return why `deny` forbids a power, or an empty string.

        Only `[access] deny` counts, so an empty list of allowed operations (`ops`) does not affect existing guests.
        """
        denial = denial_of(self._means.config().access, power)
        return "" if denial is None else denial.message

    async def _try_link(self) -> Verdict:
        from bettercompute.daemon.instances.migration.link_trial import try_link

        if not self._has_link:
            why = "for live migrations, install wireguard-tools and restart bcd"
            if not link_identity.has_ipv6(self._means.root()):
                why = "for live migrations and private networks, boot the host without `ipv6.disable=1`"
            return Verdict(name="link", reason="no-link", message=why, skipped=True)
        own = await asyncio.to_thread(link_identity.own_link, self._config.instances, self._config.state_dir)
        return await try_link(self._link, own, listen_port=self._config.instances.link_port)

    def _make_trial(self) -> Trial:
        from bettercompute.daemon.instances.trial import Trial

        return Trial(self._all_runtimes, self._config.instances, self._means.root())

    def _make_runtime(self) -> Runtime:
        if self._uses_driver:
            from bettercompute.daemon.instances.driver_runtime import DriverRuntime

            return DriverRuntime(self.runtime_name, lambda: self._means.driver(self.runtime_name))
        from bettercompute.daemon.instances.built_in import built_in_runtime

        return built_in_runtime(self._all_runtimes, self._config.instances, self._means.root)

    def _measure(self) -> tuple[messages.HostRoom, messages.VolumeStorage]:
        space = space_at(self._folder)
        room = host_room(self._means.root())
        room.runtimes.extend(self._all_runtimes)
        if self._config.instances.accelerator == "kvm":  # an emulated guest does not get the host's CPU
            room.x86_level = x86_level(self._means.root())
        if self._has_link and (link := link_identity.own_link(self._config.instances, self._config.state_dir)):
            room.link.CopyFrom(link)
            room.nameservers.extend(upstream_nameservers()[:MAX_LABELS])
        room.disk_bytes = max(space.total_bytes - facts.swap_file_bytes(self._means.root(), self._folder), 0)
        room.iso_bytes = inserted_iso_bytes(self._folder)
        return room, messages.VolumeStorage(total_bytes=space.total_bytes, available_bytes=space.available_bytes)
