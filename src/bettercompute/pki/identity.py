"""Node identities and their form in certificates.

A node certificate has exactly one SPIFFE URI: `spiffe://<trust-domain>/site/<site>/node/<node-id>`. Its other URIs are
*statements*: `urn:bc:` attributes such as the node's role. The grammar is narrower than RFC 3986, so that each identity
has only one spelling. Identities can be compared as bytes, without normalisation. See docs/reference/threat-model.md,
"Identities".
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm

from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Reason, refuse

NAME_LENGTH_MAX = 63  # like a DNS label, so that a node id can be a host name
TRUST_DOMAIN_LENGTH_MAX = 255  # the SPIFFE ID standard, 2.1
URI_LENGTH_MAX = 2048  # the SPIFFE ID standard, 2.3
URIS_MAX = 16  # one identity and a few statements; our certificates never have more

DEFAULT_TRUST_DOMAIN = "bc.local"
DEFAULT_SITE = "default"

ROLE_NODE = "node"
ROLE_SITE = "site"
ROLE_RAMDISK = "ramdisk"
ROLE_STORAGE = "storage"
ROLES = (ROLE_NODE, ROLE_SITE, ROLE_RAMDISK, ROLE_STORAGE)

_NAME = re.compile(r"[a-z0-9][a-z0-9-]{0,62}", re.ASCII)
_NODE_ID = re.compile(r"[a-z0-9][a-z0-9-]*(?:\.[a-z0-9][a-z0-9-]*)*", re.ASCII)
_TRUST_DOMAIN = re.compile(r"[a-z0-9](?:[a-z0-9_-]*[a-z0-9])?(?:\.[a-z0-9](?:[a-z0-9_-]*[a-z0-9])?)*", re.ASCII)
_SPIFFE = re.compile(r"spiffe://([a-z0-9._-]+)/site/([a-z0-9-]+)/node/([a-z0-9.-]+)", re.ASCII)
_SHA256_HEX = re.compile(r"[0-9a-f]{64}", re.ASCII)

_NOT_IN_A_NAME = re.compile(r"[^a-z0-9-]+")
_NOT_IN_A_NODE_ID = re.compile(r"[^a-z0-9.-]+")
# The longest node id that is derived from a host name. It leaves room for a suffix.
HOST_NAME_LENGTH_MAX = NAME_LENGTH_MAX - 8
_IPV4 = re.compile(r"\d+\.\d+\.\d+\.\d+", re.ASCII)
# Default host names of systems without a configured name.
_UNNAMED_HOSTS = frozenset({"localhost", "localhost4", "localhost6", "localdomain", "none", "unknown", "unassigned"})

_AGENT_ROLES: dict[str, messages.AgentRole.ValueType] = {
    ROLE_NODE: messages.AGENT_ROLE_NODE,
    ROLE_SITE: messages.AGENT_ROLE_SITE,
    ROLE_RAMDISK: messages.AGENT_ROLE_RAMDISK,
    ROLE_STORAGE: messages.AGENT_ROLE_STORAGE,
}
_ROLE_NAMES = {number: name for name, number in _AGENT_ROLES.items()}

UNREADABLE = (
    TypeError,
    ValueError,
    UnsupportedAlgorithm,
    x509.InvalidVersion,
    x509.ExtensionNotFound,
    x509.DuplicateExtension,
    x509.UnsupportedGeneralNameType,
)
"""The exceptions of `cryptography` for an invalid certificate, when it is loaded or when a part of it is read."""

_SPIFFE_SCHEME = "spiffe:"
_STATEMENT = "urn:bc:"
_STATEMENT_ROLE = "urn:bc:role:"
_STATEMENT_TENANT_CONTROLLED = "urn:bc:tenant-controlled"
_STATEMENT_ATTESTATION_KEY = "urn:bc:ak:"


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeIdentity:
    """The identity in a node certificate, and the statements about its key."""

    trust_domain: str
    site: str
    node_id: str
    role: str | None = None
    tenant_controlled: bool = False
    """A tenant controls the machine, so it gets no secrets and no workload tokens."""
    attestation_key_sha256: str | None = None

    @property
    def spiffe_id(self) -> str:
        """Return the SPIFFE ID."""
        return f"spiffe://{self.trust_domain}/site/{self.site}/node/{self.node_id}"

    @property
    def uris(self) -> tuple[str, ...]:
        """Return the URIs for its certificate: the SPIFFE ID, then the statements."""
        statements: list[str] = []
        if self.role is not None:
            statements.append(_STATEMENT_ROLE + self.role)
        if self.tenant_controlled:
            statements.append(_STATEMENT_TENANT_CONTROLLED)
        if self.attestation_key_sha256 is not None:
            statements.append(_STATEMENT_ATTESTATION_KEY + self.attestation_key_sha256)
        return (self.spiffe_id, *statements)


def is_name(text: str) -> bool:
    """Return whether `text` is a valid site name. Every site name is also a valid node id."""
    return _NAME.fullmatch(text) is not None


def is_node_id(text: str) -> bool:
    """Return whether `text` is a valid node id: a name, or several joined by single dots, like a full host name."""
    return len(text) <= NAME_LENGTH_MAX and _NODE_ID.fullmatch(text) is not None


def node_id_of_host(host_name: str) -> str:
    """Return the node id for a host, or an empty string for a default host name such as localhost.

    Daemons of the first release refuse node ids with dots. So only the part before the first dot is used, and the dots
    of an IPv4 address become dashes. The result leaves room for the suffix that is added if the id is taken.
    """
    name = host_name.lower()
    if _IPV4.fullmatch(name) is None:
        name = name.partition(".")[0]
    name = _NOT_IN_A_NAME.sub("-", name).strip("-")
    return "" if name in _UNNAMED_HOSTS else name[:HOST_NAME_LENGTH_MAX].rstrip("-")


def is_trust_domain(text: str) -> bool:
    """Return whether `text` is a valid trust domain: lower-case labels joined by single dots."""
    return len(text) <= TRUST_DOMAIN_LENGTH_MAX and _TRUST_DOMAIN.fullmatch(text) is not None


def check_node_id(text: str) -> str:
    """Return `text` if it is a valid node id. Refuse others with INVALID_ARGUMENT."""
    if is_node_id(text):
        return text
    suggestion = _NOT_IN_A_NODE_ID.sub("-", text.lower()).strip("-.")
    raise refuse(
        Reason.INVALID_NAME,
        f"{_quote(text)} is not a node id: use lower-case letters, digits and '-', beginning with a letter or digit, "
        f"in parts joined by single dots, at most {NAME_LENGTH_MAX} characters"
        + (f"; for example {suggestion}" if is_node_id(suggestion) else ""),
    )


def check_site(text: str) -> str:
    """Return `text` if it is a valid site. Refuse others with INVALID_ARGUMENT."""
    if is_name(text):
        return text
    raise refuse(
        Reason.INVALID_NAME,
        f"{_quote(text)} is not a site: use lower-case letters, digits and '-', beginning with a letter or digit, "
        f"at most {NAME_LENGTH_MAX} characters",
    )


def check_trust_domain(text: str) -> str:
    """Return `text` if it is a valid trust domain. Refuse others with INVALID_ARGUMENT."""
    if is_trust_domain(text):
        return text
    raise refuse(
        Reason.INVALID_NAME,
        f"{_quote(text)} is not a trust domain: use lower-case letters, digits, '-' and '_' in labels joined by single "
        f"dots, at most {TRUST_DOMAIN_LENGTH_MAX} characters",
    )


def check_role(text: str) -> str:
    """Return `text` if it is a known role. Refuse others with INVALID_ARGUMENT."""
    if text in ROLES:
        return text
    raise refuse(Reason.INVALID_NAME, f"{_quote(text)} is not a role: use one of {', '.join(ROLES)}")


def role_of(agent_role: messages.AgentRole.ValueType) -> str | None:
    """Return the name of a protocol role. None: the role is missing or unknown."""
    return _ROLE_NAMES.get(agent_role)


def agent_role(name: str) -> messages.AgentRole.ValueType:
    """Return the protocol's value for a valid role name."""
    return _AGENT_ROLES[name]


