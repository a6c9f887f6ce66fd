"""Change the kernel's network settings for the guests, and restore them when no guest needs them.

A file keeps the original values, and is valid for one boot. It also tells a restarted daemon whether the host
forwards only for its guests, or was a router already, as under Docker or Kubernetes.

A `Card` is a guest's NIC, with its tap device on the host. `uplinks` has the host's uplink interfaces by IP version.
"""

from __future__ import annotations

import contextlib
import errno
import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from bettercompute.daemon.instances.network.cards import PEER_PREFIX, PRIVATE_PREFIXES, TAP_PREFIX, Card

__all__ = [
    "FORWARDING6",
    "KernelSettings",
    "configure_tap",
    "connections_max",
    "filters_bridges",
    "forwarding4",
    "has_ipv6",
    "ipv6_is_on",
    "lacks_forwarding",
    "lacks_settings",
]

_NET: Final = Path("/proc/sys/net")
_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")
FORWARDING6: Final = "ipv6/conf/all/forwarding"
_PROXY_NDP: Final = "ipv6/conf/all/proxy_ndp"
# A tap must answer ARP for each address of the host. The kernel uses the greater of the tap's `arp_ignore` and the
# global one. The value 4 acts like 0 (answer all), and overrides a global 1, 2 or 3.
_ANSWER_ALL: Final = "4"
_ACCEPT_RA_WHILE_FORWARDING: Final = "2"
# Root can flush our rules, and routes or neighbours that the host learns from a guest meanwhile would stay after the
# rules are back. So each device that a guest can send to has these settings.
_HARDENING: Final = {
    "ipv6/conf/{}/accept_ra": "0",
    "ipv6/conf/{}/autoconf": "0",
    "ipv6/conf/{}/accept_redirects": "0",
    "ipv6/conf/{}/addr_gen_mode": "1",
    "ipv4/conf/{}/accept_redirects": "0",
    "ipv4/conf/{}/accept_source_route": "0",
    "ipv4/conf/{}/accept_local": "0",
    "ipv4/conf/{}/route_localnet": "0",
    "ipv4/conf/{}/arp_accept": "0",
    # A packet or an ARP request passes only if its source is routed to the device.
    "ipv4/conf/{}/rp_filter": "1",
}
_OWN_DEVICES: Final = (TAP_PREFIX, PEER_PREFIX, *PRIVATE_PREFIXES)


def forwarding4(interface: str) -> str:
    """Return the setting that forwards what arrives on an interface."""
    return f"ipv4/conf/{interface}/forwarding"


def _forwarding6(interface: str) -> str:
    return f"ipv6/conf/{interface}/forwarding"


def has_ipv6() -> bool:
    """Return whether the kernel was booted with IPv6."""
    return _read(FORWARDING6) is not None


def ipv6_is_on() -> bool:
    """Return whether nobody has switched IPv6 off."""
    return _read("ipv6/conf/all/disable_ipv6") == "0"


def filters_bridges() -> bool:
    """Return whether the module br_netfilter shows bridged frames to the firewall for IPv4, as Docker asks it to."""
    return _read("bridge/bridge-nf-call-iptables") == "1"


def connections_max() -> int:
    """Return the size of the host's table of connections, or its usual size until our rules have loaded its module."""
    return int(_read("netfilter/nf_conntrack_max") or 0) or 262_144


def lacks_forwarding(card: Card) -> bool:
    """Return whether a tap has lost its forwarding, which another program resets by switching `ip_forward` off."""
    return _read(forwarding4(card.tap)) == "0"


def is_excepted_from_forwarding4(interface: str) -> bool:
    """Return whether the host routes IPv4, but not from this interface. That is its owner's choice, and stays."""
    return _read(forwarding4("all")) == "1" and _read(forwarding4(interface)) == "0"


def lacks_settings(card: Card) -> bool:
    """Return whether a tap has lost a setting, as by `sysctl --system`, or was configured by an earlier release."""
    return any(_read(name) not in (value, None) for name, value in _settings_of(card).items())


