"""The configuration file of bcd: its keys, their defaults and limits, and the messages about wrong values.

`docs/examples/bcd.toml` shows all of it, commented; a test keeps the two equal. This module uses no validation library,
because that would double the memory of an idle bcd. See docs/install/daemon.md, "Commands".
"""

from __future__ import annotations

import contextlib
import ipaddress
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, TypeVar

from bettercompute.daemon.access import LOCAL_TCP, OPS, AccessSettings, parse_tcp_rule
from bettercompute.daemon.boot_settings import HTTP_PORT, BootNetwork, BootSettings, parse_networks
from bettercompute.daemon.device_settings import DevicesSettings, XidAction
from bettercompute.daemon.http_proxy_settings import HttpProxySettings, is_entry
from bettercompute.daemon.instance_settings import (
    CLOUD_HYPERVISOR,
    FILES,
    LIBVIRT_KVM,
    NO_RUNTIME,
    InstancesSettings,
    installed_firmware,
    parse_endpoint,
)
from bettercompute.daemon.inventory.capabilities import NVIDIA_DRIVER, RebootSettings
from bettercompute.daemon.inventory.facts import DEFAULT_PROGRAM_TIMEOUT_MS, MAX_PROGRAM_TIMEOUT_MS, FactSettings
from bettercompute.daemon.log_sources import SIZE_DEFAULT_BYTES, SIZE_LIMIT_BYTES, LogsSettings
from bettercompute.daemon.storage_settings import StorageSettings
from bettercompute.errors import Refused
from bettercompute.protocol import gpu_faults
from bettercompute.protocol.addresses import is_gateway_url, is_host
from bettercompute.protocol.capabilities import DRIVER_NAME
from bettercompute.protocol.powers import DENIABLE
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.protocol.tunnel_requests import USER_NAME
from bettercompute.protocol.versions import release_order
from bettercompute.protocol.websocket import SESSION_PATH
from bettercompute.text import files, quantities, spelling
from bettercompute.text.redaction import redacted

DEFAULT_PATH = Path("/etc/bcd/config.toml")
CONFIG_BYTES_MAX = 1 << 20

LOG_LEVELS = ("debug", "info", "warning", "error")
LOG_FORMATS = ("auto", "json", "text")
GATEWAYS_MAX = 16
LIST_MAX = 64
# Linux's limit (PATH_MAX includes the NUL).
PATH_BYTES_MAX = 4_095
NAME_BYTES_MAX = 255

# The range of `inventory.refresh_s`. A refresh takes about one CPU-second, so more frequent ones would load the host.
REFRESH_MIN_S = 60
REFRESH_MAX_S = 7 * 24 * 3600

DRIVERS_MAX = 32
# The longest path that fits the address of a Unix socket.
SOCKET_BYTES_MAX = 107

RELEASE_KEYS_MAX = 4
TRIAL_MIN_S = 1
TRIAL_MAX_S = 600

_INTERFACE = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,14}")
_KEEP_DELETED_S_MAX = 365 * 86_400
# The name of a systemd unit.
_UNIT = re.compile(r"[A-Za-z0-9][A-Za-z0-9:_.@\\-]{0,254}")
# A device path or a group of devices, as in systemd's `DeviceAllow`.
_DEVICE = re.compile(r"(/dev/|char-|block-)[A-Za-z0-9_./:*-]{1,100}")
_SIMULATED_GPUS_MAX = 64
_FENCES_PER_HOUR_MAX = 100
_CEPH_USER = re.compile(r"(?!client\.)[A-Za-z0-9][A-Za-z0-9_.-]{0,99}")
# A unicast MAC address (its first byte is even), other than all zeros.
_MAC_ADDRESS = re.compile(r"(?!(00:){5}00)[0-9a-f][02468ace](:[0-9a-f]{2}){5}", re.IGNORECASE)
# The number of an Xid, an error code of NVIDIA's driver: 1 to 9999.
_XID = re.compile(r"[1-9][0-9]{0,3}")

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class LogSettings:
    """The `[log]` table."""

    level: str = "info"
    format: str = "auto"


