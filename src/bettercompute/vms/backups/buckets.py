"""Where a bucket on S3 is, and what its XML documents say: listings, versioning and lifecycle rules.

A *store* is one backup storage: a bucket, or a folder in one.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import urlsplit
from xml.etree.ElementTree import Element, ParseError, fromstring

__all__: list[str] = []

# A host name that seems to begin with a bucket, as in backups.s3.eu-west-1.amazonaws.com. This is only a guess,
# because eu.s3.example.com may be a server's own name.
_BUCKET_IN_HOST: Final = re.compile(r".+\.s3[.-].+")
_SIZE_DIGITS: Final = re.compile(r"[0-9]{1,18}")
# An object in one of these must be thawed for hours before it can be read.
_ARCHIVE_CLASSES: Final = ("GLACIER", "DEEP_ARCHIVE")


@dataclass(frozen=True, slots=True, kw_only=True)
class Bucket:
    """One interpretation of a backup storage URL: a bucket, and a folder in it."""

    url: str
    prefix: str
    """The store's folder with a closing slash. Empty: the store has the whole bucket."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Listing:
    """A page of ListObjectsV2. One that is truncated may be empty."""

    keys: tuple[str, ...]
    is_truncated: bool
    continuation_token: str
    lengths: Mapping[str, int] = field(default_factory=dict)
    """The objects' sizes in bytes by key, where the listing states a size."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Lifecycle:
    """What a bucket's lifecycle rules do to a store's objects."""

    expires_old_versions: bool = False
    removes_current_objects: bool = False
    """A rule deletes or archives the current versions of objects."""


def list_candidate_buckets(url: str) -> list[Bucket]:
    """Return the buckets that a URL may mean, the likelier first. Only the server knows which one is right."""
    parts = urlsplit(url)
    server, path = f"{parts.scheme}://{parts.netloc}", parts.path.strip("/")
    name, _, folder = path.partition("/")
    host_style = Bucket(url=f"{server}/", prefix=f"{path}/" if path else "")  # https://BUCKET.server/FOLDER
    path_style = Bucket(url=f"{server}/{name}", prefix=f"{folder}/" if folder else "")  # https://server/BUCKET/FOLDER
    if not path:
        return [host_style]
    return [host_style, path_style] if _BUCKET_IN_HOST.fullmatch(parts.hostname or "") else [path_style, host_style]


def parse_listing(body: bytes) -> Listing | None:
    """Read the answer to ListObjectsV2. None: it is something else, or cut off."""
    if (root := _parse_xml(body, "ListBucketResult")) is None:
        return None
    sizes = {
        element.findtext("{*}Key", ""): element.findtext("{*}Size", "") for element in root.iterfind("{*}Contents")
    }
    return Listing(
        lengths={key: int(size) for key, size in sizes.items() if _SIZE_DIGITS.fullmatch(size)},
        keys=tuple(key.text or "" for key in root.iterfind("{*}Contents/{*}Key")),
        is_truncated=root.findtext("{*}IsTruncated") == "true",
        continuation_token=root.findtext("{*}NextContinuationToken", ""),
    )


def is_versioned(body: bytes) -> bool | None:
    """Read the answer to GetBucketVersioning. None: it is something else."""
    root = _parse_xml(body, "VersioningConfiguration")
    return None if root is None else root.findtext("{*}Status") == "Enabled"


def parse_lifecycle(body: bytes, *, prefix: str) -> Lifecycle | None:
    """Read the answer to GetBucketLifecycleConfiguration, for the store in `prefix`. None: it is something else."""
    if (root := _parse_xml(body, "LifecycleConfiguration")) is None:
        return None
    disks_folder = f"{prefix}disks/"
    folders = (disks_folder, f"{prefix}manifests/")
    expires_old_versions = removes_current_objects = False
    for rule in root.iterfind("{*}Rule"):
        # Skip rules that are disabled or filter by tag, because our objects have no tags.
        if rule.findtext("{*}Status") != "Enabled" or rule.findtext(".//{*}Tag/{*}Key"):
            continue
        rule_prefix = rule.findtext(".//{*}Prefix", "")
        covers_all_disks = disks_folder.startswith(rule_prefix)
        covers_some_objects = any(
            folder.startswith(rule_prefix) or rule_prefix.startswith(folder) for folder in folders
        )
        if covers_all_disks and rule.find("{*}NoncurrentVersionExpiration") is not None:
            # A deleted file has only one old version. A rule that keeps the newest N old versions never expires it.
            keeps_newest_versions = rule.findtext(".//{*}NewerNoncurrentVersions", "0") != "0"
            expires_old_versions |= not keeps_newest_versions
        if covers_some_objects:
            deletes = rule.findtext("{*}Expiration/{*}Days", "0") != "0" or rule.findtext("{*}Expiration/{*}Date")
            archives = any(
                element.text in _ARCHIVE_CLASSES for element in rule.iterfind("{*}Transition/{*}StorageClass")
            )
            removes_current_objects |= bool(deletes) or archives
    return Lifecycle(expires_old_versions=expires_old_versions, removes_current_objects=removes_current_objects)


def _parse_xml(body: bytes, name: str) -> Element | None:
    """Parse an XML document. None: it is invalid, or its root element has another name."""
    text = body.decode(errors="replace")
    # Prevent entity expansion attacks, which need a DOCTYPE. With NUL characters, expat would read the text as UTF-16,
    # which could hide a DOCTYPE from this check.
    if "<!DOCTYPE" in text or "\0" in text:
        return None
    try:
        root = fromstring(text.lstrip())  # noqa: S314 - see above
    except ParseError:
        return None
    return root if root.tag.rpartition("}")[2] == name else None
