"""`better-compute images`: manage the disk images that instances are made from.

The API lists ISO files, backups and templates as images too. A template is a backup that was published for customers to
order. A build is one version of an image's file, and an image's source is the URL at which `images refresh` looks for a
newer build. An image's copy is its file in backup storage, from which hosts then download it.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Final
from urllib.parse import urlsplit

import typer

from bettercompute.cli import output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.confirmation import Yes, confirm, should_prompt
from bettercompute.cli.instances import image_builds, labels, views
from bettercompute.cli.instances.changes import remove_each, send_each
from bettercompute.cli.instances.image_builds import Build, Image, every_image, is_in_backup_storage
from bettercompute.cli.instances.image_download import is_url
from bettercompute.cli.instances.image_options import AddOptions
from bettercompute.cli.instances.options import NoWait, Wait, drop_unset_fields
from bettercompute.cli.options import Api, Json, Wide
from bettercompute.cli.tables import Column
from bettercompute.cli.times import dated, relative
from bettercompute.cli.waiting import deadline, poll_until, sleep_until_operation_ends
from bettercompute.errors import Refused, Unavailable
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.text.quantities import format_size
from bettercompute.vms.images.image_catalog import catalog

__all__ = ["app"]

app = typer.Typer(no_args_is_help=True, help="Disk images, ISO files and templates for instances, and backups.")

_Columns = dict[str, str | Column]

_BACKUP_COLUMNS: Final[_Columns] = {
    "backup_of_name": "backup of",
    "size_bytes": Column(name="stored", show=lambda size: format_size(size) if size else ""),
    "volumes": "volumes",
    "kind": "kind",
    "state": Column(name="state", state=True),
}
_CLOUD_INIT_LABELS: Final = {True: "with cloud-init", False: "without cloud-init"}
_OUTCOMES: Final = {
    "refreshed": "new build",
    "current": "up to date",
    "skipped": "kept, because the published build was rolled back",
    "rolled-back": "back at the previous build",
}

_Licence = Annotated[
    list[str] | None,
    typer.Option(
        metavar="NAME", help="Its instances pay for this licence of `prices set`, or `none`; may be repeated."
    ),
]


@app.command("catalog")
def list_catalog(json: Json = False, wide: Wide = False) -> None:
    """List the operating systems that `images add` knows by name."""
    entries = catalog().values()
    if json:
        output.print_json_lines(asdict(entry) | {"checksums_url": entry.checksums_url} for entry in entries)
        return
    output.print_table(
        ["name", "title", "user", "cpu", Column(name="url", text=True)],
        (
            [entry.name, entry.title, entry.default_user, _describe_cpu_level(entry.x86_level), entry.url]
            for entry in entries
        ),
        wide=wide,
        empty="",
    )


@app.command()
def add(
    name: Annotated[
        list[str], typer.Argument(help="Names from `images catalog`, or one name of your own for --url or --file.")
    ],
    url: Annotated[
        str | None, typer.Option("--url", metavar="URL", help="Where the qcow2, raw or ISO file is.")
    ] = None,
    sha256: Annotated[
        str | None,
        typer.Option(metavar="HEX|URL", help="Refuse a file with another SHA-256 than this, or than listed."),
    ] = None,
    sha512: Annotated[str | None, typer.Option(metavar="HEX|URL", help="The same for a SHA-512.")] = None,
    image_format: Annotated[
        str | None,
        typer.Option("--format", metavar="qcow2|raw|iso|ramdisk", help="The file's format. Default: detected."),
    ] = None,
    firmware: Annotated[
        str | None, typer.Option(metavar="bios|uefi", help="How the image boots. Default: bios, unless it needs uefi.")
    ] = None,
    owner: Annotated[str | None, typer.Option(help="Only this customer may use it. Default: all.")] = None,
    replace: Annotated[
        bool, typer.Option("--replace", help="Replace the image of this name. Existing instances keep theirs.")
    ] = False,
    _wait: NoWait = None,
    api: Api = None,
    json: Json = False,
    mdadm: Annotated[
        bool, typer.Option("--mdadm", help="Its initramfs has mdadm, so a machine can boot it from a mirror.")
    ] = False,
    file: Annotated[Path | None, typer.Option(metavar="PATH", help="A file on this computer.")] = None,
    checksums: Annotated[
        str | None,
        typer.Option(metavar="URL|PATH", help="A checksum file such as SHA256SUMS. `images refresh` follows its URL."),
    ] = None,
    copy: Annotated[
        bool | None,
        typer.Option(
            "--copy/--no-copy",
            help="Unpack the file and keep a copy in backup storage. Default: yes, except for --url alone.",
        ),
    ] = None,
    mirror: Annotated[
        str | None, typer.Option(metavar="URL", help="Get the catalog's files from URL/PUBLISHERS-HOST/PATH.")
    ] = None,
    title: Annotated[str | None, typer.Option(help="The name that customers see, such as 'Debian 13'.")] = None,
    default_user: Annotated[
        str | None, typer.Option(metavar="USER", help="The account that gets the SSH keys.")
    ] = None,
    x86_level: Annotated[
        int | None, typer.Option(metavar="1-4", min=1, max=4, help="The CPU that it needs: 3 is x86-64-v3.")
    ] = None,
    os: Annotated[
        str | None, typer.Option("--os", metavar="windows|other", help="Give its instances the profile for Windows.")
    ] = None,
    licence: _Licence = None,
) -> None:
    """Add cloud images from the catalog, or one image or ISO file from a URL or a file.

    This command downloads each file, checks its hash, unpacks .xz, .gz and .zst, and uploads a copy to backup storage,
    from which hosts get it. With --url alone or --no-copy, hosts download the URL themselves. The archive from
    build-ramdisk is added under the name ramdisk.

    \b
    Examples:
      better-compute images add debian-13 ubuntu-24.04
      better-compute images add own --url https://example.com/own.raw.xz --checksums https://example.com/SHA256SUMS
      better-compute images add own --file own.qcow2
      better-compute images add win-2025 --file win.iso --os windows --licence windows
    """
    names = list(dict.fromkeys(name))
    os_field = os and ("" if os.lower() == "other" else os.lower())  # the API's value for `other` is empty
    options = AddOptions(
        url=url and url.strip(),
        file=file,
        checksums=checksums and checksums.strip(),
        hashes={bits: text.strip() for bits, text in ((256, sha256), (512, sha512)) if text is not None},
        copy=copy,
        mirror=mirror and mirror.strip(),
        format=(image_format or "").lower(),
        firmware=(firmware or "").lower(),
        fields=drop_unset_fields(
            {"owner": owner, "mdadm": mdadm, "title": title, "default_user": default_user, "x86_level": x86_level}
            | {"os": os_field, "licences": _parse_licences(licence)}
        ),
    )
    options.check(names)
    client = ApiClient.from_environment(api)
    # List the images first, so that a wrong token or a name in use is reported before a long download.
    existing = {image["name"]: image for image in every_image(client, backups=False)}
    added, exit_code = [], 0
    for image_name in names:
        try:
            build = options.build(image_name, existing=existing.get(image_name))
            image = image_builds.add(client, build, existing=existing.get(image_name), replace=replace)
        except (Refused, Unavailable) as error:
            exit_code = output.report(error, about=output.one_line(image_name) if len(names) > 1 else "")
            continue
        _warn_about(build, has_checksum_file=bool(options.checksums))
        _print_build(image, "", json=json)
        added.append(image)
    if added:
        _print_prices_and_next_step(client, added[0], json=json)
    if exit_code:
        raise typer.Exit(exit_code)


def _parse_licences(values: list[str] | None) -> list[str] | None:
    """Return the request's `licences`: an empty list for `--licence none`, and None if the option is not given."""
    return [] if values == ["none"] else values or None


