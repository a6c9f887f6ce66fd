"""Publish one build of an image, for `images add` and `images refresh`.

The image changes only in the last request. So an earlier failure leaves the old build in use.

A build is one version of an image's file. An image's source is where its publisher offers new builds: the URLs of the
file and of its checksum file. The catalog is the built-in list of such sources for well-known operating systems.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal
from urllib.parse import urlsplit

from bettercompute.cli import output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.instances import image_file, image_upload
from bettercompute.cli.instances.checksum_files import Checksum
from bettercompute.cli.instances.image_download import is_url, published_checksum
from bettercompute.cli.instances.image_file import ExpectedProperties, ImageFile
from bettercompute.errors import Refused, Unavailable
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.text.quantities import format_size
from bettercompute.vms.images.image_catalog import catalog
from bettercompute.vms.images.image_copies import hash_from_url
from bettercompute.vms.images.images import check_file_name, check_url, without_query

__all__: list[str] = []

Image = dict[str, Any]
"""As the API returns it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Build:
    """A file, and the image that it is to become."""

    name: str
    location: str
    """A URL or a path."""
    copy: bool
    """Keep a copy in backup storage. Otherwise hosts download `location`."""
    checksums: tuple[Checksum, ...] = ()
    source: Mapping[str, str] | None = None
    """Where a refresh finds newer builds, as the API takes it."""
    format: str = ""
    """Empty: it is detected."""
    firmware: str = ""
    """Empty: it is detected."""
    default_firmware: str = "bios"
    """For a file that both BIOS and UEFI boot, or whose firmware cannot be detected."""
    fields: Mapping[str, Any]
    """The other fields of the request, such as the owner."""


def every_image(client: ApiClient, *, backups: bool | None) -> list[Image]:
    """Return only backups if `backups` is True, all other images and ISO files if False, and everything if None."""
    query = {"kind": "all"} | ({} if backups is None else {"backups": str(backups).lower()})
    images: list[Image] | None = None
    while images is None:
        try:
            images = list(client.pages("/v1/images", **query))
        except Refused as refused:
            if refused.reason != Reason.BAD_REQUEST or not query:
                raise
            query.popitem()  # an older API refuses the newer parameters: retry without `backups`, then without `kind`
    if backups is None:
        return images
    # Filter here too, because the query may have lost its filter.
    return [image for image in images if bool(image.get("backup_of")) == backups]


def is_in_backup_storage(image: Image) -> bool:
    """Return whether hosts get an image from backup storage."""
    return bool(hash_from_url(image["url"] or ""))


def source_of(location: str, checksums: str, checksum: Checksum, *, catalog_name: str = "") -> dict[str, str] | None:
    """Return the source to store with an image, from which a refresh finds newer builds.

    Returns None if either location is a path or a URL with a query. A query may be a credential, so it is not stored.
    """
    if not all(is_url(url) and url == without_query(url) for url in (location, checksums)):
        return None
    return {"url": location, "checksums_url": checksums, "published_hash": checksum.hex, "catalog": catalog_name}


def add(client: ApiClient, build: Build, *, existing: Image | None, replace: bool) -> Image:
    """Add an image. Adding the same one again changes nothing. `existing` is the image of that name."""
    if existing is None or replace:
        image = _publish(client, build, {"replace": replace})
        if existing is not None:
            _warn_of_losses(existing, image, build)
            _warn_of_outgrown_plans(client, existing, image)
        return image
    # The name is taken, so the request may only repeat the existing image. Hosts must get it from the same location,
    # and either the file's hash or the stored source must match.
    is_same_location = (
        is_in_backup_storage(existing) if build.copy else existing["url"] == without_query(build.location)
    )
    if is_same_location and build.source is None:  # there is no source to compare, so compare the file's hash
        return _publish(client, build, {}, only_sha256=existing["sha256"])
    # If every field of the source matches, including the published hash, the file need not be downloaded again.
    is_same_source = build.source and build.source.items() <= (existing.get("source") or {}).items()
    if is_same_location and is_same_source:
        known = ImageFile(sha256=existing["sha256"], format=existing["format"], disk_bytes=existing["disk_bytes"])
        url = existing["url"] if build.copy else build.location
        return _register(client, build, known, {"url": url, "firmware": build.firmware or existing["firmware"]})
    raise _name_taken(build.name, can_refresh=is_same_location and bool(existing.get("source")))


