"""`better-compute stores`: the buckets and web servers that hold backups.

A chain is a full backup with its incremental backups, and has its own encryption key. The storage holds a sealed copy
of that key: one that is encrypted to the operator's recovery key. After a database restore, `scan` decrypts the sealed
keys locally, so that the control plane can adopt (import) the backups that the database lacks.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from bettercompute.cli import output, recovery_keys
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.instances.changes import remove_each
from bettercompute.cli.instances.options import NoWait, drop_unset_fields
from bettercompute.cli.options import Api, Json, Wide
from bettercompute.text.quantities import format_size

__all__ = ["app"]

app = typer.Typer(no_args_is_help=True, help="Backup storage: S3 buckets and web servers.")

_KINDS: Final = {"s3": "S3", "signed-http": "HTTP with signed addresses", "http": "HTTP with a shared password"}

_Name = Annotated[str, typer.Argument(help="As `stores list` shows it.")]
_Region = Annotated[str | None, typer.Option(help="The bucket's region, such as eu-central-1.")]
_Default = Annotated[bool, typer.Option("--default", help="The default for cold migrations and backups.")]
_OVERWRITES_HELP: Final = "Accept backup storage that ignores conditional writes."
_RECOVERY_KEY_HELP: Final = "An age public key, age1..., from `age-keygen`. Keep its secret half offline."


@app.command()
def add(
    name: Annotated[str, typer.Argument(help="The name for --store, such as offsite.")],
    recovery_key: Annotated[str, typer.Option(metavar="KEY", help=_RECOVERY_KEY_HELP)],
    s3: Annotated[str | None, typer.Option("--s3", metavar="URL", help="A bucket: https://SERVER/BUCKET.")] = None,
    http: Annotated[str | None, typer.Option(metavar="URL", help="A folder that accepts PUT, GET and DELETE.")] = None,
    region: _Region = None,
    login: Annotated[
        str | None, typer.Option(metavar="SECRET", help="secret://NAME, with ACCESS_KEY:SECRET_KEY or USER:PASSWORD.")
    ] = None,
    link_key: Annotated[
        str | None,
        typer.Option(metavar="SECRET", help="With --http: secret://NAME, with the key of nginx's secure_link."),
    ] = None,
    allow_overwrites: Annotated[bool, typer.Option("--allow-overwrites", help=_OVERWRITES_HELP)] = False,
    default: _Default = False,
    _wait: NoWait = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Add backup storage, after testing it with a small file.

    \b
    Examples:
      better-compute stores add offsite --s3 https://s3.example.com/backups --login secret://s3 --recovery-key age1...
      better-compute stores add nas --http https://nas.example.com/b --link-key secret://nas --recovery-key age1...
    """
    if (s3 is None) == (http is None):
        raise typer.BadParameter("give either --s3 URL for a bucket, or --http URL for a web server")
    if link_key is not None and (s3 is not None or login is not None):
        raise typer.BadParameter("--link-key goes with --http, in place of --login")
    if region is not None and s3 is None:
        raise typer.BadParameter("only a bucket has a region: leave --region out")
    http_kind = "http" if link_key is None else "signed-http"
    request = {
        "name": name,
        "kind": http_kind if s3 is None else "s3",
        "url": http if s3 is None else s3,
        "region": region,
        "login": _secret_reference(login or link_key),
        "recovery_key": recovery_keys.parse_public_key(recovery_key),
        "allow_overwrites": allow_overwrites,
        "default": default,
    }
    store = ApiClient.from_environment(api).post("/v1/stores", drop_unset_fields(request))
    _show(store, json=json)
    if store["url"].startswith("http:"):
        output.note("warning: a host uses http only with `allow_http = true` under [logs] of its configuration")
    if not json:
        output.note(f"next: better-compute backup-plans add nightly --store {name}")