def configure_tap(card: Card) -> None:
    """Give a tap its settings. They vanish with the tap, so no original values are stored."""
    for name, value in _settings_of(card).items():
        _write(name, value)


def isolate(device: str) -> None:
    """Keep a device of a private network from the host's IP stack. It loses its IPv6 addresses and routes.

    No route leads to such a device, so `rp_filter` drops the IPv4 packets that it passes to the host.
    """
    closed = {f"ipv6/conf/{device}/disable_ipv6": "1", forwarding4(device): "0"}
    for name, value in (_hardening(device) | closed).items():
        _write(name, value)


def enable_ipv6(device: str) -> None:
    """Turn IPv6 on for a device of ours, also on a host that has `disable_ipv6` for all others."""
    _write(f"ipv6/conf/{device}/disable_ipv6", "0")


def _hardening(device: str) -> dict[str, str]:
    return {name.format(device): value for name, value in _HARDENING.items()}


def _settings_of(nic: Card) -> dict[str, str]:
    for_ndp_proxy = {f"ipv6/neigh/{nic.tap}/proxy_delay": "0"} if nic.has_ndp_proxy else {}
    return {
        **_hardening(nic.tap),
        **for_ndp_proxy,
        f"ipv4/conf/{nic.tap}/proxy_arp": "1",
        f"ipv4/neigh/{nic.tap}/proxy_delay": "0",
        f"ipv4/conf/{nic.tap}/arp_ignore": _ANSWER_ALL,
        # The host sends ARP requests from the tap's own address, if any, and not from the queued packet's source.
        f"ipv4/conf/{nic.tap}/arp_announce": "2",
        f"ipv6/conf/{nic.tap}/disable_ipv6": "0" if any(address.version == 6 for address in nic.addresses) else "1",
        forwarding4(nic.tap): "1",
    }


