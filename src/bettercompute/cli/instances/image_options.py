"""Check the options of `images add`, and turn them and the catalog into the build of one image.

The catalog is the built-in list of well-known operating systems, with their download URLs. A build is one version of an
image's file, with the settings to register it.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from difflib import get_close_matches
from pathlib import Path
from typing import Any

from bettercompute.cli.instances.checksum_files import Checksum
from bettercompute.cli.instances.image_builds import Build, Image, source_of
from bettercompute.cli.instances.image_download import is_url, published_checksum
from bettercompute.errors import Refused
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.text.quoting import shown
from bettercompute.vms.images import licences
from bettercompute.vms.images.image_catalog import CatalogEntry, catalog
from bettercompute.vms.images.images import check_name, check_url

__all__: list[str] = []


@dataclass(frozen=True, slots=True, kw_only=True)
class AddOptions:
    """The options as they were typed. None and the empty text mean that one was left out."""

    url: str | None
    file: Path | None
    checksums: str | None
    hashes: Mapping[int, str]
    """The values of --sha256 and --sha512, under the keys 256 and 512."""
    copy: bool | None
    mirror: str | None
    format: str
    firmware: str
    fields: Mapping[str, Any]
    """The options that go into the API request unchanged, such as the owner."""

    def check(self, names: Sequence[str]) -> None:
        """Refuse invalid combinations of options, before anything is downloaded."""
        file_option = "--url" if self.url is not None else "--file" if self.file else ""
        if self.url is not None and self.file:
            raise _refuse("give either --url or --file")
        if len(names) > 1 and (file_option or self.checksums or self.hashes):
            raise _refuse("--url, --file and a hash describe one image: give one name, or only names from the catalog")
        if file_option and self.mirror:
            raise _refuse(f"--mirror is for the catalog's files, and {file_option} names another: leave one out")
        if self.file and self.copy is False:
            raise _refuse(
                "hosts cannot read a --file without its copy: leave out --no-copy, or serve it and give --url"
            )
        if self.file and re.match("https?:/", str(self.file)):
            raise _refuse("--file takes a path: give a URL to --url")
        if self.url and not is_url(self.url) and self.url.startswith(("/", "./", "../", "~")):
            raise _refuse("--url takes https://HOST/PATH: give a file on this computer to --file")
        if self.url is not None:
            check_url(self.url)
        for text in (self.checksums, *self.hashes.values()):
            if text and is_url(text):
                _check_other_url(text, "the checksum file's URL")
        if self.mirror:
            _check_other_url(self.mirror, "--mirror")
        _check_choice("--format", self.format, "qcow2", "raw", "iso", "ramdisk")
        _check_choice("--os", self.fields.get("os") or "other", "windows", "other")
        licences.check_names(self.fields.get("licences", ()))
        _check_choice("--firmware", self.firmware, "bios", "uefi")

    def build(self, name: str, *, existing: Image | None = None) -> Build:
        """Return what to add under a name. It fetches the checksum files. Raises `Refused` or `Unavailable`."""
        location = self.url or str(self.file or "")
        checksum_file, catalog_name = self.checksums, ""
        entry: CatalogEntry | None
        if location:  # the user's own file, by --url or --file
            # It may still get a title and other fields from the catalog entry of the same name.
            entry = catalog().get(name)
        else:  # the catalog's file
            entry = _require_catalog_entry(name)
            if self.mirror:
                entry = entry.on_mirror(self.mirror)
            location, checksum_file = entry.url, checksum_file or entry.checksums_url
            # With a catalog name, a refresh takes its URLs from the catalog. It must not if the user has chosen others.
            catalog_name = "" if self.mirror or self.checksums else name
        check_name(name)
        checksums = [_parse_checksum(text, bits=bits, image=location) for bits, text in self.hashes.items()]
        source = None
        if checksum_file:
            checksums.append(published_checksum(checksum_file, image=location))
            source = source_of(location, checksum_file, checksums[-1], catalog_name=catalog_name)
        # A plain `--url`, without --checksums or --copy, takes no fields from the catalog entry of the same name.
        if self.url is not None and not (self.checksums or self.copy):
            entry = None
        catalog_fields = self._merged_catalog_fields(entry, existing) if entry else {}
        copy = self.copy
        if copy is None:
            # By default, copy a local file, or any file with a checksum file except the ramdisk.
            copy = bool(self.file or (checksum_file and name != "ramdisk"))
        return Build(
            name=name,
            location=location,
            copy=copy,
            checksums=tuple(checksums),
            source=source,
            format=self.format,
            firmware=self.firmware or ("uefi" if entry and entry.firmware == "uefi" else ""),
            default_firmware=self._default_firmware(existing),
            fields={**catalog_fields, **self.fields},
        )

    def _default_firmware(self, existing: Image | None) -> str:
        """Return UEFI for an image that becomes Windows, and otherwise the existing image's firmware, or BIOS."""
        existing = existing or {}
        becomes_windows = self.fields.get("os") and not existing.get("os")  # `os` is set only for Windows
        return "uefi" if becomes_windows else existing.get("firmware") or "bios"

    def _merged_catalog_fields(self, entry: CatalogEntry, existing: Image | None) -> dict[str, Any]:
        """Return the request fields from a catalog entry, with some values of the existing image taking precedence."""
        fields = _catalog_fields(entry)
        is_own_file = bool(self.url or self.file)
        # The user describes an account in the file, so the catalog's file does not inherit that of another file.
        keeps_user = is_own_file or (existing and _has_catalog_file(existing, entry))
        kept_keys = ("title", "default_user") if keeps_user else ("title",)
        for key in kept_keys:
            if key in fields and existing and existing.get(key):
                fields[key] = existing[key]
        # The existing CPU level is kept too, unless the catalog's own file needs a higher one.
        if existing and (level := existing.get("x86_level")):
            fields["x86_level"] = level if is_own_file else max(level, entry.x86_level)
        return fields