def parse_uris(uris: Sequence[str]) -> NodeIdentity:
    """Parse the identity from a certificate's URIs. Refuse anything but one canonical identity with UNAUTHENTICATED.

    Unknown `urn:bc:` statements are ignored, because a later release may add some. Other URIs and repeated statements
    are refused.
    """
    if len(uris) > URIS_MAX:
        raise _not_an_identity(f"it has {len(uris)} URI names, the limit is {URIS_MAX}")
    spiffe_ids = [uri for uri in uris if uri[: len(_SPIFFE_SCHEME)].lower() == _SPIFFE_SCHEME]
    if len(spiffe_ids) != 1:
        raise _not_an_identity(f"it has {len(spiffe_ids)} SPIFFE URI names, exactly one is needed")
    trust_domain, site, node_id = _parse_spiffe_id(spiffe_ids[0])
    statements = [uri for uri in uris if uri is not spiffe_ids[0]]
    for uri in statements:
        if not uri.startswith(_STATEMENT):
            raise _not_an_identity(f"its URI name {_quote(uri)} is neither an identity nor a {_STATEMENT} statement")
    role = _single_statement(statements, _STATEMENT_ROLE)
    if role is not None and role not in ROLES:
        raise _not_an_identity(f"it states the role {_quote(role)}, which is not one of {', '.join(ROLES)}")
    attestation_key = _single_statement(statements, _STATEMENT_ATTESTATION_KEY)
    if attestation_key is not None and _SHA256_HEX.fullmatch(attestation_key) is None:
        raise _not_an_identity(f"its attestation key {_quote(attestation_key)} is not a SHA-256 in lower-case hex")
    return NodeIdentity(
        trust_domain=trust_domain,
        site=site,
        node_id=node_id,
        role=role,
        tenant_controlled=_STATEMENT_TENANT_CONTROLLED in statements,
        attestation_key_sha256=attestation_key,
    )