@app.command("set")
def set_store(
    name: _Name,
    url: Annotated[
        str | None, typer.Option("--url", metavar="URL", help="The new URL, after you have copied its files there.")
    ] = None,
    region: _Region = None,
    login: Annotated[
        str | None, typer.Option(metavar="SECRET", help="Another secret for its login or its links.")
    ] = None,
    recovery_key: Annotated[str | None, typer.Option(metavar="KEY", help="A new age public key, age1....")] = None,
    allow_overwrites: Annotated[bool | None, typer.Option(help=_OVERWRITES_HELP)] = None,
    default: _Default = False,
    _wait: NoWait = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Change backup storage after testing it again, or make it the default.

    \b
    Example:
      better-compute stores set offsite --default
    """
    fields = {"url": url, "region": region, "login": _secret_reference(login), "allow_overwrites": allow_overwrites}
    public_key = recovery_keys.parse_public_key(recovery_key) if recovery_key else recovery_key
    request = drop_unset_fields(fields | {"recovery_key": public_key, "default": default or None})
    if not request:
        raise typer.BadParameter("nothing to change: give an option, such as --default; --help lists them")
    _show(ApiClient.from_environment(api).patch(path_of("stores", name), request), json=json)


@app.command("list")
def list_stores(api: Api = None, json: Json = False, wide: Wide = False) -> None:
    """List backup storage and its usage."""
    found = ApiClient.from_environment(api).pages("/v1/stores")
    if json:
        output.print_json_lines(found)
        return
    columns = ["name", "default", "backups", "stored", "kind", "url"]
    rows = ([_facts(store)[column] for column in columns] for store in found)
    output.print_table(columns, rows, wide=wide, empty="no backup storage: `better-compute stores add` adds it")


@app.command()
def show(name: _Name, api: Api = None, json: Json = False) -> None:
    """Show one backup storage."""
    _show(ApiClient.from_environment(api).get(path_of("stores", name)), json=json)


@app.command()
def scan(
    name: _Name,
    recovery_key: Annotated[
        list[Path] | None,
        typer.Option(metavar="FILE", help="The file of `age-keygen`; may be repeated. It does not leave this machine."),
    ] = None,
    _wait: NoWait = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Scan backup storage: import the backups that a restored database lacks, and mark those that are missing.

    Exits with 1 if a backup cannot be imported.

    \b
    Example:
      better-compute stores scan offsite --recovery-key recovery.key
    """
    identities = [identity for path in recovery_key or () for identity in recovery_keys.read_secret_keys(path)]
    client, path = ApiClient.from_environment(api), path_of("stores", name, "scan")
    # "locked" lists the chains whose keys neither the database has nor the given recovery keys can decrypt.
    found: dict[str, Any] = {"adopted": [], "damaged": [], "skipped": {}, "locked": [], "image_copies": []}
    request: dict[str, Any] = {"after": "", "keys": {}}
    while request["after"] is not None:  # `after` is the cursor, and the last page's `next` is null
        page = client.post(path, request)
        found["adopted"] += page["adopted"]
        found["damaged"] += page["damaged"]
        found["image_copies"] += page.get("image_copies", ())
        found["skipped"] |= page["skipped"]
        if keys := _decrypt_chain_keys(page["sealed_keys"], identities):
            # Scan the same page again. With these keys the control plane can adopt the backups of their chains.
            request["keys"] = keys
        else:
            found["locked"] = sorted({*found["locked"], *page["sealed_keys"]})
            request = {"after": page["next"], "keys": {}}
    _report(found, name=name, has_key=bool(identities), json=json)


@app.command()
def remove(
    name: Annotated[list[str], typer.Argument(help="As `stores list` shows it; one or several.")],
    _wait: NoWait = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Remove backup storage that holds no backup or image, and that no plan uses."""
    remove_each(ApiClient.from_environment(api), "stores", name, json=json)


def _secret_reference(text: str | None) -> str | None:
    if text is not None and "://" not in text:  # it may be the password itself: neither send nor show it
        raise typer.BadParameter("give the login as secret://NAME: `better-compute secrets set NAME` stores it")
    return text


def _decrypt_chain_keys(sealed_keys: Mapping[str, str], identities: Sequence[Any]) -> dict[str, str]:
    """Return the keys of backup chains that these recovery keys can decrypt, by chain id."""
    import pyrage

    if not identities:
        return {}
    keys = {}
    for chain_id, sealed in sealed_keys.items():
        with contextlib.suppress(pyrage.DecryptError, UnicodeDecodeError):
            key = pyrage.decrypt(sealed.encode(), identities).decode()
            # Accept only an age key. The result is sent to the API, and the storage could have supplied any other
            # file encrypted to the recovery key, whose plaintext must not leave this machine.
            if re.fullmatch(r"AGE-SECRET-KEY-1[A-Z0-9]{58}", key):
                keys[chain_id] = key
    return keys


def _report(found: Mapping[str, Any], *, name: str, has_key: bool, json: bool) -> None:
    if json:
        output.print_json(found)
    else:
        for outcome in ("adopted", "damaged"):
            for backup in found[outcome]:
                output.console.print(f"{backup}: {outcome}", markup=False)
        adopted = output.pluralize(len(found["adopted"]), "backup")
        output.console.print(f"{name}: {adopted} adopted, {len(found['damaged'])} found damaged", markup=False)
        if found["image_copies"]:
            copied = output.pluralize(len(found["image_copies"]), "image")
            output.console.print(f"{name}: the copies of {copied} were found again", markup=False)
    for backup_id, why in found["skipped"].items():
        output.print_error(f"backup {backup_id} was not adopted: {why}")
    if found["locked"]:
        fix = "give the recovery key that the backup storage had then" if has_key else "give --recovery-key FILE"
        output.print_error(f"the database lacks the keys of {output.pluralize(len(found['locked']), 'chain')}: {fix}")
    if found["skipped"] or found["locked"]:
        raise typer.Exit(output.EXIT_FAILED)


def _show(store: Mapping[str, Any], *, json: bool) -> None:
    if json:
        output.print_json(store)
    else:
        output.print_facts(_facts(store))
    output.print_warnings(store)


def _facts(store: Mapping[str, Any]) -> dict[str, Any]:
    return {
        "name": store["name"],
        "kind": _KINDS.get(store["kind"], store["kind"]),
        "url": store["url"],
        "region": store["region"],
        "login": store["login"],
        "recovery key": store["recovery_key"] or "none, so its backups are not encrypted",
        "overwrites": "allowed" if store["allow_overwrites"] else "refused",
        "default": "yes" if store["default"] else "",
        "backups": store["backups"],
        "stored": format_size(store["size_bytes"]),
        "images": f"{count}, {format_size(store['image_bytes'])}" if (count := store.get("image_copies")) else "",
    }
