"""Turn an HTTP error from backup storage into a reason and a message, for hosts and the control plane alike.

No message shows a URL, a login or the storage's own text, because customers read some of the messages. Each tuple here
is (reason, problem, fix), and becomes "the backup storage PROBLEM (...): FIX".
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

__all__ = ["BODY_BYTES_MAX", "MISSING", "Fault", "fault_of"]

BODY_BYTES_MAX: Final = 8 << 10
"""The most bytes that are read of an error's body."""
MISSING: Final = "store-missing"
"""The store works, and lacks the file."""

_KEYS: Final = "set the secret of its login to ACCESS_KEY:SECRET_KEY"
_CLOCK: Final = "set the clocks of the backup storage and of the control plane"
_FULL: Final = ("store-full", "is full", "remove old backups, or enlarge it")
_CHANGED: Final = ("store-failed", "got other bytes than were sent", "check the network and any proxy in front of it")
_SUSPENDED: Final = ("store-failed", "has suspended the account or the bucket", "contact its provider")
_RETAINED: Final = (
    "store-failed",
    "has a retention rule that forbids deletes",
    "remove that rule, and use Object Lock in a bucket with versioning",
)
# By S3's error code. Those that begin with XMinio are MinIO's own, and QuotaExceeded and UserSuspended are Ceph's.
_CODES: Final = {
    "InvalidAccessKeyId": ("store-unauthorized", "does not know the access key", _KEYS),
    "SignatureDoesNotMatch": (
        "store-unauthorized",
        "refuses the signature",
        f"{_KEYS}; a proxy in front of it must keep the header Host",
    ),
    # These come with 403, as wrong keys do.
    "InvalidObjectState": ("store-failed", "has archived a file", "restore it, and remove the lifecycle rule"),
    "AllAccessDisabled": _SUSPENDED,
    "AccountProblem": _SUSPENDED,
    "UserSuspended": _SUSPENDED,
    "NoSuchBucket": ("store-failed", "has no such bucket", "create it, or correct the backup storage's address"),
    "PermanentRedirect": ("store-failed", "has the bucket in another region", "use that region's address"),
    "RequestTimeTooSkewed": ("store-clock", "has another time", _CLOCK),
    "NotImplemented": (
        "store-failed",
        "does not know conditional writes",
        "choose other backup storage, or add it with --allow-overwrites",
    ),
    "MissingFields": ("store-failed", "refuses the request", "MinIO does so for a wrong region, so correct --region"),
    "IncompleteBody": (
        "store-failed",
        "took only a part of the file",
        "MinIO does so when it is full, so look at that",
    ),
    "BadDigest": _CHANGED,
    "XAmzContentSHA256Mismatch": _CHANGED,
    "RequestTimeout": ("store-failed", "has waited too long for the upload", "check the network, and try again"),
    # Google's and Cloudflare's. S3's Object Lock needs no code: it accepts a DELETE, and keeps an old version.
    "RetentionPolicyNotMet": _RETAINED,
    "ObjectLockedByBucketPolicy": _RETAINED,
    "XMinioStorageFull": _FULL,
    "XMinioAdminBucketQuotaExceeded": _FULL,
    "QuotaExceeded": _FULL,
}
_STATUSES: Final = {
    401: ("store-unauthorized", "refuses the password", "correct the secret of its login"),
    403: (
        "store-unauthorized",
        "refuses the password or the signature",
        "correct its login or link key, its policy or its clock",
    ),
    404: (MISSING, "lacks a file", "put the file back, or use another backup"),
    410: (MISSING, "lacks a file", "put the file back, or use another backup"),
    413: (
        "store-failed",
        "refuses large files",
        "in nginx, set `client_max_body_size 32m`, or 0 with a shared password",
    ),
    500: ("store-failed", "has failed", "nginx does so when its disk is full, so look at its space and its log"),
    507: _FULL,
}
# 409: two conditional writes of one object have collided, as when a PUT is tried again.
# 499 is MinIO's for a request that has timed out, and Cloudflare's proxy sends those from 520 on.
_TRANSIENT_STATUSES: Final = (408, 409, 429, 499, 500, 502, 503, 504, 520, 521, 522, 523, 524)
# These are transient whatever their status is. Most come with 400.
_TRANSIENT_CODES: Final = (
    "BadDigest",
    "IncompleteBody",
    "OperationAborted",
    "RequestLimitExceeded",
    "RequestThrottled",
    "RequestTimeout",
    "SlowDown",
    "Throttling",
    "ThrottlingException",
    "XAmzContentSHA256Mismatch",
)


@dataclass(frozen=True, slots=True)
class Fault:
    """An error response of the backup storage."""

    reason: str
    message: str
    passes: bool = False
    """The same request may succeed later."""


def fault_of(method: str, status: int, body: bytes) -> Fault:
    """Return what an answer means, and its fix."""
    text = body[:BODY_BYTES_MAX].decode("ascii", "replace")
    code = found[1] if (found := re.search(r"<Code>([A-Za-z0-9]{1,64})</Code>", text)) else ""
    reason, problem, fix = _diagnose(method, status, code=code, text=text)
    # A known cause overrules a transient status, as when a full storage answers with 500.
    has_known_cause = code in _CODES or reason == "store-full"
    is_transient = code in _TRANSIENT_CODES or (status in _TRANSIENT_STATUSES and not has_known_cause)
    answer = " ".join(filter(None, (f"{method}: status {status}", code)))
    return Fault(reason, f"the backup storage {problem} ({answer}): {fix}", is_transient)


def _diagnose(method: str, status: int, *, code: str, text: str) -> tuple[str, str, str]:
    """Return (reason, problem, fix) from the most specific evidence: the body's text, S3's code, then the status."""
    if code.startswith("Authorization") and "region" in text.lower():
        region = re.search(r"(?:<Region>|expecting (?:'|&#39;|&apos;))([a-z0-9-]{1,40})", text)
        fix = f"give --region {region[1]}" if region else "give its region with --region"
        return "store-failed", "is in another region", fix
    if code == "AccessDenied" and re.search("expired|not (yet valid|valid yet)", text):
        return "store-clock", "has another time", _CLOCK
    if code == "InternalError" and "no space left" in text:
        return _FULL
    if code in _CODES:
        return _CODES[code]
    is_wrong_url = method == "PUT" and status in (404, 410)  # a PUT cannot fail for a missing file
    if status in _STATUSES and not is_wrong_url:
        return _STATUSES[status]
    if status >= 500 or status in _TRANSIENT_STATUSES or code in _TRANSIENT_CODES:
        return "store-failed", "cannot serve the request", "see its log, and try again"
    return "store-failed", "refuses the request", "correct its address, or let it take PUT, GET and DELETE there"