def identity_of(certificate: x509.Certificate) -> NodeIdentity:
    """Return the identity in a certificate whose chain is already verified. Refuse names that are not URIs.

    The caller must compare `trust_domain` with the configured one.
    """
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        uris = [name.value for name in names if isinstance(name, x509.UniformResourceIdentifier)]
    except UNREADABLE as error:
        raise _not_an_identity("its subject alternative names are missing or unreadable") from error
    if len(uris) != len(list(names)):
        raise _not_an_identity(
            "it has names that are not URIs; a node certificate carries an identity and nothing else"
        )
    return parse_uris(uris)


def _parse_spiffe_id(uri: str) -> tuple[str, str, str]:
    match = _SPIFFE.fullmatch(uri) if len(uri) <= URI_LENGTH_MAX else None
    if match is None:
        raise _not_an_identity(
            f"{_quote(uri)} is not of the form spiffe://<trust-domain>/site/<site>/node/<node-id> in lower case"
        )
    trust_domain, site, node_id = match.groups()
    if not is_trust_domain(trust_domain):
        raise _not_an_identity(f"{_quote(trust_domain)} is not a trust domain")
    for what, valid, name in (("site", is_name, site), ("node id", is_node_id, node_id)):
        if not valid(name):
            raise _not_an_identity(f"{_quote(name)} is not a {what}")
    return trust_domain, site, node_id


def _single_statement(statements: Sequence[str], prefix: str) -> str | None:
    values = [uri.removeprefix(prefix) for uri in statements if uri.startswith(prefix)]
    if len(values) > 1:
        raise _not_an_identity(f"it states {prefix} {len(values)} times, but only once is allowed")
    return values[0] if values else None


def _not_an_identity(why: str) -> Refused:
    return refuse(Reason.BAD_CERTIFICATE, f"the certificate names no node: {why}")


def _quote(text: str) -> str:
    """Quote untrusted text for a message, shortened and with escaped control characters."""
    return ascii(text if len(text) <= 80 else text[:77] + "...")