class KernelSettings:
    """The settings of the host that were changed for its guests."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._originals: dict[str, str] | None = None
        self._unwritten = False
        """The file could not be written because the disk was full, so only `_originals` is up to date."""

    def in_use(self) -> bool:
        """Return whether the host's network may have settings, rules or devices that we made."""
        return self._unwritten or self._path.exists()

    def wanted(self, cards: Collection[Card], uplinks: Mapping[int, Sequence[str]]) -> dict[str, str]:
        """Return the settings that differ from the host's own, in the order in which they must be made."""
        wanted: dict[str, str] = {}
        versions = {address.version for nic in cards for address in nic.addresses}
        # IPv4 can forward from single interfaces. IPv6 has to forward on the whole host.
        if 4 in versions and _read(forwarding4("all")) == "0":
            wanted |= {forwarding4(name): "1" for name in uplinks[4]}
        if 6 in versions and ipv6_is_on():
            # The kernel answers NDP for others only on an interface whose own `forwarding` is on.
            has_public = any(address.version == 6 for nic in cards for address in nic.public_addresses)
            forwarding = [FORWARDING6, *map(_forwarding6, uplinks[6] if has_public else ())]
            if any(self._original(name) == "0" for name in forwarding):
                wanted |= dict.fromkeys(self._accept_ra_broken_by_forwarding(), _ACCEPT_RA_WHILE_FORWARDING)
            wanted |= dict.fromkeys(forwarding, "1")
        for version in {address.version for nic in cards for address in nic.public_addresses}:
            # By default the kernel delays its answers for others by up to 0.8 s, and a probe may miss them.
            wanted |= {f"ipv{version}/neigh/{name}/proxy_delay": "0" for name in uplinks[version]}
            if version == 6:
                wanted[_PROXY_NDP] = "1"
        if any(nic.has_ndp_proxy for nic in cards):
            wanted[_PROXY_NDP] = "1"
        return {name: value for name, value in wanted.items() if self._original(name) not in (value, None)}

    def _accept_ra_broken_by_forwarding(self) -> Iterator[str]:
        """Yield the `accept_ra` of each interface that takes router advertisements only while it does not forward.

        Turning forwarding on for any interface drops the routes that all of these have learned.
        """
        forwards_nothing = self._original(FORWARDING6) == "0"
        for folder in sorted((_NET / "ipv6/conf").iterdir()):
            name = f"ipv6/conf/{folder.name}/accept_ra"
            if folder.name == "all" or _is_of_own_device(name) or self._original(name) != "1":
                continue
            if forwards_nothing or self._original(_forwarding6(folder.name)) == "0":
                yield name

    def restore(self, *, keep: Collection[str]) -> None:
        """Restore the original values of all changed settings, except those in `keep`."""
        originals = self._load()
        restored = [name for name in reversed(originals) if name not in keep]
        for name in restored:
            # If somebody has since enabled IPv4 forwarding for the whole host, an interface's must stay on.
            is_needed = name.startswith("ipv4/conf/") and _read(forwarding4("all")) == "1"
            # Release 0.3.0 also stored `accept_ra` for the devices of private networks, which must stay hardened.
            if not (is_needed or _is_of_own_device(name)):
                _write(name, originals[name])
        if restored:
            self._store({name: value for name, value in originals.items() if name in keep})

    def remember(self, names: Collection[str]) -> None:
        """Store the current values of these settings. Call it before every change to the host's network."""
        originals = self._load()
        new = {name: value for name in names if name not in originals and (value := _read(name)) is not None}
        if new or self._unwritten or not self.in_use():
            self._store(originals | new)

    def change(self, settings: Mapping[str, str]) -> None:
        """Apply settings whose original values are stored."""
        for name, value in settings.items():
            _write(name, value)

    def lacking(self, settings: Mapping[str, str]) -> dict[str, str]:
        """Return those of the settings that are not in force."""
        return {name: value for name, value in settings.items() if _read(name) != value}

    @contextlib.contextmanager
    def changed(self, settings: Mapping[str, str]) -> Iterator[None]:
        """Apply settings temporarily. If the daemon is killed meanwhile, the file has their original values."""
        was_in_use = self.in_use()
        changed_before = set(self._load())
        self.remember(settings)
        try:
            self.change(settings)
            yield
        finally:
            self.restore(keep=changed_before)
            if not was_in_use:
                self.forget()

    def forget(self) -> None:
        """Delete the file, so that `in_use` is false. Call it when no setting, rule or device of ours is left."""
        self._path.unlink(missing_ok=True)
        self._unwritten = False

    def _original(self, name: str) -> str | None:
        """Return a setting's value from before our changes. None: the kernel has no such setting."""
        return self._load().get(name) or _read(name)

    def _load(self) -> dict[str, str]:
        if self._originals is None:
            try:
                self._originals = dict(json.loads(self._path.read_bytes())[_BOOT_ID.read_text().strip()])
            except FileNotFoundError, ValueError, KeyError, TypeError:
                self._originals = {}
        return self._originals

    def _store(self, originals: dict[str, str]) -> None:
        try:
            self._write_file(originals)
            self._unwritten = False
        except OSError as error:
            # A full file system must keep nobody from stopping a guest or closing a port. `remember` tries again.
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            self._path.with_suffix(".new").unlink(missing_ok=True)
            self._unwritten = True
        self._originals = originals

    def _write_file(self, originals: dict[str, str]) -> None:
        if not self._path.parent.exists():
            self._path.parent.mkdir(parents=True, exist_ok=True)
            # QEMU runs as another user, and the guests' disks are below this folder.
            self._path.parent.chmod(0o711)
        # No fsync: the file is valid for only one boot.
        new = self._path.with_suffix(".new")
        new.write_text(json.dumps({_BOOT_ID.read_text().strip(): originals}))
        new.replace(self._path)


def _is_of_own_device(setting: str) -> bool:
    return any(part.startswith(_OWN_DEVICES) for part in setting.split("/"))


def _read(name: str) -> str | None:
    try:
        return (_NET / name).read_text().strip()
    except FileNotFoundError:
        return None


def _write(name: str, value: str) -> None:
    # Skip a setting that does not exist: an interface may go at any moment, and the kernel may lack IPv6.
    if _read(name) not in (value, None):
        with contextlib.suppress(FileNotFoundError):
            (_NET / name).write_text(value)
