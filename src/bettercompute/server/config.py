"""The control plane's configuration file: all keys with their defaults and limits.

`docs/examples/better-compute.toml` lists them with comments, and a test compares the two.
"""

from __future__ import annotations

import ipaddress
import os
import re
from pathlib import Path
from typing import Annotated, Any, Literal, get_args

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    TypeAdapter,
    ValidationError,
    model_validator,
)

from bettercompute.delivery.selectors import OWNER_LABEL, SYSTEM_PREFIX, check_label
from bettercompute.errors import Refused
from bettercompute.object_storage import Store
from bettercompute.protocol.limits import MAX_NAME_CHARS
from bettercompute.protocol.statuses import Reason, Status
from bettercompute.protocol.versions import PROTOCOL_VERSION
from bettercompute.protocol.websocket import SESSION_PATH
from bettercompute.services.oidc.urls import is_safe_url
from bettercompute.services.secrets.references import parse_reference
from bettercompute.store import dsn as dsn_syntax
from bettercompute.text import files, quantities, spelling
from bettercompute.text.redaction import redacted
from bettercompute.vms.images import images

CONFIG_BYTES_MAX = 1 << 20
GATEWAY_PROCESSES_MAX = 64
_BRAND_NAME_CHARS_MAX = 60

PORT_MAX = 65_535
Port = Annotated[int, Field(ge=0, le=PORT_MAX)]


_BOOL: TypeAdapter[bool] = TypeAdapter(bool)
# `https://HOST[:PORT]` without a path.
_ORIGIN = re.compile(r"https://([a-z0-9.-]+|\[[0-9a-f:.]+\])(:(?P<port>[0-9]{1,5}))?", re.ASCII | re.IGNORECASE)
# An HTTP or HTTPS URL without a user name or password.
_PUBLIC_PAGE = re.compile(r"https?://[^\s/?#@]+([/?#]\S*)?", re.IGNORECASE)


def _dsn(dsn: str) -> str:
    return dsn_syntax.check(dsn) if dsn.strip() else ""


def _internal_url(url: str) -> str:
    origin = _ORIGIN.fullmatch(url)
    has_valid_port = origin and origin["port"] and int(origin["port"]) <= PORT_MAX
    if url and not has_valid_port:
        raise ValueError("write https://HOST:PORT, nothing after it; this gateway listens on that port")
    return url


def _check_port(url: str) -> str:
    port = url.rpartition(":")[2]
    if port.isdigit() and int(port) > PORT_MAX:
        raise ValueError(f"write a port of at most {PORT_MAX}")
    return url


def _balancer(text: str) -> str:
    try:
        network = ipaddress.ip_network(text.strip())
    except ValueError:
        raise ValueError(
            'write an IP address or a network without a port, as in "192.0.2.10" or "10.0.0.0/24"'
        ) from None
    if not network.prefixlen:
        raise ValueError("this would let every client choose its address: list only your load balancers")
    return str(network)


def _websocket_url(url: str) -> str:
    url = url.removesuffix(SESSION_PATH)
    if url and not (url.startswith("wss://") and _ORIGIN.fullmatch("https" + url.removeprefix("wss"))):
        raise ValueError("write wss://HOST:PORT, nothing after it")
    return _check_port(url)


def _services_url(url: str) -> str:
    if url and not _ORIGIN.fullmatch(url):
        raise ValueError("write https://HOST:PORT, nothing after it")
    return _check_port(url)


def _public_url(url: str) -> str:
    url = url.removesuffix("/")
    if url and not _ORIGIN.fullmatch(url):
        raise ValueError("write https://HOST or https://HOST:PORT, nothing after it")
    return _check_port(url)


def _web_address(url: str) -> str:
    if url and not re.fullmatch(r"https?://[^\s/?#][^\s?#]*", url):
        raise ValueError("write an address that begins with https:// or http://")
    return url


def _issuer(url: str) -> str:
    if url and (not is_safe_url(url) or re.search(r"[?#]|/\.well-known/", url)):
        raise ValueError("write https://HOST/PATH without /.well-known/...; http:// works on a loopback address only")
    return url