@dataclass(frozen=True, slots=True)
class WebSocketSettings:
    """The `[websocket]` table, for a host whose proxy terminates TLS."""

    url: str = ""
    """Empty: the node connects by gRPC."""
    proxy_ca_file: Path | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class UpdateSettings:
    """The `[update]` table."""

    release_keys: tuple[Path, ...] = ()
    """The public keys that sign releases. Empty: the host accepts no releases."""
    version_min: str = ""
    """The oldest version that the host accepts. Empty: the one that was installed by hand."""
    trial_s: int = 60
    """How long a new version must stay connected before its upgrade succeeds."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DaemonConfig:
    """The whole file."""

    state_dir: Path = Path("/var/lib/bcd")
    volatile_state: bool = False
    """Whether `state_dir` is meant to be gone after a reboot."""
    identity_import: Path | None = None
    """A folder made by `nodes provision`, which is imported at the start if `state_dir` has no identity yet."""
    gateway_url: tuple[str, ...] = ()
    gateway_server_name: str = ""
    """The name that the gateway's certificate must have. Empty: the host of the URL."""
    websocket: WebSocketSettings = field(default_factory=WebSocketSettings)
    log: LogSettings = field(default_factory=LogSettings)
    facts: FactSettings = field(default_factory=FactSettings)
    inventory_refresh_s: int = 3600
    reboot: RebootSettings = field(default_factory=RebootSettings)
    logs: LogsSettings = field(default_factory=LogsSettings)
    access: AccessSettings = field(default_factory=AccessSettings)
    update: UpdateSettings = field(default_factory=UpdateSettings)
    host_root: Path = Path("/")
    """Where the host's file system is, for a bcd that runs in a container."""
    metadata_listen: str = ""
    """The ADDRESS:PORT of the metadata service that gives instances their tokens. Empty disables it."""
    tpm_device: Path = Path("/dev/tpmrm0")
    tpm_certificate: Path | None = None
    """The certificate of the endorsement key. None: the TPM holds it."""
    drivers: Mapping[str, Path] = field(default_factory=dict, hash=False)
    """The socket of each driver, by the driver's name."""
    cloud_metadata_url: str = ""
    """The URL of the cloud provider's metadata service. Empty: its standard address."""
    instances: InstancesSettings = field(default_factory=InstancesSettings)
    devices: DevicesSettings = field(default_factory=DevicesSettings)
    boot: BootSettings = field(default_factory=BootSettings)
    http_proxy: HttpProxySettings = field(default_factory=HttpProxySettings)
    storage: StorageSettings = field(default_factory=StorageSettings)


def load(path: Path) -> DaemonConfig:
    """Read the configuration from a TOML file. If `path` is the default and does not exist, return the defaults.

    Raises `Refused` naming the file, the key, the value, what is allowed and the fix.
    """
    try:
        values = files.parse_toml(files.read(path, limit_bytes=CONFIG_BYTES_MAX))
    except FileNotFoundError:
        why_missing = files.missing(path)
        if path == DEFAULT_PATH and why_missing == files.MISSING:  # no misnamed `config.toml.txt` is there either
            return DaemonConfig()
        raise _config_error(path, f"{why_missing}; name another one with --config") from None
    except PermissionError:
        raise _config_error(path, "it cannot be read: Permission denied; run bcd as a user with read access") from None
    except OSError as error:
        raise _config_error(path, f"it cannot be read: {error.strerror}; name another one with --config") from None
    except ValueError as error:
        raise _config_error(path, str(error)) from None
    return parse(values, path=path)


