"""Parse the database address: a URL, or libpq's `host=... dbname=...`.

asyncpg accepts only URLs, sends unknown names to the server as settings, and quotes the address in its errors. This
module gives each name its libpq meaning and never puts a value, such as a password, into an error.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import quote, unquote, urlencode

from bettercompute.errors import Refused
from bettercompute.protocol.statuses import Reason, refuse

# SQLAlchemy appends the driver's name to the scheme.
_URL = re.compile(r"postgres(?:ql)?(?:\+\w+)?://(?P<rest>.*)", re.DOTALL)
# One `name=value` or `name='value'` of libpq's form. A backslash escapes the next character.
_PAIR = re.compile(
    r"\s*(?P<name>\w+)\s*=\s*(?:'(?P<quoted>(?:[^'\\]|\\.)*)'|(?P<plain>(?:[^\s\\']|\\.)*))(?=\s|$)", re.DOTALL
)
# `host` or `[IPv6 address]`, with an optional `:port`.
_HOST = re.compile(r"(?:\[(?P<ipv6>[^\]]*)\]|(?P<host>[^:\[\]]*))(?::(?P<port>\d*))?")
_PORT = re.compile(r"[0-9]{1,5}")

# Parameters that the driver accepts in its URL.
_DRIVER_URL_PARAMETERS = frozenset(
    {"service", "sslcert", "sslkey", "sslrootcert", "sslcrl", "sslpassword", "sslnegotiation"}
    | {"ssl_min_protocol_version", "ssl_max_protocol_version"}
)
# Parameters that the driver accepts as arguments: libpq's name, and the driver's name.
_DRIVER_ARGUMENTS = {
    "user": "user",
    "password": "password",
    "dbname": "database",
    "passfile": "passfile",
    "sslmode": "ssl",
    "krbsrvname": "krbsrvname",
    "gsslib": "gsslib",
}
_FILES = ("sslrootcert", "sslcert", "sslkey", "sslcrl")
# Parameter names of Python's `SSLContext.load_cert_chain`.
_CERT_CHAIN_ARGUMENTS = {"sslcert": "certfile", "sslkey": "keyfile", "sslpassword": "password"}
_ALIASES = {"database": "dbname", "username": "user", "ssl": "sslmode"}
_SSLMODE_BOOLEANS = {"true": "require", "1": "require", "false": "disable", "0": "disable"}
# This program sets these for every connection, or the driver has no use for them.
_IGNORED = frozenset(
    {"application_name", "fallback_application_name", "client_encoding", "connect_timeout", "tcp_user_timeout"}
    | {"keepalives", "keepalives_idle", "keepalives_interval", "keepalives_count"}
    | {"load_balance_hosts", "sslcompression", "sslsni", "sslcertmode", "gssdelegation", "timezone"}
    | {"min_protocol_version", "max_protocol_version", "pgbouncer"}
)
# Parameters that the driver lacks: (harmless values, which are ignored; the fix to print for any other value).
_UNSUPPORTED: Mapping[str, tuple[frozenset[str], str]] = {
    "channel_binding": (
        frozenset({"prefer", "disable"}),
        (
            "the driver does not support channel binding: remove it, and verify the server with sslmode=verify-full "
            "instead"
        ),
    ),
    "gssencmode": (frozenset({"prefer", "disable"}), "the driver encrypts only with TLS: remove it, and set sslmode"),
    "target_session_attrs": (
        frozenset({"any", "read-write", "primary", "prefer-standby"}),
        "this program writes, and always looks for the primary: remove it",
    ),
    "require_auth": (
        frozenset(),
        "the driver cannot check it: remove it, and verify the server with sslmode=verify-full",
    ),
    "requirepeer": (frozenset(), "the driver cannot check it: remove it"),
    "hostaddr": (frozenset(), "write the address as host"),
    "replication": (frozenset({"false", "off", "no", "0"}), "this program needs an ordinary connection: remove it"),
}
PORT = 5432
# The characters that need a backslash in libpq's `options`, and the replacement that adds a backslash.
_SPECIAL_IN_OPTIONS = re.compile(r"([\s\\])")
_WITH_BACKSLASH = r"\\\1"


@dataclass(frozen=True, slots=True, kw_only=True)
class Address:
    """A parsed address."""

    servers: tuple[Mapping[str, Any], ...] = field(repr=False)
    """The driver's arguments for each server of the address."""
    settings: Mapping[str, str]
    """Settings that the server applies to each connection."""
    files: Mapping[str, str]
    """Paths of TLS files, by libpq's names."""
    client_certificate: Mapping[str, str] | None
    """The client certificate for `sslrootcert=system`, empty if there is none. None: the driver reads the TLS files."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerInfo:
    """The server at the other end of a connection."""

    host: str
    """Its name or address, or the folder of its socket."""
    port: int
    ip: str = ""
    """The IP address that answered. Empty for a Unix socket."""
    timeline: int = 0
    """PostgreSQL's count of promotions. 0 if the server does not say."""