def _label_scope(labels: dict[str, str]) -> dict[str, str]:
    if OWNER_LABEL in labels:
        raise ValueError("customers have API tokens: see `better-compute api-tokens create --owner`")
    try:
        for key, value in labels.items():
            if not key.startswith(SYSTEM_PREFIX):
                check_label(key, value)
    except Refused as error:
        raise ValueError(error.message) from None
    return labels


def _node_link(url: str) -> str:
    if url and not (re.fullmatch(r"https?://\S+", url) and "{node}" in url):
        raise ValueError("write an address that begins with https:// or http://, with {node} for the node's id")
    return url


def _brand_name(text: str) -> str:
    name = " ".join(text.split())
    visible = re.sub("[\u200c\u200d]", "", name)  # Persian, Indic scripts and emoji need these joiners
    if not (1 <= len(visible) <= _BRAND_NAME_CHARS_MAX and visible.isprintable()):
        raise ValueError(f"write the name that your customers know, in 1 to {_BRAND_NAME_CHARS_MAX} visible characters")
    return name


def _color(text: str) -> str:
    found = re.fullmatch(r"#?([0-9a-f]{3}|[0-9a-f]{6})", text.strip().lower())
    if not found:
        raise ValueError('write the colour in hexadecimal, as in "#0b6b57"')
    return "#" + (found[1] if len(found[1]) == 6 else "".join(digit * 2 for digit in found[1]))


def _shop_url(text: str) -> str:
    url = text.strip()
    if url and not _PUBLIC_PAGE.fullmatch(url):
        raise ValueError("write an address that begins with https:// or http://, without spaces or a password")
    return url


def _support_url(text: str) -> str:
    url = text.strip()
    if url and not (_PUBLIC_PAGE.fullmatch(url) or re.fullmatch(r"mailto:[^\s@]+@\S+", url)):
        raise ValueError("write an address that begins with https://, http:// or mailto:, without spaces or a password")
    return url


def _store_url(url: str) -> str:
    if "@" in url:
        raise ValueError("leave user and password out: store_authorization names the secret that holds them")
    try:
        # Check the URL of a sample file in the storage. An empty setting is valid, so a placeholder stands in for it.
        images.check_url(Store(url=url or "https://none").url_of("x" * 64))
    except Refused:
        raise ValueError("write https://HOST/FOLDER in ASCII, without spaces") from None
    if "?" in url or "#" in url:
        raise ValueError("write https://HOST/FOLDER without ? or #, because the names of files are appended")
    return url


def _secret_reference(text: str) -> str:
    try:
        parse_reference(text or "env://NONE")  # an empty setting is valid, so a placeholder stands in for it
    except Refused:
        raise ValueError("write secret://NAME, and store the value with `better-compute secrets set NAME`") from None
    return text


def _reference_pattern(pattern: str) -> str:
    # A pattern begins with `*`, names an environment variable, or is a Vault path with a `#FIELD` or a `*`.
    if not re.fullmatch(r"\*.*|env://.+|vault://.*[*#].*", pattern.strip()):
        raise ValueError("it matches no reference: write env://NAME or vault://MOUNT/PATH#FIELD, with * for any text")
    return pattern


def _auto_or_bool(value: object) -> object:
    if isinstance(value, str) and value.strip().lower() == "auto":
        return "auto"
    try:
        return _BOOL.validate_python(value)
    except ValidationError:
        raise ValueError('write true, false or "auto"') from None


def _auto_or_count(value: object) -> object:
    text = str(value).strip().lower()
    if text == "auto":
        return text
    if not (re.fullmatch(r"[0-9]{1,3}", text) and 1 <= int(text) <= GATEWAY_PROCESSES_MAX):
        raise ValueError(f'write a number from 1 to {GATEWAY_PROCESSES_MAX}, or "auto"')
    return int(text)


def _expand_home(path: str) -> str:
    # The first release did not expand `~`, so it may have stored keys and data in a folder that is literally named `~`.
    # If such a path exists, keep using it.
    if not path.startswith("~") or os.path.lexists(path):
        return path
    try:
        return str(Path(path).expanduser())
    except RuntimeError:
        raise ValueError("there is no such home folder: write ~/NAME, or an absolute path") from None