def _print_prices_and_next_step(client: ApiClient, image: Image, *, json: bool) -> None:
    prices = client.get("/v1/prices") if image.get("licences") else {}
    for name in image.get("licences", ()):
        if price := prices["licences"].get(name):
            output.note(f"instances of {image['name']} pay {price} {prices['currency']} a month for the licence {name}")
        else:
            fix = f"run `better-compute prices set --licence {name}=PRICE`"
            output.note(f"warning: the licence {name} has no price, so it is free: {fix}")
    if not json:
        output.note(f"next: better-compute {_next_command(image)}")


def _next_command(image: Image) -> str:
    if image["format"] == "ramdisk":
        return "machines inspect NAME"
    option = "--iso" if image["format"] == "iso" else "--image"
    owner = f" --owner {image['owner']}" if image.get("owner") else ""
    return f"instances create NAME {option} {image['name']}{owner}"


def _warn_about(build: Build, *, has_checksum_file: bool) -> None:
    """Warn if a refresh will not follow the image, or if hosts may fail to download it."""
    if has_checksum_file and build.source is None and is_url(build.location):
        output.note("warning: `images refresh` will skip it, because it follows only URLs without a query, and no path")
    if build.copy:
        return
    parts = urlsplit(build.location)
    if build.source is not None:
        output.note(
            f"warning: {build.name} has no copy. When its publisher replaces the file, new VMs fail until you run "
            "`better-compute images refresh`"
        )
    elif alias := re.search(r"(?<![a-z])(latest|current)(?![a-z])", parts.path.lower()):
        output.note(
            f"warning: the URL has `{alias[0]}` in it. When the file there changes, new VMs fail with image-hash: "
            "add it again with --copy --replace"
        )
    if parts.scheme == "http":
        output.note("warning: a host downloads by http only with `allow_http = true` under [logs] of its configuration")


