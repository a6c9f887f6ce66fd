"""The command `label` of instances, backups, private networks and volumes, and the options --title and --label."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Annotated, Any

import typer

from bettercompute.cli import output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.instances.changes import send_each
from bettercompute.cli.instances.options import drop_unset_fields, expand_names
from bettercompute.cli.instances.views import labels_of
from bettercompute.cli.options import Api, Json
from bettercompute.text.quoting import shown

__all__: list[str] = []

Title = Annotated[str | None, typer.Option("--title", help="Its name for people, which may change later.")]
Labels = Annotated[list[str] | None, typer.Option("--label", metavar="KEY=VALUE", help="A label; may be repeated.")]

_Changes = Annotated[list[str] | None, typer.Argument(metavar="KEY=VALUE|KEY-...", help="Set a label, or remove it.")]
_NewTitle = Annotated[str | None, typer.Option("--title", help="Its new title. An empty one removes it.")]
_Replace = Annotated[bool, typer.Option("--replace", help="Remove every label that is not given.")]


def title_and_label_fields(title: str | None, labels: Sequence[str] | None) -> dict[str, Any]:
    """Return the fields of a request for --title and --label."""
    return drop_unset_fields(
        {"title": title, "labels": _pairs(labels, fix="write --label KEY=VALUE") if labels else None}
    )


def label_instances(
    instance: Annotated[str, typer.Argument(help="A name or an id, a,b,c or web-[1-3].")],
    changes: _Changes = None,
    title: _NewTitle = None,
    replace: _Replace = False,
    api: Api = None,
    json: Json = False,
) -> None:
    """Change the title or the labels of instances. Nothing restarts, and their names stay.

    \b
    Examples:
      better-compute instances label web-1 --title "Shop, Berlin"
      better-compute instances label 'web-[1-3]' env=prod canary-
    """
    _change("instances", expand_names([instance]), _request(changes, title, replace=replace), api=api, json=json)


def label_backup(
    name: Annotated[str, typer.Argument(help="A backup, as `images list` shows it.")],
    changes: _Changes = None,
    title: _NewTitle = None,
    replace: _Replace = False,
    api: Api = None,
    json: Json = False,
) -> None:
    """Change the title or the labels of a backup.

    \b
    Example:
      better-compute images label before-upgrade release=4.2 --title "Before the upgrade"
    """
    _change("images", [name], _request(changes, title, replace=replace), api=api, json=json)


def label_network(
    name: Annotated[str, typer.Argument(help="As `networks list --private` shows it.")],
    changes: _Changes = None,
    title: _NewTitle = None,
    replace: _Replace = False,
    owner: Annotated[str | None, typer.Option(help="The customer who owns the private network.")] = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Change the title or the labels of a private network.

    \b
    Example:
      better-compute networks label backend env=prod --title "Databases" --owner acme
    """
    request = _request(changes, title, replace=replace)
    _change("private-networks", [name], request, api=api, json=json, **drop_unset_fields({"owner": owner}))


def label_volume(
    name: Annotated[str, typer.Argument(help="Its name as `volumes list` shows it, or its id.")],
    changes: _Changes = None,
    title: _NewTitle = None,
    replace: _Replace = False,
    owner: Annotated[str | None, typer.Option(help="The customer who owns the volume.")] = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Change the title or the labels of a volume.

    \b
    Example:
      better-compute volumes label data env=prod --title "Shop's database"
    """
    request = _request(changes, title, replace=replace)
    _change("volumes", [name], request, api=api, json=json, **drop_unset_fields({"owner": owner}))


def _request(changes: Sequence[str] | None, title: str | None, *, replace: bool) -> dict[str, Any]:
    if not (changes or replace) and title is None:
        raise typer.BadParameter("nothing to change: give KEY=VALUE to set a label, KEY- to remove it, or --title")
    removals = [text for text in changes or () if "=" not in text and text.endswith("-")]
    assignments = [text for text in changes or () if text not in removals]
    pairs = _pairs(assignments, fix="write KEY=VALUE to set one, or KEY- to remove it")
    removed_keys = [text.removesuffix("-") for text in removals]
    return drop_unset_fields({"title": title, "set": pairs, "remove": removed_keys, "replace": replace})


def _pairs(texts: Sequence[str], *, fix: str) -> dict[str, str]:
    if malformed := [text for text in texts if "=" not in text]:
        raise typer.BadParameter(f"{shown(malformed[0])} is no label: {fix}")
    return {key: value for key, _, value in (text.partition("=") for text in texts)}


def _change(
    noun: str, names: Sequence[str], request: Mapping[str, Any], *, api: str | None, json: bool, **query: str
) -> None:
    client = ApiClient.from_environment(api)
    changed, exit_code = send_each(names, lambda name: client.patch(path_of(noun, name, "labels"), request, **query))
    for resource in changed:
        if json:
            output.print_json(resource)
        else:
            title = f" ({resource['title']})" if resource["title"] else ""
            output.console.print(f"{resource['name']}{title}: {', '.join(labels_of(resource)) or 'no labels'}")
    if exit_code:
        raise typer.Exit(exit_code)
