"""`better-compute cp`: copy files to a node, or from one."""

from __future__ import annotations

import argparse
import hashlib
import shlex
from collections import Counter
from collections.abc import Sequence
from typing import Final, NamedTuple

from bettercompute.cli import copy_download, copy_upload
from bettercompute.cli.client import ApiClient
from bettercompute.cli.copy_exchange import CopyFailed, copied_name
from bettercompute.cli.exit_codes import EXIT_FAILED
from bettercompute.cli.light_command import Argument, LightCommand, say, say_error
from bettercompute.protocol.statuses import Reason, refuse

# The SHA-256 of the upload scripts of earlier releases, which stored tunnels and older command lines still have.
_EARLIER_UPLOAD_SCRIPTS: Final = frozenset({"c73dec9cda51c48117c87d9ed494554acf7bf7b01caddc5db6a7d29de5a99870"})


class Place(NamedTuple):
    """A local path, or a path on a node."""

    node: str
    """Empty for a local path."""
    path: str


def parse_place(text: str) -> Place:
    """Parse `NODE:PATH` or a local path. As with scp, `./a:b` is local."""
    node, colon, path = text.partition(":")
    if not colon or not node or "/" in node:
        return Place("", text)
    # The remote script starts in the user's home, so `~` is `.`.
    return Place(node, f".{path[1:]}" if path.partition("/")[0] == "~" else path)


def describe_copy(argv: Sequence[str]) -> str | None:
    """Describe what a `cp` script copies. Only the exact scripts match, so no other program can pose as a copy."""
    match argv:
        case ["sh", "-c", script, _, path, _] if _is_upload(script):
            return f"cp to {shlex.quote(path or '.')}"
        case ["sh", "-c", copy_download.SCRIPT, _, path, _]:
            return f"cp from {shlex.quote(path or '.')}"
        case _:
            return None


def _is_upload(script: str) -> bool:
    digest = hashlib.sha256(script.encode(errors="replace")).hexdigest()
    return script == copy_upload.SCRIPT or digest in _EARLIER_UPLOAD_SCRIPTS


def add_options(parser: argparse.ArgumentParser) -> None:
    """Add the options of `cp`."""
    parser.add_argument("--recursive", "-r", action="store_true", help="Copy directories recursively.")
    parser.add_argument("--root", action="store_true", help="Read or write as root, not as the node's ordinary user.")
    parser.add_argument("--why", metavar="TEXT", default="", help="The reason, for the audit log.")


def run(options: argparse.Namespace) -> int:
    """Copy the sources to the target."""
    *sources, target = map(parse_place, options.words)
    if len({bool(source.node) for source in sources} | {not target.node}) != 1:
        raise refuse(Reason.BAD_REQUEST, "cp copies between this machine and nodes: write NODE:PATH on one side only")
    if Place("", "-") in (*sources, target):
        raise refuse(
            Reason.BAD_REQUEST, "cp cannot copy streams: use `better-compute exec NODE -- cat FILE`, or `-- tee FILE`"
        )
    if named := next((place.node for place in (*sources, target) if "@" in place.node), None):
        raise refuse(
            Reason.BAD_REQUEST, f"cp takes no user, as in {named}: it acts as the ordinary user, or with --root"
        )
    names = [copied_name(source.path) for source in sources]
    if duplicates := [name for name, count in Counter(names).items() if name and count > 1]:
        raise refuse(Reason.BAD_REQUEST, f"several sources are named {duplicates[0]}: copy each to a name of its own")
    api = ApiClient.from_environment(options.api)
    settings = {"recursive": options.recursive, "root": options.root, "why": options.why}
    downloaded = 0
    try:
        if target.node:
            copy_upload.upload(api, target.node, [source.path for source in sources], target.path, **settings)
        for source in sources if not target.node else ():
            slash = "/" if len(sources) > 1 and not target.path.endswith("/") else ""
            copy_download.download(api, source.node, source.path, target.path + slash, **settings)
            downloaded += 1
    except CopyFailed as error:
        say_error(error.message)
        return EXIT_FAILED
    finally:
        if not target.node and len(sources) > max(downloaded, 1):
            stopped_at = ":".join(sources[downloaded])
            say(f"stopped at {stopped_at}: {downloaded} of {len(sources)} sources were copied, those before it")
    return 0


COMMAND = LightCommand(
    name="cp",
    description="Copy files to a node, or from one.",
    arguments=(
        Argument("SOURCE", "A local file, or NODE:PATH.", several=True),
        Argument("TARGET", "A file or directory: NODE:PATH, or a local path."),
    ),
    add_options=add_options,
    run=run,
)