def read(dsn: str) -> Address:
    """Parse an address. Raises `Refused`, which names the bad parameter but never quotes its value."""
    parameters = _parameters(dsn)
    hosts = _split_hosts(parameters.pop("host", ""))
    ports = _ports(parameters.pop("port", ""), hosts=len(hosts))
    # Each other parameter goes into the driver's URL, the driver's arguments or the server's settings, or is dropped.
    in_url: dict[str, str] = {}
    arguments: dict[str, Any] = {}
    settings: dict[str, str] = {}
    for name, value in parameters.items():
        if name in _UNSUPPORTED:
            harmless, fix = _UNSUPPORTED[name]
            if value not in harmless:
                raise _refuse(f"{name} is not supported: {fix}")
        elif name in _DRIVER_URL_PARAMETERS:
            in_url[name] = value
        elif name in _DRIVER_ARGUMENTS:
            arguments[_DRIVER_ARGUMENTS[name]] = value
        elif name == "options":  # the server reads them only when a connection starts
            arguments["server_settings"] = {name: value}
        elif name not in _IGNORED:
            settings[name] = value
    client_certificate = None
    if in_url.get("sslrootcert") == "system":
        # To libpq this means the operating system's CAs, whereas the driver would open a file of that name.
        del in_url["sslrootcert"]
        client_certificate = {
            argument: in_url[name] for name, argument in _CERT_CHAIN_ARGUMENTS.items() if name in in_url
        }
        if arguments.get("ssl", "verify-full") != "verify-full":
            raise _refuse("sslrootcert=system verifies a server only by its name: write sslmode=verify-full with it")
    url = f"postgresql://?{urlencode(in_url, quote_via=quote)}" if in_url else "postgresql://"
    shared = {"dsn": url, **arguments}
    servers = tuple({**shared, **_host_and_port(host, port)} for host, port in zip(hosts, ports, strict=True))
    files = {name: in_url[name] for name in _FILES if name in in_url}
    return Address(servers=servers, settings=settings, files=files, client_certificate=client_certificate)


def check(dsn: str) -> str:
    """Return the address without surrounding blanks. Raises `Refused` like `read`."""
    read(dsn)
    return dsn.strip()


def for_client_program(dsn: str, server: ServerInfo) -> tuple[str, str]:
    """Return the password and libpq's connection string for one server of an address."""
    parameters = _parameters(dsn)
    password = parameters.pop("password", "")
    libpq_parameters = {
        name: value for name, value in parameters.items() if name in _DRIVER_URL_PARAMETERS or name in _DRIVER_ARGUMENTS
    }
    # libpq takes server settings only inside `options`, as `-c name=value`.
    settings = [f"-c {name}={_escape_option(value)}" for name, value in read(dsn).settings.items()]
    given_options = [parameters["options"]] if "options" in parameters else []
    options = " ".join([*given_options, *settings])
    libpq_parameters |= {"host": server.host, "port": str(server.port), "target_session_attrs": "primary"}
    libpq_parameters |= _non_empty(hostaddr=server.ip, options=options)
    # Escape single quotes and backslashes, because each value goes into single quotes.
    quoted = {name: re.sub(r"(['\\\\])", _WITH_BACKSLASH, value) for name, value in libpq_parameters.items()}
    connection = " ".join(f"{name}='{value}'" for name, value in quoted.items())
    return password, connection