def parse(values: Mapping[str, Any], *, path: Path) -> DaemonConfig:
    """Return the configuration of a parsed file."""
    reader = _Reader(path, _flatten(values))
    config = DaemonConfig(
        state_dir=reader.path("state_dir") or DaemonConfig().state_dir,
        volatile_state=reader.boolean("volatile_state", default=False),
        identity_import=reader.path("identity_import"),
        gateway_url=reader.urls("gateway_url"),
        gateway_server_name=reader.host("gateway_server_name"),
        websocket=WebSocketSettings(
            url=reader.websocket_url("websocket.url"), proxy_ca_file=reader.path("websocket.proxy_ca_file")
        ),
        log=LogSettings(
            level=reader.choice("log.level", LOG_LEVELS, default="info"),
            format=reader.choice("log.format", LOG_FORMATS, default="auto"),
        ),
        facts=FactSettings(
            facts_dir=reader.path("inventory.facts_dir"),
            fact_timeout_ms=reader.integer(
                "inventory.fact_timeout_ms", 1, MAX_PROGRAM_TIMEOUT_MS, default=DEFAULT_PROGRAM_TIMEOUT_MS
            ),
        ),
        inventory_refresh_s=reader.integer("inventory.refresh_s", REFRESH_MIN_S, REFRESH_MAX_S, default=3600),
        reboot=RebootSettings(
            allowed=reader.boolean("reboot.allowed", default=True),
            command=reader.argv("reboot.command"),
            boot_id_file=reader.path("reboot.boot_id_file"),
        ),
        logs=LogsSettings(
            folders=reader.texts("logs.folders", "a list of absolute paths", _is_path),
            size_max_bytes=reader.integer("logs.size_max_bytes", 1, SIZE_LIMIT_BYTES, default=SIZE_DEFAULT_BYTES),
            allow_http=reader.boolean("logs.allow_http", default=False),
            allow_networks=reader.texts(
                "logs.allow_networks", 'a list of networks, as in ["127.0.0.0/8"]', _is_network
            ),
            ca_file=reader.path("logs.ca_file"),
        ),
        access=_access(reader),
        update=UpdateSettings(
            release_keys=reader.release_keys("update.release_keys"),
            version_min=reader.version("update.version_min"),
            trial_s=reader.integer("update.trial_s", TRIAL_MIN_S, TRIAL_MAX_S, default=UpdateSettings().trial_s),
        ),
        host_root=reader.path("host.root") or DaemonConfig().host_root,
        metadata_listen=reader.address("imds.listen", default=""),
        tpm_device=reader.path("tpm.device") or DaemonConfig().tpm_device,
        tpm_certificate=reader.path("tpm.certificate"),
        drivers=(drivers := reader.drivers()),
        cloud_metadata_url=reader.http_url("cloud.metadata_url"),
        instances=_instances(reader, drivers),
        devices=_devices(reader),
        boot=BootSettings(
            interface=reader.interface("boot.interface"),
            listen=reader.ipv4_with_port("boot.listen", example=f"10.0.7.1:{HTTP_PORT}"),
            cache_dir=reader.path("boot.cache_dir"),
            networks=reader.boot_networks("boot.networks"),
        ),
        http_proxy=HttpProxySettings(
            allow=reader.texts(
                "http_proxy.allow", 'a list of hosts and networks, as in ["sw1:443", "10.0.9.0/24"]', is_entry
            ),
            ca_file=reader.path("http_proxy.ca_file"),
        ),
        storage=StorageSettings(
            config=reader.path("storage.config"),
            user=reader.ceph_user("storage.user", default=StorageSettings().user),
            keyring=reader.path("storage.keyring"),
            fences_per_hour=reader.integer(
                "storage.fences_per_hour", 0, _FENCES_PER_HOUR_MAX, default=StorageSettings().fences_per_hour
            ),
            simulated=reader.path("storage.simulated"),
        ),
    )
    # A storage agent has a Ceph key, and a site agent has BMC passwords. The `guards_*` flags make `access` refuse
    # programs that would run with bcd's rights, and so could read them.
    if config.storage.config is not None:
        config = replace(config, access=replace(config.access, guards_ceph_key=True))
    reveals_bmc_passwords = reader.boolean("boot.reveal_bmc_passwords", default=False)
    if config.boot.configured and not reveals_bmc_passwords:
        config = replace(config, access=replace(config.access, guards_bmc_passwords=True))
    reader.refuse_unknown()
    if config.boot.networks and not config.boot.interface:
        raise _config_error(path, "boot.networks needs boot.interface: name the interface that hears their requests")
    if bool(config.reboot.command) != (config.reboot.boot_id_file is not None):
        raise _config_error(
            path,
            "reboot.command and reboot.boot_id_file must be set together: a new boot id confirms the reboot",
        )
    return config