def _machine_path(path: str) -> str:
    """Check a path on the machines that the install script sets up, not on this server."""
    if path and not (path.startswith("/") and path.isprintable()):
        raise ValueError("write the file's absolute path on the machine")
    return path


def _host(text: str) -> str:
    try:
        text.encode("idna")  # as the resolver does
    except UnicodeError:
        raise ValueError("write an address or a host name, as in 127.0.0.1") from None
    return text


_Host = Annotated[str, AfterValidator(_host)]
_Path = Annotated[str, AfterValidator(_expand_home)]


class _Section(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True)

    @model_validator(mode="before")
    @classmethod
    def _quantities(cls, values: object) -> object:
        """Accept strings such as `"24h"` for keys whose name ends in a unit."""
        if not isinstance(values, dict):
            return values
        parsed = {
            name: quantities.parse_for_field(name, value) if isinstance(value, str) else None
            for name, value in values.items()
        }
        return {name: value if parsed[name] is None else parsed[name] for name, value in values.items()}


class DatabaseSection(_Section):
    """PostgreSQL. An empty `dsn` starts the embedded server in `state_dir`."""

    dsn: Annotated[str, AfterValidator(_dsn)] = ""
    pool_size: Annotated[int, Field(ge=2, le=200)] = 10


class _TlsSection(_Section):
    certificate: _Path = ""
    key: _Path = ""

    @model_validator(mode="after")
    def _has_both_or_neither(self) -> _TlsSection:
        if bool(self.certificate) != bool(self.key):
            raise ValueError("certificate and key go together: name both files, or neither")
        return self


class ApiSection(_TlsSection):
    """The HTTP API for operators. Empty `certificate`: no TLS. `openstack` also serves OpenStack's clients.

    A token that a customer makes in the portal lasts up to `portal_token_days`. 0: until the session ends.
    """

    host: _Host = "127.0.0.1"
    port: Port = 8420
    openstack: bool = False
    openstack_region: Annotated[str, Field(pattern=r"^[A-Za-z0-9][A-Za-z0-9_-]{0,62}$")] = "main"
    portal_token_days: Annotated[int, Field(ge=0, le=3_660)] = 0
    public_url: Annotated[str, AfterValidator(_public_url)] = ""


class GatewaySection(_Section):
    """The endpoint for nodes."""

    name: Annotated[str, Field(pattern=r"^[a-z0-9][a-z0-9-]{0,31}$")] = "gateway"
    host: _Host = "0.0.0.0"  # noqa: S104 - nodes dial in from everywhere; mutual TLS guards the port
    port: Port = 8443
    advertise_url: str = ""
    internal_url: Annotated[str, AfterValidator(_internal_url)] = ""
    processes: Annotated[Literal["auto"] | int, BeforeValidator(_auto_or_count)] = "auto"
    max_streams: Annotated[int, Field(ge=1, le=100_000)] = 5_000
    handshakes_per_s: Annotated[int, Field(ge=1, le=10_000)] = 200
    services_url: Annotated[str, AfterValidator(_services_url)] = ""
    max_pending_hellos: Annotated[int, Field(ge=1, le=10_000)] = 64
    max_duplicate_hellos: Annotated[int, Field(ge=1, le=1_000)] = 3
    duplicate_window_s: Annotated[int, Field(ge=1, le=86_400)] = 600
    protocol_min: Annotated[int, Field(ge=1, le=1_000)] = PROTOCOL_VERSION.min
    protocol_max: Annotated[int, Field(ge=1, le=1_000)] = PROTOCOL_VERSION.max
    proxy_protocol_from: Annotated[list[Annotated[str, AfterValidator(_balancer)]], Field(max_length=100)] = []

    @model_validator(mode="after")
    def _has_a_protocol(self) -> GatewaySection:
        if self.protocol_max < self.protocol_min:
            raise ValueError(
                f"protocol_min is {self.protocol_min}, above protocol_max {self.protocol_max}: lower it, or raise that"
            )
        return self