def _warn_of_losses(before: Image, image: Image, build: Build) -> None:
    """Warn of each property that the replaced build had and the new build lacks."""
    name = image["name"]
    if before.get("source") and not image.get("source"):
        output.note(f"warning: `images refresh` no longer follows {name}, because this build has no published source")
    if before.get("mdadm") and not image["mdadm"]:
        output.note(f"warning: {name} no longer boots from a mirror: if this build has mdadm, repeat this with --mdadm")
    if before["firmware"] != image["firmware"] and not build.firmware:
        fix = f"to keep that, repeat this with --firmware {before['firmware']}"
        output.note(f"warning: {name} now boots by {image['firmware']}, and did by {before['firmware']}: {fix}")


def _describe_outgrown_plans(client: ApiClient, before: Image, *, disk_bytes: int | None) -> str:
    """Return a sentence naming the plans whose disk fits the old build but not the new one. Empty: there are none."""
    if not (disk_bytes and before["disk_bytes"]) or disk_bytes <= before["disk_bytes"]:
        return ""
    plans = client.pages("/v1/plans")
    names = ", ".join(plan["name"] for plan in plans if before["disk_bytes"] <= plan["disk_bytes"] < disk_bytes)
    if not names:
        return ""
    return f"the new build needs a disk of {format_size(disk_bytes)}, and no longer fits the plans {names}"


def _warn_of_outgrown_plans(client: ApiClient, before: Image, image: Image) -> None:
    if problem := _describe_outgrown_plans(client, before, disk_bytes=image["disk_bytes"]):
        output.note(f"warning: {image['name']}: {problem}: enlarge the disk with `plans set`, or those orders fail")


def refresh(client: ApiClient, image: Image) -> tuple[Literal["refreshed", "current", "skipped"], Image]:
    """Replace an image if its publisher has another build, and return the outcome and the image.

    The outcome is `skipped` if the operator has rolled the published build back before.
    """
    source = image["source"]
    # Prefer the built-in catalog's URLs to those stored in the API. A new release can correct the catalog, and an
    # attacker with a stolen API token cannot change it.
    entry = catalog().get(source["catalog"])
    url, checksums_url = (entry.url, entry.checksums_url) if entry else (source["url"], source["checksums_url"])
    for stored_url in (url, checksums_url):
        check_url(stored_url)  # refuse a path from the API, which would read a local file
    checksum = published_checksum(checksums_url, image=url)
    # `published_hash` is that of the build in use, and `rejected_hash` that of a build that was rolled back.
    if checksum.hex in (source["published_hash"], source["rejected_hash"]):
        checked = client.post(path_of("images", image["name"], "checked"), {"published_hash": checksum.hex})
        if checksum.hex == source["published_hash"]:
            return "current", checked
        return "skipped", checked
    output.note(f"{image['name']}: downloading a new build from {urlsplit(url).netloc}")
    build = Build(
        name=image["name"],
        location=url,
        copy=is_in_backup_storage(image),
        checksums=(checksum,),
        source=source_of(url, checksums_url, checksum, catalog_name=source["catalog"]),
        firmware="uefi" if image["firmware"] == "uefi" else "",
        # A raw disk without a boot sector cannot be detected.
        format="raw" if image["format"] == "raw" else "",
        fields={key: image[key] for key in ("owner", "mdadm", "title", "default_user", "x86_level")},
    )
    replacement = _publish(client, build, {"replace": True, "if_sha256": image["sha256"]}, refreshed=image)
    _warn_of_outgrown_plans(client, image, replacement)
    return "refreshed", replacement


def _publish(
    client: ApiClient,
    build: Build,
    conditions: Mapping[str, Any],
    *,
    only_sha256: str | None = None,
    refreshed: Image | None = None,
) -> Image:
    """Read the file, copy it if wanted, and register it.

    `conditions` are the request's fields `replace` and `if_sha256`, which say which image it may replace.
    `refreshed` is the old image in a refresh. Two checks refuse a file before it is copied to backup storage:

    - Its hash is not `only_sha256`, if that is given.
    - It is too large for a plan that the `refreshed` image fits. A refresh runs unattended, so the old build stays.
      An image without a copy cannot keep its old build, because the publisher has replaced the file at its URL.
    """
    expected = ExpectedProperties(name=build.name, format=build.format, checksums=build.checksums)
    if not build.copy:
        return _register(client, build, _read_for_hosts(build, expected), {"url": build.location, **conditions})
    image_upload.check_storage(client, is_local_file=not is_url(build.location))
    with image_file.fetch_image(build.location, expected) as (found, file):
        if found.format == "ramdisk":
            raise refuse(Reason.BAD_REQUEST, "site agents download the ramdisk themselves: give --url and --no-copy")
        if only_sha256 not in (None, found.sha256):
            raise _name_taken(build.name, can_refresh=False)
        if refreshed and (problem := _describe_outgrown_plans(client, refreshed, disk_bytes=found.disk_bytes)):
            fix = "enlarge the disk with `plans set`, or take the build with `images add --replace`"
            raise refuse(Reason.BAD_REQUEST, problem, fix=fix)
        is_refresh = "if_sha256" in conditions
        # `add --replace` uploads even a file that is already stored, to repair a damaged copy.
        even_if_stored = bool(conditions.get("replace")) and not is_refresh
        url = image_upload.upload(client, file, name=build.name, sha256=found.sha256, again=even_if_stored)
    return _register(client, build, found, {"url": url, **conditions})


