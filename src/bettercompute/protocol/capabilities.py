"""Named abilities of a daemon or gateway that do not depend on the protocol version.

Described in docs/internals/protocol.md, "Versions and capabilities". A daemon lists its capabilities in each Hello. The
control plane stores the valid names and shows each as a system label. It checks them before it places an instance or
sends a command, so that an older daemon never gets a field that it would silently ignore.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from types import MappingProxyType

from bettercompute.protocol.limits import MAX_CAPABILITIES

NAME = re.compile(r"[a-z0-9][a-z0-9._-]{0,63}")
LABEL_PREFIX = "bc.dev/cap."
LABEL_VALUE = "1"

DRIVER_NAME = re.compile(r"[a-z0-9](?:[a-z0-9_-]{0,62}[a-z0-9])?")
DRIVER_VERSION = re.compile(r"[A-Za-z0-9.+~_-]{1,64}")
DRIVER_LABEL_PREFIX = "bc.dev/driver."

CDI = "cdi"
DEVICES_LIMITS = "devices.limits"
DEVICES_INSTANCES = "devices.instances"
BINDING_KUBERNETES = "binding.kubernetes"
NVML = "nvml"
REBOOT = "reboot"
TUNNEL = "tunnel"
SCRIPT = "script"
NAMED_USER = "named-user"
GATEWAY_LIST = "gateway-list"
HISTORY_STAMP = "history-stamp"
DOWNGRADE = "downgrade"
SPEC_ALLOW = "spec-allow"
INSTALLED_PREFIX = "installed."
"""Followed by a version: the daemon runs a release, and can return to this version, which was installed by hand."""
BOOT_PREFIX = "boot."
"""Followed by an id: the daemon is a ramdisk, and this workflow has booted it."""
WIPE_WHOLE_DRIVES = "wipe.whole-drives"
MACHINE_CHECK = "machine.check"
STORAGE_AGENT = "storage.agent"
TUNNEL_MULTIPLEX = "tunnel.multiplex"
TUNNEL_INSTANCE_DIAL = "tunnel.instance-dial"
INSTANCE_NETWORK_POLICY = "instance.network-policy"
INSTANCE_RULE_PROTOCOLS = "instance.rule-protocols"
INSTANCE_SSH_HOST_ONLY = "instance.ssh-host-only"
INSTANCE_PLACEMENT = "instance.placement"
INSTANCE_VOLUMES = "instance.volumes"
INSTANCE_CPU_LIMIT = "instance.cpu-limit"
INSTANCE_CONNECTION_LIMIT = "instance.connection-limit"
INSTANCE_SHUTDOWN = "instance.shutdown"
INSTANCE_BACKUP_CHAINS = "instance.backup-chains"
INSTANCE_ROOT_BACKUPS = "instance.root-backups"
INSTANCE_SNAPSHOTS = "instance.snapshots"
INSTANCE_SNAPSHOT_MOVE = "instance.snapshot-move"
INSTANCE_DISK_GROWTH = "instance.disk-growth"
INSTANCE_SEED_OPTIONS = "instance.seed-options"
INSTANCE_VENDOR_DATA = "instance.vendor-data"
INSTANCE_KEPT_DEVICES = "instance.kept-devices"
INSTANCE_KEPT_MACHINES = "instance.kept-machines"
INSTANCE_BOOT_ORDER = "instance.boot-order"
INSTANCE_IMAGE_COPIES = "instance.image-copies"
INSTANCE_CD_DRIVES = "instance.cd-drives"
INSTANCE_SECURE_BOOT = "instance.secure-boot"
INSTANCE_TPM = "instance.tpm"
INSTANCE_POOLS = "instance.pools"
INSTANCE_WINDOWS = "instance.windows"
INSTANCE_PROBE = "instance.probe"
INSTANCE_RESCUE_KEYS = "instance.rescue-keys"
INSTANCE_NESTED = "instance.nested"
INSTANCE_NO_FREEZE = "instance.no-freeze"
INSTANCE_PASSWORD = "instance.password"  # noqa: S105 - a name
INSTANCE_LIVE_MOVE = "instance.live-move"
INSTANCE_PRIVATE_NETWORKS = "instance.private-networks"
INSTANCE_PRIVATE_ONLY = "instance.private-only"
INSTANCE_SINGLE_NIC = "instance.single-nic"
INSTANCE_PRIVATE_MTU = "instance.private-mtu"
INSTANCE_PRIVATE_FILTER = "instance.private-filter"
INSTANCE_FIREWALL_SOURCES = "instance.firewall-sources"
INSTANCE_ADDRESSES = "instance.addresses"
INSTANCE_FLOATING_NAT = "instance.floating-nat"
INSTANCE_CONTESTED_ADDRESSES = "instance.contested-addresses"
INSTANCE_UPSTREAM_MACS = "instance.upstream-macs"
INSTANCE_NULL_ROUTES = "instance.null-routes"
HOST_NULL_ROUTES = "host.null-routes"
HOST_MEMORY_OVERCOMMIT = "host.memory-overcommit"
INSTANCE_PORTS = "instance.ports"
INSTANCE_DHCP = "instance.dhcp"
INSTANCE_ADDRESS_CHANGE = "instance.address-change"
INSTANCE_PUBLIC_IPV6 = "instance.public-ipv6"
INSTANCE_OLD_NETWORK = "instance.old-network"
INSTANCE_REBUILD_CANCEL = "instance.rebuild-cancel"
INSTANCE_IMPORT = "instance.import"
INSTANCE_POOL_IMPORT = "instance.pool-import"
INSTANCE_REVERT_UNDO = "instance.revert-undo"


@dataclass(frozen=True, slots=True)
class Capability:
    """A known capability, who advertises it, and what requires it."""

    name: str
    advertised_by: str
    needed_by: str
    in_report: bool = False
    """A host names it in `HostRoom`, and it is no label. Hello is full, so this holds for each new one."""


_GPU_NODE = "a node with GPUs"
_INSTANCE_HOST = "a node agent with an instance runtime that enforces it"

# Unknown names are also stored and labelled, because a newer gateway or an operator may use them.
CAPABILITIES: Mapping[str, Capability] = MappingProxyType(
    {
        row.name: row
        for row in (
            Capability(CDI, _GPU_NODE, "nothing; shown, and usable in selectors"),
            Capability(DEVICES_LIMITS, _GPU_NODE, "reservations that book host resources with devices"),
            Capability(DEVICES_INSTANCES, _GPU_NODE, "`instances create --booking`"),
            Capability(BINDING_KUBERNETES, _GPU_NODE, "reservations with binding `kubernetes`"),
            Capability(
                NVML, "a node whose inventory reports a CUDA driver version", "nothing; shown, and usable in selectors"
            ),
            Capability(
                REBOOT,
                "a daemon whose boot id is its own, or one configured with a reboot command and a boot id file",
                "`node.reboot`",
            ),
            Capability(TUNNEL, "a daemon that opens tunnels", "`exec`, `ssh`, `forward` and `cp`"),
            Capability(TUNNEL_MULTIPLEX, "a daemon whose tunnels carry many connections", "`multiplex` of tunnels"),
            Capability(GATEWAY_LIST, "a daemon that learns the addresses of gateways", "the frame `gateways`"),
            Capability(HISTORY_STAMP, "a daemon that is a witness of rollbacks", "the frame `stamp`"),
            Capability(SCRIPT, "a daemon that has the lane of scripts", "`script.*` and `driver.*`"),
            Capability(NAMED_USER, "a daemon that knows `[access] users`", "`script.user`, and `--user` of tunnels"),
            Capability(SPEC_ALLOW, "a daemon that requires approval for destructive values of a spec", "`spec.allow`"),
            Capability(WIPE_WHOLE_DRIVES, "a ramdisk", "the wipe of an NVMe drive whose namespaces have changed"),
            Capability(MACHINE_CHECK, "a ramdisk", "`machine.check`"),
            Capability(STORAGE_AGENT, "a daemon with the role `storage`", "`storage.*`"),
            Capability(DOWNGRADE, "a daemon that requires approval for an older release", "`daemon.downgrade`"),
            Capability(
                TUNNEL_INSTANCE_DIAL, "a node agent that runs an instance runtime", "instance ssh and tcp tunnels"
            ),
            Capability(INSTANCE_NETWORK_POLICY, _INSTANCE_HOST, "placing an instance with a network policy"),
            Capability(INSTANCE_RULE_PROTOCOLS, _INSTANCE_HOST, "rules for protocol numbers or outgoing ICMP types"),
            Capability(INSTANCE_SSH_HOST_ONLY, _INSTANCE_HOST, "placing an instance with ssh from its host only"),
            Capability(INSTANCE_PLACEMENT, _INSTANCE_HOST, "placing an instance that asks for CPUs or NUMA nodes"),
            Capability(INSTANCE_VOLUMES, _INSTANCE_HOST, "placing an instance with volumes"),
            Capability(INSTANCE_CPU_LIMIT, _INSTANCE_HOST, "an instance with `--cpu-limit`"),
            Capability(INSTANCE_CONNECTION_LIMIT, _INSTANCE_HOST, "an instance with `--connections`"),
            Capability(INSTANCE_SHUTDOWN, _INSTANCE_HOST, "`--shutdown-timeout`, and `--force` of a stop or restart"),
            Capability(
                INSTANCE_BACKUP_CHAINS,
                "a host that has age, zstd, nbdcopy and QEMU's tools",
                "streamed backups and migrations, their restores, plans, and `instance.verify`",
            ),
            Capability(INSTANCE_SEED_OPTIONS, _INSTANCE_HOST, "an instance with `--hostname` or `--ssh-password`"),
            Capability(INSTANCE_VENDOR_DATA, _INSTANCE_HOST, "`bookings create-cluster`"),
            Capability(INSTANCE_KEPT_DEVICES, "a host with libvirt that streams backups", "an imported instance"),
            Capability(INSTANCE_KEPT_MACHINES, _INSTANCE_HOST, "an import with further NICs, old q35 or megasas LUNs"),
            Capability(INSTANCE_BOOT_ORDER, _INSTANCE_HOST, "an import with several disks in its boot order"),
            Capability(INSTANCE_ROOT_BACKUPS, _INSTANCE_HOST, "`instances backup --root-only`"),
            Capability(INSTANCE_IMAGE_COPIES, _INSTANCE_HOST, "an instance whose image is a copy in backup storage"),
            Capability(INSTANCE_CD_DRIVES, "a host with libvirt", "an instance with `--iso`"),
            Capability(INSTANCE_SECURE_BOOT, "a host with libvirt", "an instance with `--secure-boot`"),
            Capability(INSTANCE_TPM, "a host with libvirt that streams backups", "an instance with `--tpm`"),
            Capability(INSTANCE_POOLS, "a host with libvirt and Ceph's client", "an instance in a storage pool"),
            Capability(INSTANCE_RESCUE_KEYS, _INSTANCE_HOST, "a rescue system with SSH keys of its own"),
            Capability(INSTANCE_NESTED, "a host with libvirt", "an instance with `--nested` or `--no-nested`"),
            Capability(INSTANCE_NO_FREEZE, "a host", "`--no-freeze`, and a VM whose freeze has failed", in_report=True),
            Capability(INSTANCE_WINDOWS, "a host with libvirt", "a Windows instance, and `--timezone`"),
            Capability(INSTANCE_PROBE, _INSTANCE_HOST, "the check that an imported guest answers"),
            Capability(INSTANCE_PASSWORD, "a host with libvirt", "`instances password` by the guest agent"),
            Capability(INSTANCE_LIVE_MOVE, "a host with libvirt and wireguard-tools", "`instances move --live`"),
            Capability(
                INSTANCE_PRIVATE_NETWORKS, "a host with libvirt and wireguard-tools", "an instance with `--join`"
            ),
            Capability(INSTANCE_PRIVATE_ONLY, _INSTANCE_HOST, "`--private-only`, or `--join` of several subnets"),
            Capability(INSTANCE_SINGLE_NIC, _INSTANCE_HOST, "a private-only instance without a NIC behind NAT"),
            Capability(INSTANCE_PRIVATE_MTU, _INSTANCE_HOST, "`--join` of a network whose MTU is not 1,350"),
            Capability(INSTANCE_PRIVATE_FILTER, _INSTANCE_HOST, "an instance with a filtered private NIC"),
            Capability(INSTANCE_FIREWALL_SOURCES, _INSTANCE_HOST, "an instance with a rule that names a firewall"),
            Capability(INSTANCE_ADDRESSES, _INSTANCE_HOST, "`addresses assign`"),
            Capability(INSTANCE_FLOATING_NAT, _INSTANCE_HOST, "`addresses assign --nat`"),
            Capability(INSTANCE_CONTESTED_ADDRESSES, _INSTANCE_HOST, "nothing; a forced failover warns without it"),
            Capability(INSTANCE_UPSTREAM_MACS, "a host", "an IP address with its own MAC address", in_report=True),
            Capability(INSTANCE_NULL_ROUTES, _INSTANCE_HOST, "`addresses block`"),
            Capability(HOST_NULL_ROUTES, _INSTANCE_HOST, "a null route that outlasts its instance and its host"),
            Capability(INSTANCE_PORTS, _INSTANCE_HOST, "an instance with `--publish`"),
            Capability(INSTANCE_DHCP, "a host with dnsmasq", "an instance with `--dhcp`"),
            Capability(INSTANCE_ADDRESS_CHANGE, _INSTANCE_HOST, "`instances change-address`"),
            Capability(INSTANCE_PUBLIC_IPV6, _INSTANCE_HOST, "an instance in a network with `--public-ipv6`"),
            Capability(INSTANCE_OLD_NETWORK, _INSTANCE_HOST, "an import, `--old-gateway`, and a single IPv6 address"),
            Capability(INSTANCE_SNAPSHOTS, "a host with libvirt and qemu-storage-daemon", "`instances snapshot`"),
            Capability(
                INSTANCE_SNAPSHOT_MOVE,
                "a host with snapshots",
                "both hosts of a migration with local snapshots",
                in_report=True,
            ),
            Capability(INSTANCE_DISK_GROWTH, "a host with libvirt", "a larger disk without a restart", in_report=True),
            Capability(HOST_MEMORY_OVERCOMMIT, "a host with libvirt", "a `--memory-factor` above 1", in_report=True),
            Capability(INSTANCE_IMPORT, "a host with libvirt and qemu-nbd", "`instances import`"),
            Capability(INSTANCE_POOL_IMPORT, "a host", "`instances import` into a storage pool"),
            Capability(INSTANCE_REVERT_UNDO, "a host", "a pooled volume whose revert was interrupted", in_report=True),
            Capability(INSTANCE_REBUILD_CANCEL, _INSTANCE_HOST, "`instances rebuild --cancel` before it has failed"),
        )
    }
)

# Capabilities of a gateway, in Welcome.gateway_capabilities.
UPDATE_BATCH = "update-batch"  # the gateway reads AgentFrame.updates; without it, a daemon sends a frame per update
GATEWAY_CAPABILITIES = (UPDATE_BATCH,)


def is_in_report(name: str) -> bool:
    """Return whether a host names a capability in its signed report instead of its Hello."""
    return name in CAPABILITIES and CAPABILITIES[name].in_report


def normalise(names: Iterable[str]) -> tuple[str, ...]:
    """Return the valid names, sorted and distinct, at most 64. This is what the database stores."""
    return tuple(sorted({name for name in names if NAME.fullmatch(name)})[:MAX_CAPABILITIES])


def labels(names: Iterable[str], *, drivers: Iterable[tuple[str, str]] = ()) -> dict[str, str]:
    """Return the system labels for these capabilities, and for drivers given as (name, version).

    They replace the labels from the previous Hello. Labels that no selector could match are dropped.
    """
    found = {LABEL_PREFIX + name: LABEL_VALUE for name in normalise(names)}
    for name, version in dict(drivers).items():
        if DRIVER_NAME.fullmatch(name) and DRIVER_VERSION.fullmatch(version):
            found[DRIVER_LABEL_PREFIX + name] = version
    return found