class WebSocketSection(_TlsSection):
    """The gateway's endpoint for nodes behind a proxy that terminates TLS. Empty `host`: off."""

    host: _Host = ""
    port: Port = 8445
    url: Annotated[str, AfterValidator(_websocket_url)] = ""


class InternalSection(_Section):
    """The address of the join service for gateways on other hosts. Empty `host`: off."""

    host: _Host = ""
    port: Port = 8444
    gateway_names: Annotated[list[str], Field(max_length=1_000)] = []


class PkiSection(_Section):
    """Certificates, command signing and the key folder."""

    trust_domain: Annotated[str, Field(pattern=r"^[a-z0-9][a-z0-9.-]{0,253}$")] = "bc.local"
    site: Annotated[str, Field(pattern=r"^[a-z0-9][a-z0-9-]{0,62}$")] = "default"
    dir: _Path = ""
    command_signing: Annotated[Literal["auto"] | bool, BeforeValidator(_auto_or_bool)] = "auto"
    node_certificate_s: Annotated[int, Field(ge=10, le=30 * 86_400)] = 86_400


class TpmSection(_Section):
    """Machines that join with their TPM. `roots` is a PEM file of manufacturers' certificates. Empty: none."""

    roots: _Path = ""
    require_certificate: bool = True


class CloudSection(_Section):
    """Joining by cloud identity document: the certificate files that verify such documents. Empty: off."""

    aws_certificates: _Path = ""
    gcp_certificates: _Path = ""


class IdentitySection(_Section):
    """Workload tokens. `issuer` is this API's address, as verifiers reach it. Empty: none are issued."""

    issuer: Annotated[str, AfterValidator(_web_address)] = ""
    audiences: Annotated[list[Annotated[str, Field(max_length=MAX_NAME_CHARS)]], Field(max_length=100)] = []

    @model_validator(mode="after")
    def _has_audience(self) -> IdentitySection:
        if self.issuer and not self.audiences:
            raise ValueError('an issuer needs audiences, as in audiences = ["vault"]')
        return self


class OidcRole(_Section):
    """The rights of a group's members. Without `login`, they have the default of the role."""

    group: Annotated[str, Field(min_length=1)]
    role: Literal["viewer", "operator", "admin"]
    labels: Annotated[dict[str, str], Field(max_length=16), AfterValidator(_label_scope)] = {}
    login: Literal["none", "user", "root"] | None = None

    @model_validator(mode="after")
    def _is_possible(self) -> OidcRole:
        if self.role == "admin" and self.labels:
            raise ValueError("an admin covers the whole installation and cannot have labels: use role operator")
        if self.role == "viewer" and self.login in {"user", "root"}:
            raise ValueError("a viewer runs no programs and cannot have a login: use role operator")
        return self


class OidcSection(_Section):
    """Signing in with company accounts. Empty `issuer`: off."""

    issuer: Annotated[str, AfterValidator(_issuer)] = ""
    client_id: str = ""
    client_secret_file: _Path = ""
    device_client_id: str = ""
    device_client_secret_file: _Path = ""
    ca_file: _Path = ""
    scopes: list[str] = ["openid", "email", "profile"]
    name_claim: Annotated[str, Field(min_length=1)] = "email"
    groups_claim: Annotated[str, Field(min_length=1)] = "groups"
    roles: Annotated[list[OidcRole], Field(max_length=1_000)] = []

    @model_validator(mode="after")
    def _is_complete(self) -> OidcSection:
        if self.issuer and not (self.client_id and self.roles):
            raise ValueError("an issuer needs client_id, and at least one [[oidc.roles]] with group and role")
        if self.device_client_secret_file and not self.device_client_id:
            raise ValueError("device_client_secret_file needs device_client_id")
        return self


class VaultSection(_Section):
    """HashiCorp Vault, for references like `vault://MOUNT/PATH#FIELD`. Empty `address`: none."""

    address: Annotated[str, AfterValidator(_web_address)] = ""
    namespace: str = ""
    ca_file: _Path = ""
    token_file: _Path = ""
    role_id_file: _Path = ""
    secret_id_file: _Path = ""
    approle_mount: Annotated[str, Field(min_length=1)] = "approle"

    @model_validator(mode="after")
    def _has_login(self) -> VaultSection:
        if self.address and not (self.token_file or (self.role_id_file and self.secret_id_file)):
            raise ValueError("name token_file, or both role_id_file and secret_id_file")
        return self


