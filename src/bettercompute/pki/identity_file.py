"""Read and write identity.json, the node's identity file. `nodes provision` creates it and `bcd` maintains it.

It names the current certificate and the gateways. It also stores values that must never decrease, even if the journal
is lost. Unknown fields of later releases are ignored, and missing fields are refused. See docs/install/daemon.md, "The
state folder".
"""

from __future__ import annotations

import base64
import binascii
import json
from dataclasses import asdict, dataclass, replace
from typing import Any

from bettercompute.errors import Refused
from bettercompute.pki.join_token import check_gateway_url
from bettercompute.pki.quorum import NO_APPROVERS, ApproverSet, make_approver_set
from bettercompute.protocol.addresses import gateway_list
from bettercompute.protocol.statuses import STATUS_OF, Reason, refuse

IDENTITY_FILE = "identity.json"
KEY_FILE = "node.key"
CHAIN_FILE = "node.pem"
TRUST_FILE = "trust-bundle.bin"
SERVING_CA_FILE = "serving-ca.pem"

FORMAT = 1
RECORD_BYTES_MAX = 64 * 1024  # real files are below 2 KiB
# Few, because each may cost a dial's timeout.
_FORMER_URLS_MAX = 4
_URL_LISTS = ("joined_urls", "learned_urls", "former_urls")


class NewerIdentity(Refused):
    """A later release wrote the identity. It is not damaged, so it must not be overwritten."""


@dataclass(frozen=True, slots=True, kw_only=True)
class IdentityRecord:
    """The content of identity.json."""

    certificate_serial: str
    node_id: str
    site: str
    trust_domain: str
    role: str
    identity_generation: int
    gateway_urls: tuple[str, ...]
    """The addresses in the signed answer to the last join or renewal."""
    applied_generation: int = 0
    """The highest spec generation that the node ever applied. It refuses lower ones."""
    server_time_mark_ms: int = 0
    """A lower bound of the control plane's time. It is stored here to survive the loss of the journal."""
    machine_id: str | None = None
    dmi_uuid: str | None = None
    approvers: ApproverSet = NO_APPROVERS
    """The approver set that the node enforces. It survives the loss of the journal and a re-join."""
    joined_urls: tuple[str, ...] = ()
    """The address that the node joined by. It is never dropped, so a gateway cannot take the node from the others."""
    learned_urls: tuple[str, ...] = ()
    """The live gateways, as a gateway last listed them."""
    former_urls: tuple[str, ...] = ()
    """Addresses that were listed earlier: a gateway that was down for maintenance may be the first to come back."""

    @property
    def known_urls(self) -> tuple[str, ...]:
        """The addresses to dial. `former_urls` are for the case that none of these answers."""
        return tuple(dict.fromkeys((*self.joined_urls, *self.gateway_urls, *self.learned_urls)))

    def having_learned(self, urls: tuple[str, ...]) -> IdentityRecord:
        """Return the record after a gateway has listed these addresses. An empty list changes nothing."""
        if not urls or set(urls) == set(self.learned_urls):
            return self
        former = tuple(url for url in (*self.learned_urls, *self.former_urls) if url not in urls)
        return replace(self, learned_urls=urls, former_urls=former[:_FORMER_URLS_MAX])


def encode(record: IdentityRecord) -> bytes:
    """Return the content of the file."""
    content = {"format": FORMAT, **asdict(record), "approvers": _approvers_content(record.approvers)}
    content = {name: value for name, value in content.items() if value or name not in _URL_LISTS}
    return (json.dumps(content, indent=2) + "\n").encode()