def _read_for_hosts(build: Build, expected: ExpectedProperties) -> ImageFile:
    """Return the properties of a file that gets no copy, because hosts will download it from its URL."""
    if (build.format or build.name) != "ramdisk":
        check_file_name(build.location, may_be_iso=build.format in ("", "iso"))
    # If the user has given both the format and the SHA-256, only the header is checked. Even that may fail, because the
    # URL may be reachable only from hosts.
    has_only_sha256 = [checksum.algorithm for checksum in build.checksums] == ["sha256"]
    if build.format and has_only_sha256 and build.source is None:
        sha256 = build.checksums[0].hex
        file_or_error = image_file.check_image_header(build.location, expected, sha256=sha256)
        if isinstance(file_or_error, ImageFile):
            return file_or_error
        output.note(f"warning: the file was not read ({file_or_error}): create a VM from it before a customer does")
        return ImageFile(sha256=sha256, format=build.format)
    try:
        return image_file.inspect_remote_image(build.location, expected)
    except Unavailable as error:
        if build.source is not None:
            raise
        raise Unavailable(f"{error.message}; if only hosts reach it, give both --sha256 and --format") from None


def _register(client: ApiClient, build: Build, file: ImageFile, extra_fields: Mapping[str, Any]) -> Image:
    """Create or replace the image in the API, and warn if it may not boot."""
    request = {
        "name": build.name,
        "sha256": file.sha256,
        "format": file.format,
        "disk_bytes": file.disk_bytes,
        "firmware": build.firmware or file.only_firmware or build.default_firmware,
        "source": build.source,
        **build.fields,
        **extra_fields,
    }
    # An older API refuses the fields that it does not know, so empty ones are left out. The exceptions are those in
    # which an empty value clears the replaced image's value.
    clearable = ("title", "default_user", "os", "licences")
    body = {name: value for name, value in request.items() if value or name in clearable}
    image: Image = client.post("/v1/images", body)
    if image.get("was_rolled_back"):
        undo = f"refresh --back {build.name}" if image["previous_sha256"] else f"remove {build.name}"
        output.note(
            f"warning: this build of {build.name} was rolled back before, and is on sale again: "
            f"`better-compute images {undo}` undoes that"
        )
    _report_firmware(build, file, image)
    return image


def _report_firmware(build: Build, file: ImageFile, image: Image) -> None:
    """Warn if the image's firmware cannot boot the file, or explain why UEFI was chosen for a disk."""
    # `only_firmware` is None if both BIOS and UEFI boot the file, or if that is not known.
    if file.format == "iso":
        if file.only_firmware not in (None, image["firmware"]):
            fix = f"add it again with --firmware {file.only_firmware} --replace"
            output.note(f"warning: {build.name} boots only by {file.only_firmware}: {fix}")
    elif file.only_firmware == "uefi" and not build.firmware:
        output.note(f"{build.name} boots by UEFI, because its disk has an EFI partition and no boot code for a BIOS")
    elif file.only_firmware not in (None, image["firmware"]):
        missing = "boot code for a BIOS" if file.only_firmware == "uefi" else "EFI partition"
        output.note(
            f"warning: the disk of {build.name} has no {missing}, so its VMs may not boot: add it again with "
            f"--firmware {file.only_firmware} --replace"
        )


def _name_taken(name: str, *, can_refresh: bool) -> Refused:
    fix = f"run `better-compute images refresh {name}` for its newest build" if can_refresh else "choose another name"
    return refuse(Reason.BAD_REQUEST, f"a different image is already named {name}: {fix}, or add --replace")