class SecretsSection(_Section):
    """The external secrets (environment, Vault) that commands may use."""

    allow: Annotated[list[Annotated[str, AfterValidator(_reference_pattern)]], Field(max_length=1_000)] = []
    vault: VaultSection = VaultSection()


class HealthSection(_Section):
    """`/healthz`, `/readyz` and `/metrics` for a process that has no API to serve them. Empty `host`: off."""

    host: _Host = ""
    port: Port = 8421


class WorkerSection(_Section):
    """The controllers."""

    command_retention_days: Annotated[int, Field(ge=1, le=3_650)] = 30


class TunnelsSection(_Section):
    """Tunnels into nodes. `recordings` is the folder for terminal recordings. Empty: nothing is recorded."""

    recordings: _Path = ""


class WebhooksSection(_Section):
    """How the api role reaches the receivers of webhooks. `ca_file` has CAs besides those of this machine."""

    allow_loopback: bool = False
    ca_file: _Path = ""


class ConsoleSection(_Section):
    """The web console. `node_link` is the address of your own dashboard of a node. Empty: no link is shown."""

    node_link: Annotated[str, AfterValidator(_node_link)] = ""


class BrandSection(_Section):
    """What customers see of the provider in the portal. An empty `logo` or URL is not shown."""

    name: Annotated[str, AfterValidator(_brand_name)] = "Cloud"
    logo: _Path = ""
    color: Annotated[str, AfterValidator(_color)] = "#1f6f5c"
    shop_url: Annotated[str, AfterValidator(_shop_url)] = ""
    support_url: Annotated[str, AfterValidator(_support_url)] = ""


class InstallSection(_Section):
    """The choices for machines that the install script sets up, and the folder with archives of bcd for them."""

    archives: _Path = "/usr/share/better-compute/releases"
    allow_root: bool = False
    release_keys: Annotated[list[_Path], Field(max_length=4)] = []
    websocket_url: Annotated[str, AfterValidator(_websocket_url)] = ""
    proxy_ca_file: Annotated[str, AfterValidator(_machine_path)] = ""


def _recovery_key(text: str) -> str:
    if text:
        import pyrage  # only such a configuration needs it

        try:
            pyrage.x25519.Recipient.from_str(text)
        except pyrage.RecipientError:
            raise ValueError("is no age public key, age1...: `age-keygen -o recovery.key` makes one") from None
    return text


class InstancesSection(_Section):
    """A store for backups and moves, besides those of `stores add`. Empty `store_url`: none.

    Without `nat_with_public_plans`, only a plan that is behind NAT can have private-only instances.
    """

    store_url: Annotated[str, AfterValidator(_store_url)] = ""
    store_authorization: Annotated[str, AfterValidator(_secret_reference)] = ""
    store_recovery_key: Annotated[str, AfterValidator(_recovery_key)] = ""
    nat_with_public_plans: bool = True

    @property
    def store(self) -> Store | None:
        """The store, if there is one."""
        store = Store(url=self.store_url, authorization=self.store_authorization, recovery_key=self.store_recovery_key)
        return store if self.store_url else None


class ServerConfig(_Section):
    """The whole file."""

    state_dir: _Path = "/var/lib/better-compute"
    database: DatabaseSection = DatabaseSection()
    api: ApiSection = ApiSection()
    internal: InternalSection = InternalSection()
    gateway: GatewaySection = GatewaySection()
    websocket: WebSocketSection = WebSocketSection()
    pki: PkiSection = PkiSection()
    secrets: SecretsSection = SecretsSection()
    identity: IdentitySection = IdentitySection()
    oidc: OidcSection = OidcSection()
    tpm: TpmSection = TpmSection()
    cloud: CloudSection = CloudSection()
    health: HealthSection = HealthSection()
    worker: WorkerSection = WorkerSection()
    tunnels: TunnelsSection = TunnelsSection()
    webhooks: WebhooksSection = WebhooksSection()
    console: ConsoleSection = ConsoleSection()
    install: InstallSection = InstallSection()
    instances: InstancesSection = InstancesSection()
    brand: BrandSection = BrandSection()

    @property
    def state_path(self) -> Path:
        """The folder with all files of this program."""
        return Path(self.state_dir)

    @property
    def pki_path(self) -> Path:
        """The key folder: `pki.dir`, or `pki` in `state_dir`."""
        return Path(self.pki.dir) if self.pki.dir else self.state_path / "pki"


