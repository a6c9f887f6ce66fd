"""`better-compute cp`: copy files to nodes, or from one."""

from __future__ import annotations

import argparse
import sys
from collections import Counter
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from bettercompute.cli import copy_download, copy_upload
from bettercompute.cli.client import ApiClient
from bettercompute.cli.copy_exchange import CopyFailed, copied_name
from bettercompute.cli.exit_codes import EXIT_FAILED
from bettercompute.cli.light_command import Argument, LightCommand, say, say_error
from bettercompute.cli.node_names import unfold
from bettercompute.cli.user_option import USER_HELP, choose_user
from bettercompute.protocol.copy_scripts import describe_copy as describe_copy  # noqa: PLC0414 - a released name
from bettercompute.protocol.statuses import Reason, refuse

# Each node takes a few threads and file descriptors, and macOS allows 256 of the latter.
_NODES_AT_ONCE_MAX: Final = 50


class Place(NamedTuple):
    """A local path, or a path on a node."""

    node: str
    """Empty for a local path."""
    path: str


class _Selection(NamedTuple):
    """The nodes of an upload. With neither names nor a selector it means all."""

    names: Sequence[str]
    selector: str | None


def parse_place(text: str) -> Place:
    """Parse `NODE:PATH` or a local path. As with scp, `./a:b` is local."""
    node, colon, path = text.partition(":")
    if not colon or not node or "/" in node:
        return Place("", text)
    # The remote script starts in the user's home, so `~` is `.`.
    return Place(node, f".{path[1:]}" if path.partition("/")[0] == "~" else path)


def add_options(parser: argparse.ArgumentParser) -> None:
    """Add the options of `cp`."""
    parser.add_argument("--recursive", "-r", action="store_true", help="Copy directories recursively.")
    parser.add_argument("--preserve", "-p", action="store_true", help="Preserve modes and modification times.")
    parser.add_argument("--root", action="store_true", help="Read or write as root, not as the node's ordinary user.")
    parser.add_argument("--user", "-u", metavar="NAME", help=USER_HELP)
    parser.add_argument("--why", metavar="TEXT", default="", help="The reason, for the audit log.")
    parser.add_argument(
        "--selector", metavar="LABELS:PATH", help="Copy to the nodes with these labels: gpu=h100,site!=x:/srv/."
    )
    parser.add_argument(
        "--node", action="append", default=[], help="Copy to :PATH on a node, a,b,c or web-[1-40]; may be repeated."
    )
    parser.add_argument("--all", action="store_true", help="Copy to :PATH on every node of the fleet.")
    parser.add_argument(
        "--max-concurrency", metavar="N", default="16", help="At most this many nodes at once. Default: 16."
    )
    parser.add_argument("--dry-run", action="store_true", help="List the nodes and copy nothing.")
    parser.add_argument("--yes", action="store_true", help="Do not ask before a copy to more than 100 nodes.")


def run(options: argparse.Namespace) -> int:
    """Copy the sources to the target."""
    # Fill in defaults, because programs written against an earlier release pass only that release's options.
    options = argparse.Namespace(**(vars(COMMAND.parser().parse_args([])) | vars(options)))
    sources, target, selection = _read_places(options)
    _check_places(sources, target)
    api = ApiClient.from_environment(options.api)
    root, user = choose_user(options.user, root=options.root)
    settings = {
        "recursive": options.recursive,
        "preserve": options.preserve,
        "why": options.why,
        "root": root,
        "user": user,
    }
    if selection is not None:
        plan = copy_upload.plan_upload([source.path for source in sources], target.path, **settings)
        return _upload_to_many(api, selection, plan, options)
    if not target.node:  # a local target
        return _download_each(api, sources, target.path, settings)
    try:
        copy_upload.upload(api, target.node, [source.path for source in sources], target.path, **settings)
    except CopyFailed as error:
        say_error(error.message)
        return EXIT_FAILED
    return 0


def _download_each(api: ApiClient, sources: Sequence[Place], target: str, settings: dict[str, Any]) -> int:
    """Download the sources in order, and return the exit code. If one of several fails, say how far the copy got."""
    has_several = len(sources) > 1
    if has_several and not target.endswith("/"):
        target += "/"  # `download` then insists on a directory
    downloaded = 0
    try:
        for source in sources:
            copy_download.download(api, source.node, source.path, target, **settings)
            downloaded += 1
    except CopyFailed as error:
        say_error(error.message)
        return EXIT_FAILED
    finally:
        if has_several and downloaded < len(sources):
            stopped_at = ":".join(sources[downloaded])
            say(f"stopped at {stopped_at}: {downloaded} of {len(sources)} sources were copied, those before it")
    return 0