def _escape_option(value: str) -> str:
    return _SPECIAL_IN_OPTIONS.sub(_WITH_BACKSLASH, value)


def _parameters(dsn: str) -> dict[str, str]:
    """Return the parameters of an address under libpq's names."""
    text = dsn.strip()
    url = _URL.fullmatch(text)
    return _read_url(url["rest"]) if url else _read_pairs(text)


def _host_and_port(host: str, port: int | None) -> dict[str, Any]:
    """Return host and port. The driver takes a missing one from the service file, the environment or its defaults."""
    return _non_empty(host=host, port=port)


def _non_empty(**values: Any) -> dict[str, Any]:
    return {name: value for name, value in values.items() if value}


def _read_url(rest: str) -> dict[str, str]:
    location, _, query = rest.partition("?")
    authority, _, database = location.partition("/")
    if "@" in database:
        raise _refuse("the user or password contains a character that is reserved in URLs: write / as %2F and ? as %3F")
    parameters: dict[str, str] = {}
    credentials, at, endpoints = authority.rpartition("@")
    if at:
        user, _, password = credentials.partition(":")
        parameters |= _non_empty(user=unquote(user), password=unquote(password))
    if database:
        parameters["dbname"] = unquote(database)
    if endpoints:
        parameters |= _read_endpoints(endpoints)
    for pair in filter(None, query.split("&")):
        name, equals, value = pair.partition("=")
        if not equals:
            raise _refuse("the part after ? must be name=value pairs, joined by &")
        _put(parameters, unquote(name), unquote(value))
    return parameters


def _read_endpoints(endpoints: str) -> dict[str, str]:
    """Turn a URL's `host:port,host:port` into libpq's comma-separated `host` and `port`."""
    hosts, ports = [], []
    for endpoint in endpoints.split(","):
        match = _HOST.fullmatch(endpoint)
        if match is None:
            raise _refuse(
                "host and port cannot be read: write host:port, [::1]:port for IPv6, and : / ? # @ % within user and "
                "password as %3A %2F %3F %23 %40 %25"
            )
        hosts.append(unquote(match["ipv6"] or match["host"] or ""))
        ports.append(match["port"] or "")
    return {name: ",".join(values) for name, values in (("host", hosts), ("port", ports)) if any(values)}


def _read_pairs(text: str) -> dict[str, str]:
    parameters: dict[str, str] = {}
    offset = 0
    while offset < len(text):
        match = _PAIR.match(text, offset)
        if match is None:
            raise _refuse(
                "it is neither postgresql://user:password@host/database nor host=... dbname=... user=... password=...; "
                "in the second form put a value with spaces in single quotes"
            )
        value = match["plain"] if match["quoted"] is None else match["quoted"]
        _put(parameters, match["name"], re.sub(r"\\(.)", r"\1", value, flags=re.DOTALL))
        offset = match.end()
    return parameters


def _put(parameters: dict[str, str], name: str, value: str) -> None:
    """Store a value. An empty value counts as not given, as in libpq."""
    name = _ALIASES.get(name, name)
    if value:
        parameters[name] = _SSLMODE_BOOLEANS.get(value.lower(), value) if name == "sslmode" else value


def _split_hosts(hosts: str) -> list[str]:
    return [host.strip().removeprefix("[").removesuffix("]") for host in hosts.split(",")]


def _ports(text: str, *, hosts: int) -> list[int | None]:
    ports = [port.strip() for port in text.split(",")]
    if len(ports) == 1:
        ports *= hosts
    if len(ports) != hosts:
        raise _refuse(f"it names {hosts} hosts and {len(ports)} ports: write one port for each host, or one for all")
    if not all(port == "" or (_PORT.fullmatch(port) and 0 < int(port) < 65536) for port in ports):
        raise _refuse("a port is a number from 1 to 65535")
    default = PORT if hosts > 1 else None  # None leaves it to the driver: see `_host_and_port`
    return [int(port) if port else default for port in ports]


def _refuse(problem: str) -> Refused:
    return refuse(Reason.INVALID_CONFIG, f"the address of the database (`database.dsn`): {problem}")