def _access(reader: _Reader) -> AccessSettings:
    defaults = AccessSettings()
    ops = reader.texts("access.ops", f"a list of {', '.join(OPS)}", lambda op: op.lower() in OPS, default=OPS)
    user = reader.user_name("access.user", default=defaults.user)
    users = reader.texts(
        "access.users", 'a list of names of users, as in ["postgres"]', lambda name: bool(USER_NAME.fullmatch(name))
    )
    root = reader.boolean("access.root", default=False)
    ssh = reader.address("access.ssh", default=defaults.ssh)
    tcp_form = 'a list of ADDRESS:PORT or NETWORK:PORT, as in ["127.0.0.1:*", "10.0.0.0/8:5432"]'
    tcp = reader.texts("access.tcp", tcp_form, _is_tcp_rule, default=LOCAL_TCP)
    deny = reader.texts(
        "access.deny", f"a list of {', '.join(sorted(DENIABLE))}", lambda name: name.lower() in DENIABLE
    )
    return AccessSettings(
        ops=tuple(op.lower() for op in ops),
        user=user,
        users=users,
        root=root,
        ssh=ssh,
        tcp=tuple(map(parse_tcp_rule, tcp)),
        deny=tuple(name.lower() for name in deny),
    )


def _devices(reader: _Reader) -> DevicesSettings:
    return DevicesSettings(
        reset=reader.boolean("devices.reset", default=True),
        stop_for_reset=reader.texts(
            "devices.stop_for_reset",
            'a list of systemd units other than bcd, as in ["nvidia-dcgm.service"]',
            lambda name: _UNIT.fullmatch(name) is not None and name not in {"bcd", "bcd.service"},
        ),
        pretend=reader.integer("devices.pretend", 0, _SIMULATED_GPUS_MAX, default=0),
        slice_devices=reader.texts(
            "devices.slice_devices",
            'a list of device files or groups, as in ["/dev/kvm", "char-nvme"]',
            lambda name: _DEVICE.fullmatch(name) is not None,
        ),
        shared_cluster=reader.boolean("devices.shared_cluster", default=False),
        xids=reader.xids("devices.xids"),
        ignore_slow=reader.texts(
            "devices.ignore_slow",
            f"a list with any of {', '.join(sorted(gpu_faults.SLOW))}",
            lambda name: name in gpu_faults.SLOW,
        ),
    )


def _instances(reader: _Reader, drivers: Mapping[str, Path]) -> InstancesSettings:
    defaults = InstancesSettings()
    nat_addresses = reader.texts(
        "instances.nat_addresses", 'a list of IPv4 unicast addresses, as in ["203.0.113.5"]', _is_ipv4_unicast
    )
    return InstancesSettings(
        runtime=reader.runtime("instances.runtime", (LIBVIRT_KVM, CLOUD_HYPERVISOR, FILES, NO_RUNTIME, *drivers)),
        accelerator=reader.choice("instances.accelerator", ("kvm", "tcg"), default=defaults.accelerator),
        folder=reader.path("instances.folder") or defaults.folder,
        uplink=reader.interfaces("instances.uplink"),
        closed_networks=reader.texts(
            "instances.closed_networks",
            'a list of networks, as in ["10.0.0.0/8"]',
            lambda text: _is_network(text) and "%" not in text,
        ),
        keep_deleted_s=reader.integer(
            "instances.keep_deleted_s", 0, _KEEP_DELETED_S_MAX, default=defaults.keep_deleted_s
        ),
        firmware=reader.path("instances.firmware") or installed_firmware(),
        nested=reader.boolean("instances.nested", default=defaults.nested),
        link_endpoint=reader.endpoint("instances.link_endpoint"),
        link_port=reader.integer("instances.link_port", 1, 65_535, default=defaults.link_port),
        nat_addresses=nat_addresses,
        nat_mac_addresses=reader.mac_addresses("instances.nat_mac_addresses", nat_addresses),
        nat_ports_per_instance=reader.integer(
            "instances.nat_ports_per_instance", 64, 32_768, default=defaults.nat_ports_per_instance
        ),
    )


def _is_ipv4_unicast(text: str) -> bool:
    try:
        address = ipaddress.IPv4Address(text)
    except ValueError:
        return False
    is_local = address.is_loopback or address.is_link_local or address.packed[0] == 0
    return not (is_local or address.is_multicast or address.is_reserved)