def _check_places(sources: Sequence[Place], target: Place) -> None:
    """Refuse sources and targets that cp cannot copy between."""
    # Either all sources are on nodes and the target is local, or all sources are local and the target is on a node.
    is_download = not target.node
    if any(bool(source.node) != is_download for source in sources):
        raise refuse(Reason.BAD_REQUEST, "cp copies between this machine and nodes: write NODE:PATH on one side only")
    if Place("", "-") in (*sources, target):
        raise refuse(
            Reason.BAD_REQUEST, "cp cannot copy streams: use `better-compute exec NODE -- cat FILE`, or `-- tee FILE`"
        )
    for place in (*sources, target):
        user, at_sign, _ = place.node.partition("@")
        if at_sign:
            raise refuse(Reason.BAD_REQUEST, f"cp takes no user, as in {place.node}: write --user {user}")
    if node_list := next((source.node for source in sources if _is_node_list(source.node)), None):
        raise refuse(
            Reason.BAD_REQUEST, f"a download takes one node, not {node_list}: copy from each into a folder of its own"
        )
    names = [copied_name(source.path) for source in sources]
    if duplicates := [name for name, count in Counter(names).items() if name and count > 1]:
        raise refuse(Reason.BAD_REQUEST, f"several sources are named {duplicates[0]}: copy each to a name of its own")


def _is_node_list(nodes: str) -> bool:
    return "," in nodes or "[" in nodes


def _read_places(options: argparse.Namespace) -> tuple[list[Place], Place, _Selection | None]:
    """Return the sources, the target, and the selection of nodes. That is None for a copy to or from one node."""
    words, names, selector = list(options.words), list(options.node), options.selector
    node_option_count = [bool(names), selector is not None, options.all].count(True)
    if node_option_count > 1:
        raise refuse(Reason.BAD_REQUEST, "name the nodes by --node, --selector or --all; one of the three")
    if not node_option_count:
        if len(words) < 2:
            raise refuse(Reason.BAD_REQUEST, "TARGET is missing; `better-compute cp --help` describes it")
        *sources, target = map(parse_place, words)
        if options.dry_run and not target.node:
            raise refuse(Reason.BAD_REQUEST, "--dry-run lists the nodes of an upload: write NODE:PATH as the target")
        # Only the upload to many nodes has a dry run, so it also serves a dry run for one node.
        uploads_to_many = options.dry_run or _is_node_list(target.node)
        selection = _Selection([target.node], selector=None) if uploads_to_many else None
        return sources, target, selection
    # The path on the nodes is either a last argument `:PATH`, or a suffix of --selector or of the last --node.
    if len(words) > 1 and words[-1].startswith(":"):
        path = words.pop()[1:]
    elif selector is not None and ":" in selector:
        selector, _, path = selector.partition(":")
    elif names and ":" in names[-1]:
        names[-1], _, path = names[-1].partition(":")
    else:
        raise refuse(
            Reason.BAD_REQUEST, "the path on the nodes is missing: write `--selector gpu=h100:/srv/` or `--all :/srv/`"
        )
    if selector is not None and not selector.strip():
        raise refuse(Reason.BAD_REQUEST, "--selector is empty: name labels, or use --all for every node")
    # `nodes` is only a placeholder that marks the target as remote. The selection names the real nodes.
    return list(map(parse_place, words)), parse_place(f"nodes:{path}"), _Selection(names, selector)


def _upload_to_many(
    api: ApiClient, selection: _Selection, plan: copy_upload.Upload, options: argparse.Namespace
) -> int:
    # Imported late: it needs typer, whose import would slow down a copy to one node.
    from bettercompute.cli import copy_fleet

    at_once = options.max_concurrency
    if at_once not in map(str, range(1, _NODES_AT_ONCE_MAX + 1)):
        raise refuse(Reason.BAD_REQUEST, f"--max-concurrency {at_once}: write a number from 1 to {_NODES_AT_ONCE_MAX}")
    try:
        nodes = list(dict.fromkeys(node for text in selection.names for node in unfold(text)))
    except ValueError as error:
        raise refuse(Reason.BAD_REQUEST, str(error)) from None
    if selection.names and not nodes:
        raise refuse(Reason.BAD_REQUEST, "no node is named: write web-7, a,b,c or web-[1-40]")
    nodes = nodes or copy_fleet.select_nodes(api, selection.selector)
    if options.dry_run:
        sys.stdout.writelines(f"{node}\n" for node in nodes)
        say(f"{plan.title} would go to {len(nodes):,} node{'s' * (len(nodes) != 1)}; nothing was sent")
        return 0
    if not copy_fleet.is_confirmed(plan, nodes, yes=options.yes):
        return EXIT_FAILED
    return copy_fleet.upload_to_all(api, nodes, plan, at_once=int(at_once))


COMMAND = LightCommand(
    name="cp",
    description="Copy files to nodes, or from one.",
    arguments=(
        Argument("SOURCE", "A local file, or NODE:PATH.", several=True),
        Argument(
            "TARGET",
            "A file or directory: NODE:PATH, web-[1-40]:PATH, :PATH after --all, or a local path.",
            required=False,
        ),
    ),
    add_options=add_options,
    run=run,
)