def parse(data: bytes, *, path: str) -> IdentityRecord:
    """Parse the content of the file. `path` only names the file in errors."""
    try:
        content = json.loads(data) if len(data) <= RECORD_BYTES_MAX else None
    except (ValueError, RecursionError) as error:
        raise damaged_error(path, "it is not JSON") from error
    if not isinstance(content, dict) or type(content.get("format")) is not int or content["format"] < FORMAT:
        raise damaged_error(path, f"it is not in format {FORMAT}")
    if content["format"] > FORMAT:
        raise NewerIdentity(
            f"{path} has format {content['format']}, but this bcd reads {FORMAT}: run the newer bcd that wrote it; "
            "the identity was not changed",
            status=STATUS_OF[Reason.INVALID_CONFIG],
            reason=Reason.INVALID_CONFIG,
        )
    record = IdentityRecord(
        certificate_serial=_text(content, "certificate_serial", path),
        node_id=_text(content, "node_id", path),
        site=_text(content, "site", path),
        trust_domain=_text(content, "trust_domain", path),
        role=_text(content, "role", path),
        identity_generation=_number(content, "identity_generation", path),
        gateway_urls=_gateway_urls(content, path),
        applied_generation=_number(content, "applied_generation", path),
        server_time_mark_ms=_number(content, "server_time_mark_ms", path),
        machine_id=_optional_text(content, "machine_id", path),
        dmi_uuid=_optional_text(content, "dmi_uuid", path),
        approvers=_approvers(content, path),
        joined_urls=_optional_urls(content, "joined_urls"),
        learned_urls=_optional_urls(content, "learned_urls"),
        former_urls=_optional_urls(content, "former_urls"),
    )
    # The serial number is also the name of a folder, so it must not contain a path.
    if not (record.certificate_serial.isascii() and record.certificate_serial.isalnum()):
        raise damaged_error(path, "certificate_serial is not a serial number")
    return record


def damaged_error(path: str, why: str) -> Refused:
    """Return the refusal for a damaged file of an identity."""
    return refuse(
        Reason.INVALID_CONFIG,
        f"{path} cannot be used: {why}; restore it, or join again with a token for this node id (`bcd join TOKEN`)",
    )


def _approvers_content(approvers: ApproverSet) -> dict[str, Any] | None:
    if approvers == NO_APPROVERS:
        return None
    return asdict(approvers) | {"keys": [base64.b64encode(key).decode() for key in approvers.keys]}


def _approvers(content: dict[str, Any], path: str) -> ApproverSet:
    """Parse the approver set. Refuse a damaged one, because without it the node would require no approvals."""
    stored = content.get("approvers")
    if stored is None:
        return NO_APPROVERS
    try:
        epoch, keys = int(stored["epoch"]), [base64.b64decode(key, validate=True) for key in stored["keys"]]
        if not keys:
            return ApproverSet(epoch=epoch, keys=(), threshold=0, tiers=())
        return make_approver_set(
            keys,
            epoch=epoch,
            threshold=int(stored["threshold"]),
            tiers=map(int, stored["tiers"]),
            unbatched_per_hour=int(stored["unbatched_per_hour"]),
        )
    except (KeyError, TypeError, ValueError, binascii.Error, Refused) as error:
        raise damaged_error(path, "approvers is not a valid approver set") from error


def _text(content: dict[str, Any], name: str, path: str) -> str:
    value = content.get(name)
    if not isinstance(value, str) or not value:
        raise damaged_error(path, f"{name} is missing or not a string")
    return value


def _number(content: dict[str, Any], name: str, path: str) -> int:
    value = content.get(name)
    if type(value) is not int or value < 0:
        raise damaged_error(path, f"{name} is missing or not a whole number")
    return value


def _optional_text(content: dict[str, Any], name: str, path: str) -> str | None:
    return None if content.get(name) is None else _text(content, name, path)


def _gateway_urls(content: dict[str, Any], path: str) -> tuple[str, ...]:
    urls = content.get("gateway_urls")
    if not isinstance(urls, list) or not urls or not all(isinstance(url, str) for url in urls):
        raise damaged_error(path, "gateway_urls is not a list of URLs")
    return tuple(check_gateway_url(url) for url in urls)


def _optional_urls(content: dict[str, Any], name: str) -> tuple[str, ...]:
    """Skip what is damaged: the node can connect without these addresses, and learns them again."""
    urls = content.get(name)
    return gateway_list(url for url in urls if isinstance(url, str)) if isinstance(urls, list) else ()