def _flatten(values: Mapping[str, Any]) -> dict[str, Any]:
    """Turn `{table: {key: value}}` into `{"table.key": value}`, one level deep. An empty table keeps its name."""
    flat: dict[str, Any] = {}
    for name, value in values.items():
        if isinstance(value, dict):
            flat |= {f"{name}.{inner}": nested for inner, nested in value.items()}
            if not value:
                flat[name] = value
        else:
            flat[name] = value
    return flat


_BOOLEANS: Mapping[str, bool] = {"true": True, "false": False}  # quoted booleans are accepted too


class _Reader:
    """Removes each known key from the parsed values and checks it. The keys that remain are unknown."""

    def __init__(self, path: Path, values: dict[str, Any]) -> None:
        self._path = path
        self._values = values
        self._known: list[str] = []

    def host(self, key: str) -> str:
        requirement = "must be a host name or an IP address, as in gateway.example.com"
        return self._take(key, "", requirement, lambda text: text == "" or is_host(text))

    # The next two replace the scheme with `https`, so that `is_gateway_url` can check the host and the port.
    def websocket_url(self, key: str) -> str:
        requirement = "must be a URL of the form wss://HOST:PORT, as in wss://gateway.example.com:8445"
        url = self._take(
            key,
            "",
            requirement,
            lambda text: (
                text == ""
                or (
                    text.startswith("wss://")
                    and is_gateway_url("https" + text.removesuffix(SESSION_PATH).removeprefix("wss"))
                )
            ),
        )
        return url.removesuffix(SESSION_PATH)

    def http_url(self, key: str) -> str:
        requirement = "must be a URL of the form http://HOST:PORT, as in http://[fd00:ec2::254]:80"
        return self._take(
            key,
            "",
            requirement,
            lambda text: (
                text == "" or (text.startswith("http://") and is_gateway_url("https" + text.removeprefix("http")))
            ),
        )

    def path(self, key: str) -> Path | None:
        requirement = f"must be an absolute path, of at most {PATH_BYTES_MAX} bytes and {NAME_BYTES_MAX} in each name"
        text = self._take(key, "", requirement, lambda text: text == "" or _is_path(text))
        return Path(text) if text else None

    def choice(self, key: str, choices: tuple[str, ...], *, default: str) -> str:
        value = self._values.get(key)
        if isinstance(value, str):
            self._values[key] = value.strip().lower()
        return self._take(key, default, f"must be one of {', '.join(choices)}", lambda text: text in choices)

    def runtime(self, key: str, names: tuple[str, ...]) -> str:
        requirement = f"must be empty or one of {', '.join(names)}; a driver needs its table [drivers.NAME]"
        return self._take(key, "", requirement, lambda text: text == "" or text in names)

    def interface(self, key: str) -> str:
        requirement = "must be empty or the name of a network interface, as in eth0"
        return self._take(key, "", requirement, lambda text: text == "" or _INTERFACE.fullmatch(text) is not None)

    def interfaces(self, key: str) -> str | tuple[str, ...]:
        if isinstance(self._values.get(key), list):
            kind = 'a list of network interfaces, as in ["eth0", "eth1"]'
            return self.texts(key, kind, lambda text: _INTERFACE.fullmatch(text) is not None)
        return self.interface(key)

    def boolean(self, key: str, *, default: bool) -> bool:
        value = self._values.get(key)
        if isinstance(value, str) and value.strip().lower() in _BOOLEANS:
            self._values[key] = _BOOLEANS[value.strip().lower()]
        return self._take(key, default, "must be true or false", lambda _: True)

    def integer(self, key: str, low: int, high: int, *, default: int) -> int:
        requirement = f"must be a whole number from {low} to {high}"
        value = self._values.get(key)
        if isinstance(value, str):
            quantity = quantities.parse_for_field(key, value)
            self._values[key] = value if quantity is None else quantity
        elif isinstance(value, float) and value.is_integer():
            self._values[key] = int(value)
        return self._take(key, default, requirement, lambda number: low <= number <= high)

    def argv(self, key: str) -> tuple[str, ...]:
        requirement = (
            f'must be a list of strings, the program first, as in ["/usr/sbin/reboot", "-f"], at most {LIST_MAX}'
        )
        empty: list[str] = []

        def is_valid(items: list[str]) -> bool:
            program_is_empty = items[:1] == [""]
            can_be_run = _are_strings(items) and not any("\0" in word for word in items) and not program_is_empty
            return can_be_run and len(items) <= LIST_MAX

        words: list[str] = self._take(key, empty, requirement, is_valid)
        return tuple(words)

    def user_name(self, key: str, *, default: str) -> str:
        requirement = "must be the name of a user of this host, as in nobody"
        return self._take(key, default, requirement, lambda text: USER_NAME.fullmatch(text) is not None)

    def ceph_user(self, key: str, *, default: str) -> str:
        requirement = "must be the name of a Ceph user without `client.`, as in admin"
        return self._take(key, default, requirement, lambda text: _CEPH_USER.fullmatch(text) is not None)

    def version(self, key: str) -> str:
        return self._take(key, "", "must be a version, as in 1.4.2", lambda text: text == "" or _is_version(text))

    def release_keys(self, key: str) -> tuple[Path, ...]:
        requirement = f'must be a list of absolute paths, as in ["/etc/bcd/release.pub"], at most {RELEASE_KEYS_MAX}'
        empty: list[str] = []

        def is_valid(items: list[str]) -> bool:
            return len(items) <= RELEASE_KEYS_MAX and _are_strings(items) and all(map(_is_path, items))

        paths: list[str] = self._take(key, empty, requirement, is_valid)
        return tuple(map(Path, paths))

    def drivers(self) -> dict[str, Path]:
        self._known.append("drivers.NAME")
        keys = [key for key in self._values if key.startswith("drivers.")]
        if len(keys) > DRIVERS_MAX:
            raise _config_error(self._path, f"there are {len(keys)} drivers: at most {DRIVERS_MAX} are allowed")
        return dict(map(self._driver, keys))

    def _driver(self, key: str) -> tuple[str, Path]:
        name, table = key.removeprefix("drivers."), self._values.pop(key)
        if not DRIVER_NAME.fullmatch(name) or name == NVIDIA_DRIVER:
            rule = f"has 1 to 64 lowercase letters, digits, - and _, and is not {NVIDIA_DRIVER}, which is built in"
            raise _config_error(self._path, f"[{key}]: the name of a driver {rule}")
        if not isinstance(table, dict) or set(table) != {"socket"}:
            raise _config_error(
                self._path, f'{key} = {table!r}: write [drivers.NAME], and only socket = "PATH" below it'
            )
        # `_flatten` has left this table nested. Flatten its one key, so that `_take` can check it.
        self._values[f"{key}.socket"] = table["socket"]
        requirement = f"must be an absolute path of at most {SOCKET_BYTES_MAX} bytes"
        socket = self._take(
            f"{key}.socket", "", requirement, lambda text: _is_path(text) and len(text.encode()) <= SOCKET_BYTES_MAX
        )
        return name, Path(socket)

    def address(self, key: str, *, default: str) -> str:
        requirement = f"must be an address with its port, as in {default or '127.0.0.1:80'}"

        def is_valid(text: str) -> bool:
            return text == default or (_is_tcp_rule(text) and "*" not in text and "/" not in text)

        return self._take(key, default, requirement, is_valid)

    def endpoint(self, key: str) -> str:
        def is_valid(text: str) -> bool:
            with contextlib.suppress(ValueError):
                return text == "" or bool(parse_endpoint(text))
            return False

        return self._take(key, "", "must be an IP address, with or without a port, as in 192.0.2.10:51871", is_valid)

    def ipv4_with_port(self, key: str, *, example: str) -> str:
        requirement = f"must be empty or an IPv4 address with its port, as in {example}"
        return self._take(key, "", requirement, lambda text: text == "" or _is_ipv4_with_port(text))

    def boot_networks(self, key: str) -> tuple[BootNetwork, ...]:
        empty: list[object] = []
        tables = self._take(key, empty, f"must be a list of tables: write [[{key}]], with two brackets", lambda _: True)
        try:
            return parse_networks(tables)
        except ValueError as error:
            raise _config_error(self._path, str(error)) from None

    def texts(
        self, key: str, kind: str, accepts: Callable[[str], bool], *, default: tuple[str, ...] = ()
    ) -> tuple[str, ...]:
        requirement = f"must be {kind}, at most {LIST_MAX}"

        def is_valid(items: list[str]) -> bool:
            return len(items) <= LIST_MAX and _are_strings(items) and all(map(accepts, items))

        texts: list[str] = self._take(key, list(default), requirement, is_valid)
        return tuple(texts)

    def mac_addresses(self, key: str, addresses: tuple[str, ...]) -> tuple[tuple[str, str], ...]:
        example = '{ "203.0.113.5" = "02:00:00:5a:17:c4" }'
        requirement = f"must give addresses of nat_addresses a unicast MAC address each, as in {example}"
        empty: dict[str, Any] = {}

        def is_valid(table: dict[str, Any]) -> bool:
            return all(address in addresses and _MAC_ADDRESS.fullmatch(str(mac)) for address, mac in table.items())

        return tuple((address, mac.lower()) for address, mac in self._take(key, empty, requirement, is_valid).items())

    def xids(self, key: str) -> dict[int, XidAction]:
        actions = [action.value for action in XidAction]
        requirement = f'must give Xids from 1 to 9999 one of {", ".join(actions)}, as in {{ 109 = "ignore" }}'
        empty: dict[str, str] = {}

        def is_valid(table: dict[str, str]) -> bool:
            return all(_XID.fullmatch(number) and action in actions for number, action in table.items())

        table = self._take(key, empty, requirement, is_valid)
        return {int(number): XidAction(action) for number, action in table.items()}

    def urls(self, key: str) -> tuple[str, ...]:
        value = self._values.get(key)
        if isinstance(value, str):
            self._values[key] = [value] if value else []
        requirement = f"must be a URL, or a list of at most {GATEWAYS_MAX}, as in https://gateway.example.com:8443"
        empty: list[str] = []
        found = self._take(key, empty, requirement, lambda urls: len(urls) <= GATEWAYS_MAX and _are_strings(urls))
        return tuple(self._checked_url(key, url) for url in found)

    def _checked_url(self, key: str, url: str) -> str:
        # Imported late: it loads the cryptography library, which `bcd status` has no other use for.
        from bettercompute.pki.join_token import check_gateway_url

        try:
            return check_gateway_url(url)
        except Refused as refusal:
            raise _config_error(self._path, f"{key}: {refusal.message}") from None

    def refuse_unknown(self) -> None:
        for key, value in self._values.items():
            is_known_table = any(known.startswith(f"{key}.") for known in self._known)
            if value == {} and is_known_table:
                continue  # a table whose keys are all commented out
            if is_known_table:
                raise _config_error(self._path, f"{key} = {value!r}: it is a table; write [{key}], and its keys below")
            raise _config_error(self._path, f"{key} is not a known key; {spelling.hint(key, self._known)}")

    def _take(self, key: str, default: T, requirement: str, accepts: Callable[[T], bool]) -> T:
        """Remove and return a value, which must have the type of `default`. `requirement` goes into the error."""
        self._known.append(key)
        value = self._values.pop(key, default)
        if type(value) is not type(default) or not accepts(value):
            raise _config_error(self._path, f"{key} = {value!r}: it {requirement}")
        return value


def _is_path(text: str) -> bool:
    names_fit = all(len(name.encode()) <= NAME_BYTES_MAX for name in text.split("/"))
    return text.startswith("/") and "\0" not in text and len(text.encode()) <= PATH_BYTES_MAX and names_fit


def _is_version(text: str) -> bool:
    try:
        release_order(text)
    except ValueError:
        return False
    return True


def _is_tcp_rule(text: str) -> bool:
    try:
        parse_tcp_rule(text)
    except ValueError:
        return False
    return True


def _is_ipv4_with_port(text: str) -> bool:
    return re.fullmatch(r"[0-9.]+:[0-9]+", text) is not None and _is_tcp_rule(text)


def _is_network(text: str) -> bool:
    try:
        ipaddress.ip_network(text)
    except ValueError:
        return False
    return True


def _are_strings(words: list[str]) -> bool:
    return all(isinstance(word, str) for word in words)


def _config_error(path: Path, problem: str) -> Refused:
    return refuse(Reason.INVALID_CONFIG, redacted(f"configuration {path}: {problem}"))