def _print_build(image: Image, outcome: str, *, json: bool) -> None:
    """Print an image. `outcome` is a key of `_OUTCOMES`, or empty after `images add`."""
    if json:
        output.print_json(image | ({"outcome": outcome} if outcome else {}))
        return
    disk = f"disk {format_size(image['disk_bytes'])}" if image["disk_bytes"] else ""
    copied = "copy in backup storage" if is_in_backup_storage(image) else ""
    facts = (_OUTCOMES.get(outcome), image["format"], disk, copied, f"SHA-256 {image['sha256']}")
    output.console.print(f"{image['name']}: {', '.join(filter(None, facts))}", markup=False)


def _describe_cpu_level(x86_level: int) -> str:
    return f"x86-64-v{x86_level}" if x86_level > 1 else "x86-64"


@app.command()
def publish(
    backup: Annotated[str, typer.Argument(help="A full backup, as `images list` shows it.")],
    name: Annotated[str, typer.Option(help="The template's name, which customers see.")],
    owner: Annotated[str | None, typer.Option(help="Only this customer may use it. Default: all.")] = None,
    title: Annotated[str | None, typer.Option(help="The name for people, such as 'Windows Server 2025'.")] = None,
    default_user: Annotated[
        str | None, typer.Option(metavar="USER", help="The account that gets the SSH keys.")
    ] = None,
    cloud_init: Annotated[
        bool | None,
        typer.Option(
            "--cloud-init/--no-cloud-init",
            help="Its system has cloud-init or cloudbase-init. Default: if its instance had a cloud-init drive.",
        ),
    ] = None,
    licence: _Licence = None,
    from_customer: Annotated[
        str | None, typer.Option(metavar="CUSTOMER", help="Confirm that others get the disk of this customer.")
    ] = None,
    replace: Annotated[
        bool, typer.Option("--replace", help="Replace the template of this name, and delete its files.")
    ] = False,
    _wait: NoWait = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Turn a backup into a template that customers can order. It is no backup of its instance after that.

    \b
    Example:
      better-compute images publish golden-1 --name pfsense --title 'pfSense 2.8'
    """
    client = ApiClient.from_environment(api)
    details = {"name": name, "owner": owner, "title": title, "default_user": default_user, "cloud_init": cloud_init}
    settings = {"licences": _parse_licences(licence), "from_customer": from_customer, "replace": replace}
    image = client.post(path_of("images", backup, "publish"), drop_unset_fields(details | settings))
    if json:
        output.print_json(image)
    else:
        facts = f"template for {image['owner'] or 'all customers'}, {_CLOUD_INIT_LABELS[image['cloud_init']]}"
        output.console.print(f"{image['name']}: {facts}, disk {format_size(image['disk_bytes'])}", markup=False)
    _print_prices_and_next_step(client, image, json=json)


@app.command()
def refresh(
    name: Annotated[
        list[str] | None, typer.Argument(help="Default: all from the catalog, and all that have --checksums.")
    ] = None,
    back: Annotated[
        bool, typer.Option("--back", help="Return to the previous build. Later refreshes skip the current one.")
    ] = False,
    _wait: NoWait = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Replace images whose publisher has a new build. Existing instances keep theirs.

    If one fails, its old build stays on sale, the others are refreshed, and the exit code is 1.

    \b
    Examples:
      better-compute images refresh
      better-compute images refresh --back debian-13
    """
    if back and not name:
        raise typer.BadParameter("--back needs the name of an image: `better-compute images list` shows them")
    client = ApiClient.from_environment(api)
    if back:
        images, exit_code = send_each(
            list(dict.fromkeys(name or ())),
            lambda image_name: client.post(path_of("images", image_name, "rollback"), {}),
        )
        for image in images:
            _print_build(image, "rolled-back", json=json)
    else:
        exit_code = _refresh_each(client, name or (), json=json)
    if exit_code:
        raise typer.Exit(exit_code)


def _refresh_each(client: ApiClient, names: Sequence[str], *, json: bool) -> int:
    refreshable = {image["name"]: image for image in every_image(client, backups=False) if image.get("source")}
    if not (names or refreshable):
        output.note("there is nothing to refresh: no image was added from the catalog or with --checksums URL")
    exit_code = 0
    for name in dict.fromkeys(names or refreshable):
        try:
            if name not in refreshable:
                raise refuse(
                    Reason.NOT_FOUND,
                    "no image of this name was added from the catalog or with --checksums URL: give it a new build "
                    "with `better-compute images add --replace`",
                )
            outcome, image = image_builds.refresh(client, refreshable[name])
        except (Refused, Unavailable) as error:
            output.report(error, about=f"{output.one_line(name)} was not refreshed")
            exit_code = output.EXIT_FAILED
        else:
            _print_build(image, outcome, json=json)
    return exit_code


@app.command("list")
def list_images(
    api: Api = None,
    json: Json = False,
    wide: Wide = False,
    backup_of: Annotated[
        str | None, typer.Option(metavar="INSTANCE", help="Only this instance's backups. A deleted one needs its id.")
    ] = None,
    backups: Annotated[
        bool | None, typer.Option("--backups/--no-backups", help="Only backups, or everything else.")
    ] = None,
) -> None:
    """List images, ISO files, templates and backups.

    \b
    Example:
      better-compute images list --backup-of web-1
    """
    client = ApiClient.from_environment(api)
    if backup_of is None:
        found = every_image(client, backups=backups)
    elif backups is False:
        raise typer.BadParameter("--backup-of lists only backups: leave out --no-backups")
    else:
        found = list(client.pages("/v1/images", backup_of=backup_of))
    if json:
        output.print_json_lines(found)
        return
    columns: _Columns = {
        "name": "name",
        "owner": "owner",
        "format": "format",
        "firmware": "firmware",
        "disk_bytes": Column(name="disk", show=lambda size: format_size(size) if size else ""),
        "created_at": Column(name="added", show=relative),
        "url": Column(name="url", text=True),
        "sha256": "sha256",
    }
    empty = "no images: `better-compute images catalog` lists those that `images add` knows by name"
    if backups:
        empty = "no backups: `better-compute instances backup NAME` makes one"
    if backup_of is not None:
        found.sort(key=lambda image: image["created_at"])
        empty = f"no backups: `better-compute instances backup {backup_of}` makes one"
        del columns["url"], columns["format"], columns["firmware"], columns["sha256"]
    columns, found = _with_backup_columns(columns, found)
    # The remaining columns are appended, so that a script's column numbers stay valid in piped output. A terminal
    # shows `first_columns` before all others.
    first_columns: list[str] = []
    if backup_of is None and any(image.get("title") or is_in_backup_storage(image) for image in found):
        columns |= {"title": "title", "copy": "copy"}
        found = [image | {"title": image.get("title") or None, "copy": _has_copy_cell(image)} for image in found]
        first_columns = ["name", "title", "copy"]
    elif any(image.get("title") for image in found):
        columns |= {"title": Column(name="title", text=True)}
        first_columns = ["name", "title"]
    columns, found = _with_licence_columns(columns, found)
    if any(image["format"] == "iso" for image in found):
        first_columns = [*(first_columns or ["name"]), "format"]
    rows = ([image[name] for name in columns] for image in found)
    output.print_table(list(columns.values()), rows, wide=wide, empty=empty, order=first_columns)


def _with_backup_columns(columns: _Columns, images: list[Image]) -> tuple[_Columns, list[Image]]:
    """Add the columns of backups after the name and the owner, if the list has a backup or a template."""
    if not any(image.get("backup_of") or image.get("template") for image in images):
        return columns, images
    pairs = list(columns.items())
    name_and_owner, other_columns = dict(pairs[:2]), dict(pairs[2:])
    rows = [image | {"volumes": len(image["volumes"] or ()) or None} | _kind_and_state(image) for image in images]
    return name_and_owner | _BACKUP_COLUMNS | other_columns, rows


def _with_licence_columns(columns: _Columns, images: list[Image]) -> tuple[_Columns, list[Image]]:
    """Add the operating system and the licences, if any image has either."""
    if not any(image.get("os") or image.get("licences") for image in images):
        return columns, images
    rows = [image | {"os": image["os"] or None, "licences": ",".join(image["licences"]) or None} for image in images]
    return columns | {"os": "os", "licences": "licences"}, rows


@app.command()
def show(
    name: Annotated[str, typer.Argument(help="As `images list` shows it.")], api: Api = None, json: Json = False
) -> None:
    """Show an image or a backup."""
    image = ApiClient.from_environment(api).get(path_of("images", name))
    if json:
        output.print_json(image)
        return
    sizes = {"disk": image["disk_bytes"], "stored": image.get("size_bytes")}
    output.print_facts(
        {
            **{key: image.get(key) for key in ("name", "title", "owner", "format", "firmware", "url", "sha256")},
            "labels": "\n".join(views.labels_of(image)),
            "os": image.get("os"),
            "licences": ", ".join(image.get("licences", ())),
            "template": _CLOUD_INIT_LABELS[image["cloud_init"]] if image.get("template") else None,
            "user": image.get("default_user"),
            "cpu": _describe_cpu_level(level) if (level := image.get("x86_level", 1)) > 1 else None,
            "copy": _has_copy_cell(image),
            "backup of": image.get("backup_of_name"),
            **{title: format_size(size) for title, size in sizes.items() if size},
            "added": dated(image["created_at"]),
            **_source_facts(image.get("source")),
            "previous build": image.get("previous_sha256"),
            **_backup_facts(image.get("backup")),
        }
    )


def _has_copy_cell(image: Image) -> str | None:
    """Return whether an image has a copy in backup storage, as `yes` or `no`. None: that does not apply to it."""
    if image.get("backup_of") or image.get("template") or image["url"] is None:
        return None
    return "yes" if is_in_backup_storage(image) else "no"


def _source_facts(source: dict[str, Any] | None) -> dict[str, Any]:
    if source is None:
        return {}
    return {
        "source": source["url"],
        "checksums": source["checksums_url"],
        "checked": dated(source["checked_at"]),
        "rejected build": source["rejected_hash"],
    }


def _kind_and_state(image: dict[str, Any]) -> dict[str, str]:
    kind = "template" if image.get("template") else ""
    if backup := image.get("backup"):
        # A backup is `restorable` once its storage has confirmed all its files. An older API omits the field.
        is_unconfirmed = backup["state"] == "stored" and backup.get("restorable") is False
        state = "unconfirmed" if is_unconfirmed else backup["state"]
        return {"kind": kind or ("increment" if backup["incremental"] else "whole"), "state": state}
    # A `plain` backup is a simple copy of the disk, made by an older `bcd`. It has no `backup` details.
    return {"kind": "plain" if image.get("backup_of") else kind, "state": ""}


def _backup_facts(backup: dict[str, Any] | None) -> dict[str, Any]:
    if backup is None:
        return {}
    kind = "increment" if backup["incremental"] else ", because ".join(filter(None, ("whole", backup["why_whole"])))
    return {
        "kind": kind,
        "consistency": backup["consistency"],
        "encrypted": "yes" if backup["encrypted"] else "no",
        "store": backup["store"],
        "plan": backup["plan"],
        "state": ": ".join(filter(None, (backup["state"], backup["message"]))),
        "verified": dated(backup["verified_at"]),
    }


@app.command()
def verify(
    name: Annotated[list[str], typer.Argument(help="Backups, as `images list` shows them; one or several.")],
    node: Annotated[str | None, typer.Option(help="The host that verifies. Default: the instance's.")] = None,
    wait: Wait = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Verify backups: a host restores them into scratch space and checks them. No VM is affected.

    \b
    Example:
      better-compute images verify before-upgrade --wait 1h
    """
    client, request = ApiClient.from_environment(api), drop_unset_fields({"node_id": node})
    started, exit_code = send_each(
        name, lambda image_name: client.post(path_of("images", image_name, "verify"), request)
    )
    until_s = deadline(wait)
    for at_start in started:
        image = at_start
        if wait is not None:
            read = partial(client.get, path_of("images", at_start["name"]))
            sleep = sleep_until_operation_ends(client, at_start.get("operation_id"))
            image = poll_until(
                read, lambda latest: latest["backup"]["state"] != "verifying", until_s=until_s, sleep=sleep
            )
        backup = image["backup"]
        if json:
            output.print_json(image)
        # Only a successful verification updates `verified_at`.
        if wait is not None and backup["verified_at"] == at_start["backup"]["verified_at"]:
            _print_not_verified(image)
            exit_code = exit_code or output.EXIT_FAILED
        elif not json:
            output.console.print(
                ": ".join(filter(None, (image["name"], backup["state"], backup["message"]))), markup=False
            )
    if exit_code:
        raise typer.Exit(exit_code)


def _print_not_verified(image: Image) -> None:
    name, backup = image["name"], image["backup"]
    verdict = "damaged" if backup["state"] == "damaged" else "not verified"
    why = backup["message"] or f"the work goes on, and `better-compute images show {name}` tells its end"
    output.print_error(f"backup {name} is {verdict}: {why}")


app.command("label")(labels.label_backup)


@app.command()
def remove(
    name: Annotated[list[str], typer.Argument(help="As `images list` shows it; one or several.")],
    _wait: NoWait = None,
    api: Api = None,
    json: Json = False,
    yes: Yes = False,
) -> None:
    """Remove images, and delete backups and templates from their storage. Their instances are not affected."""
    client = ApiClient.from_environment(api)
    if should_prompt(yes=yes):
        backups = [image_name for image_name in sorted(set(name)) if _is_backup_or_template(client, image_name)]
        if backups:
            count = output.pluralize(len(backups), "backup")
            confirm(f"This deletes {count} from the backup storage: {', '.join(backups)}")
    remove_each(client, "images", name, json=json)


def _is_backup_or_template(client: ApiClient, name: str) -> bool:
    try:
        image = client.get(path_of("images", name))
    except Refused:  # an older API cannot return a single image, so search its list
        image = next((candidate for candidate in client.pages("/v1/images") if candidate["name"] == name), {})
    return bool(image.get("backup_of") or image.get("template"))