def _has_catalog_file(image: Image, entry: CatalogEntry) -> bool:
    """Return whether an image follows a catalog entry's file, at its publisher or on a mirror."""
    if not (source := image.get("source")):
        return False
    return bool(source["catalog"] == entry.name or source["url"].rpartition("/")[2] == entry.url.rpartition("/")[2])


def _catalog_fields(entry: CatalogEntry) -> dict[str, Any]:
    return {"title": entry.title, "default_user": entry.default_user, "x86_level": entry.x86_level}


def _require_catalog_entry(name: str) -> CatalogEntry:
    if entry := catalog().get(name):
        return entry
    similar = "".join(f"try {match}, " for match in get_close_matches(name.lower(), catalog(), n=1))
    raise refuse(
        Reason.NOT_FOUND,
        f"the catalog has no {shown(name)}: {similar}see `better-compute images catalog`, or give --url or --file",
    )


def _parse_checksum(text: str, *, bits: int, image: str) -> Checksum:
    """Return a hash. It may be pasted with its file name, as `sha256sum` prints it, or as `sha256:HEX`."""
    if is_url(text):
        return published_checksum(text, image=image)
    if found := re.search(rf"\b[0-9a-f]{{{bits // 4}}}\b", text.lower()):
        return Checksum(found[0])
    other_bits = 512 if bits == 256 else 256
    raise _refuse(
        f"--sha{bits} takes {bits // 4} hexadecimal digits, or the URL of the file SHA{bits}SUMS beside the image; a "
        f"hash of {other_bits // 4} digits goes to --sha{other_bits}"
    )


def _check_other_url(url: str, what: str) -> None:
    try:
        check_url(url)
    except Refused:
        raise _refuse(f"{what} must be https://HOST/PATH, in ASCII and without a user name or password") from None


def _check_choice(option: str, value: str, *choices: str) -> None:
    if value and value not in choices:
        raise _refuse(f"{option} is {' or '.join(choices)}, not {shown(value)}")


def _refuse(sentence: str) -> Refused:
    return refuse(Reason.BAD_REQUEST, sentence)