def load(path: Path | None) -> ServerConfig:
    """Load the configuration from a TOML file. Without a path, return the defaults.

    Raises `Refused` with the file, the key, the value and the valid values.
    """
    if path is None:
        return ServerConfig()
    try:
        values = files.parse_toml(files.read(path, limit_bytes=CONFIG_BYTES_MAX))
    except FileNotFoundError:
        raise _refuse(path, f"{files.missing(path)}; name the right file with --config") from None
    except OSError as error:
        raise _refuse(path, f"it cannot be read: {error.strerror}; name the right file with --config") from None
    except ValueError as error:
        raise _refuse(path, str(error)) from None
    return validate(values, where=path)


def validate(values: dict[str, Any], *, where: Path | str) -> ServerConfig:
    """Return `values` as a `ServerConfig`, or raise `Refused` with one clause for each wrong key."""
    try:
        return ServerConfig.model_validate(values)
    except ValidationError as error:
        raise _refuse(where, "; ".join(_describe_problem(dict(problem)) for problem in error.errors())) from None


def _describe_problem(problem: dict[str, Any]) -> str:
    key = ".".join(str(part) for part in problem["loc"])
    if problem["type"] == "extra_forbidden":
        *parents, name = problem["loc"]
        return f"{key} is not a known key; {spelling.hint(str(name), _known_keys(tuple(parents)))}"
    if key == "database.dsn":  # do not quote it, because it contains a password
        return f"{key}: write postgresql://USER:PASSWORD@HOST/DATABASE, or nothing for the embedded one"
    if key.startswith("instances.store_") and problem["type"] == "value_error":  # it may be the password itself
        return f"{key}: {problem['ctx']['error']}"
    if problem["type"] in ("model_type", "model_attributes_type"):
        return f"{key} = {problem['input']!r}: it is a table; write [{key}], and its keys below"
    if problem["type"] == "string_pattern_mismatch":
        return f"{key} = {problem['input']!r}: it {_name_rule(str(problem['input']), problem['ctx']['pattern'])}"
    if problem["type"] == "value_error":  # raised by a validator of this module, whose text is written for the user
        return f"{key} = {problem['input']!r}: {problem['ctx']['error']}"
    return f"{key} = {problem['input']!r}: {str(problem['msg']).lower()}"


def _name_rule(text: str, pattern: str) -> str:
    """Describe the rule for names, and suggest a valid form of `text`."""
    suggestion = re.sub(r"[\s_]+", "-", text.strip().lower())
    example = f", as in {suggestion}" if re.fullmatch(pattern, suggestion) else ""
    allows_dots = re.fullmatch(pattern, "a.b") is not None
    allowed = "a-z, digits, dots and -" if allows_dots else "a-z, digits and -"
    return f"must use only lower-case {allowed}, and must not be empty, too long or start with -{example}"


def _known_keys(parents: tuple[str | int, ...]) -> list[str]:
    model: type[BaseModel] = ServerConfig
    for parent in parents:
        if isinstance(parent, int):  # a table in a list of tables
            continue
        annotation = model.model_fields[parent].annotation
        # For `list[Section]`, take the type of its items.
        annotation = next(iter(get_args(annotation)), annotation)
        if not (isinstance(annotation, type) and issubclass(annotation, BaseModel)):
            return []
        model = annotation
    return list(model.model_fields)


def _refuse(where: Path | str, problem: str) -> Refused:
    sentence = redacted(f"configuration {where}: {problem}")
    return Refused(sentence, status=Status.INVALID_ARGUMENT, reason=Reason.INVALID_CONFIG)
