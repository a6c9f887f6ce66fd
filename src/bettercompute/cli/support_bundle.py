"""`better-compute support-bundle`: write one archive for a bug report.

Each part is collected on its own, because the command is needed when things are broken. A part that fails is listed
with the cause. Everything passes through `bundle_privacy`, which removes secrets and anonymizes names.
"""

from __future__ import annotations

import base64
import contextlib
import io
import json
import os
import platform
import re
import subprocess
import tarfile
import tempfile
import time
from collections.abc import Iterator
from datetime import datetime
from itertools import islice
from pathlib import Path
from typing import Annotated, Any, Final

import typer

import bettercompute
from bettercompute.cli import node_names, output
from bettercompute.cli.batch_run import TERMINAL
from bettercompute.cli.bundle_privacy import BundleRedactor
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.config_file import ConfigFile
from bettercompute.cli.logs import POLL_S
from bettercompute.cli.options import Api, Json, Node, Selector
from bettercompute.cli.times import parse_past
from bettercompute.commit import own_commit
from bettercompute.errors import BetterComputeError
from bettercompute.text import files
from bettercompute.text.quantities import format_size
from bettercompute.text.redaction import redacted

__all__: list[str] = []

NODES_MAX: Final = 20
LOG_BYTES_MAX: Final = 2 << 20
JSON_BYTES_MAX: Final = 2 << 20
JOURNAL_LINES_MAX: Final = 5_000
NAMES_MAX: Final = 20_000
# No request starts after this long.
COLLECT_TIMEOUT_S: Final = 180
JOURNAL_TIMEOUT_S: Final = 30
# A node has this long to start reading its journal, and as long again to finish. So its command ends by itself even if
# this process is killed.
NODE_TIMEOUT_MS: Final = 30_000
BCD_CONFIG: Final = Path("/etc/bcd/config.toml")

_SERVER_UNITS: Final = ("better-compute.service", "better-compute-*")
# The payload of the `logs.collect` command for each file. Only with a `contains` filter is a node sure to read
# backwards from the newest line; without one, an older journalctl starts at `since_ms`. So services.log has the filter
# ": ", which every line matches.
_NODE_LOGS: Final[dict[str, dict[str, Any]]] = {
    "services.log": {"units": ["bcd.service", *_SERVER_UNITS], "contains": ": "},
    "kernel.log": {"contains": " kernel: ", "priority_max": 4},
}
# The API listings, with their queries, of resources whose names may appear in messages and must be anonymized.
_LISTINGS_WITH_NAMES: Final[dict[str, dict[str, Any]]] = {
    "customers": {},
    "instances": {"all": True},
    "reverse-dns": {},
    "machines": {},
}
# Only these lines of PostgreSQL's log are included, because the others quote statements and rows.
_POSTGRES_LINE: Final = re.compile(r".*?\b(PANIC|FATAL|WARNING|LOG):  (?!statement|execute|duration).*")
_ABOUT: Final = (
    "Settings have their values only where those are known to be safe. Addresses, serial numbers and names are made "
    "up, and unknown words are replaced by pseudonyms that begin with `anon`."
)


def support_bundle(
    file: Annotated[
        Path | None, typer.Argument(help="The archive to write. Default: better-compute-support-TIME.tar.gz.")
    ] = None,
    node: Node = None,
    selector: Selector = None,
    since: Annotated[str, typer.Option(help="Only log lines since this time: 30m, 2h, 10:00, 2026-12-24.")] = "24h",
    replace: Annotated[bool, typer.Option("--replace", help="Replace the file if it exists.")] = False,
    config: ConfigFile = None,
    api: Api = None,
    as_json: Json = False,
) -> None:
    """Write versions, doctor, configuration and recent logs to one archive for a bug report. Nothing is sent.

    Only on the server does it get the server's configuration. That and the journal need no API or database.
    """
    now = datetime.now().astimezone()
    file = file or Path(f"better-compute-support-{now:%Y%m%d-%H%M%S}.tar.gz")
    bundle = _Bundle(since=parse_past(since, now=now))
    names = _named_nodes(node or [], selector)
    output.run(lambda: _check_target(file, replace=replace))
    bundle.add_this_machine(config)
    with bundle.optional_part("everything from the API"):
        bundle.add_fleet(ApiClient.from_environment(api), names, selector)
    contents = bundle.filtered()  # the files, with secrets removed and names anonymized
    output.run(lambda: _write(file, contents, replace=replace))
    sizes = {name: len(data) for name, data in contents.items()}
    if as_json:
        missing = [{"what": what, "why": redacted(why)} for what, why in bundle.missing_parts]
        output.print_json({"file": str(file), "size_bytes": sizes, "missing": missing})
    else:
        output.print_table(("file", "size"), [(name, format_size(size)) for name, size in sizes.items()], empty="")
    for what, why in bundle.missing_parts:
        output.note(redacted(f"missing: {what}: {why}"))
    for node_id in bundle.node_ids:
        output.note(f"{node_id} is called {bundle.redactor.text(node_id)} in the archive")
    output.note(f"Wrote {file}. Nothing was sent: read it before you share it.")


def _named_nodes(given: list[str], selector: str | None) -> list[str]:
    try:
        names = list(dict.fromkeys(name.lower() for text in given for name in node_names.unfold(text)))
    except ValueError as error:
        output.fail(str(error), code=output.EXIT_USAGE)
    if names and selector is not None:
        output.fail("--node and --selector both choose nodes: leave one of them out", code=output.EXIT_USAGE)
    if len(names) > NODES_MAX:
        output.fail(f"--node names {len(names)} nodes: a bundle has at most {NODES_MAX}", code=output.EXIT_USAGE)
    return names


def _check_target(file: Path, *, replace: bool) -> None:
    """Refuse an unusable file before the collection, which may take minutes."""
    is_not_regular_file = file.exists() and not file.is_file()
    if is_not_regular_file or not (file.parent.is_dir() and os.access(file.parent, os.W_OK)):
        output.fail(f"{file} cannot be written: name a file in a folder that you may write to", code=output.EXIT_USAGE)
    if os.path.lexists(file) and not replace:
        output.fail(f"{file} exists: name another file, or replace it with --replace", code=output.EXIT_USAGE)


def _write(file: Path, contents: dict[str, bytes], *, replace: bool) -> None:
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz") as archive:
        for name, data in contents.items():
            member = tarfile.TarInfo(f"support-bundle/{name}")
            member.size, member.mode, member.mtime = len(data), 0o600, int(time.time())
            archive.addfile(member, io.BytesIO(data))
    if replace:
        file.unlink(missing_ok=True)  # a new file has neither the old one's mode nor its links
    descriptor = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with os.fdopen(descriptor, "wb") as target:
            target.write(packed.getvalue())
    except BaseException:
        file.unlink()
        raise


class _MissingError(Exception):
    """A part cannot be collected. The text says why."""


class _Bundle:
    """Collects the parts of the archive, each a log or decoded JSON. They are unredacted until `filtered` runs."""

    def __init__(self, *, since: datetime) -> None:
        self.redactor = BundleRedactor()
        # Pairs of (what is missing, why).
        self.missing_parts: list[tuple[str, str]] = []
        self.node_ids: list[str] = []
        # Keyed by node id and file name. The node id is empty for parts that belong to no node.
        self._parts: dict[tuple[str, str], Any] = {}
        self._since_ms = max(1, int(since.timestamp() * 1000))
        self._deadline_s = time.monotonic() + COLLECT_TIMEOUT_S

    @contextlib.contextmanager
    def optional_part(self, what: str) -> Iterator[None]:
        """List a failure of the block as missing, and go on."""
        try:
            yield
        except BetterComputeError as error:
            self.missing_parts.append((what, error.message))
        except (_MissingError, OSError, ValueError, subprocess.TimeoutExpired) as error:
            self.missing_parts.append((what, str(error)))

    def add_this_machine(self, config: Path | None) -> None:
        """Add the versions, and the configuration and the logs of what runs here."""
        self.redactor.add_name(platform.node())
        versions = {"version": bettercompute.__version__, "commit": own_commit(), "kernel": platform.release()}
        with contextlib.suppress(OSError):
            versions["os_name"] = platform.freedesktop_os_release()["PRETTY_NAME"]
        self._parts["", "versions.json"] = versions | {"python_version": platform.python_version()}
        if config is None:
            why = "this machine has no configuration file: run the command on the server, or give --config"
            self.missing_parts.append(("the server's configuration and journal", why))
        else:
            with self.optional_part("server/journal.log"):
                self._add_journal("server/journal.log", _SERVER_UNITS)
            with self.optional_part("server/config.json"):
                values = self._add_config("server/config.json", config)
                database = values.get("database")
                # Without a DSN the database is the embedded one, whose log is on this machine.
                has_dsn = isinstance(database, dict) and database.get("dsn")
                if not has_dsn:
                    with self.optional_part("server/postgres.log"):
                        self._add_postgres_log(str(values.get("state_dir", "/var/lib/better-compute")))
        if os.path.lexists(BCD_CONFIG.parent):
            with self.optional_part("bcd/journal.log"):
                self._add_journal("bcd/journal.log", ("bcd.service",))
            with self.optional_part("bcd/config.json"):
                self._add_config("bcd/config.json", BCD_CONFIG)

    def _add_config(self, name: str, path: Path) -> dict[str, Any]:
        with contextlib.suppress(OSError, ValueError):
            self.redactor.add_passwords(files.read(path.with_name("environment")))
        text = files.read(path)
        self.redactor.add_passwords(text)  # before parsing, which fails for an invalid file
        values = files.parse_toml(text)
        self._parts["", name] = self.redactor.settings(values)
        return values

    def _add_journal(self, name: str, units: tuple[str, ...]) -> None:
        argv = ["journalctl", "--no-pager", "--quiet", "--output=short-iso", f"--since=@{self._since_ms // 1000}"]
        argv += ["--reverse", f"--lines={JOURNAL_LINES_MAX}"]
        argv += [f"--{option}={unit}" for unit in units for option in ("unit", "user-unit")]
        with tempfile.TemporaryFile() as spool:
            done = subprocess.run(argv, stdout=spool, stderr=subprocess.PIPE, timeout=JOURNAL_TIMEOUT_S, check=False)
            spool.seek(0)
            data = spool.read(LOG_BYTES_MAX)
        newest_first = data.decode(errors="replace").split("\n")[:-1]  # the last item is empty, or a truncated line
        if newest_first:
            self._parts["", name] = "\n".join(reversed(newest_first))
        if len(data) == LOG_BYTES_MAX or len(newest_first) >= JOURNAL_LINES_MAX:
            self.missing_parts.append((f"older lines of {name}", f"only the last {len(newest_first)} lines fit"))
        if done.returncode or done.stderr:
            raise _MissingError(f"journalctl says: {done.stderr[:500].decode(errors='replace').strip() or 'nothing'}")
        if not newest_first:
            raise _MissingError("the journal has no lines that this user may read: try root, or an earlier --since")

    def _add_postgres_log(self, state_dir: str) -> None:
        with Path(os.path.expanduser(state_dir), "postgres", "postgres.log").open("rb") as log:  # noqa: PTH111 - never raises
            tail_bytes = LOG_BYTES_MAX // 8
            size_bytes = log.seek(0, os.SEEK_END)
            log.seek(max(0, size_bytes - tail_bytes))
            lines = log.read(tail_bytes).decode(errors="replace").split("\n")
        self._parts["", "server/postgres.log"] = "\n".join(filter(_POSTGRES_LINE.fullmatch, lines))

    def add_fleet(self, client: ApiClient, names: list[str], selector: str | None) -> None:
        """Add what the API knows, and the logs of the chosen nodes."""
        client.get("/healthz")  # if the API is down, fail once here and not for each part
        for name in ("doctor", "gateways"):
            with self.optional_part(f"{name}.json"):
                self._parts["", f"{name}.json"] = self._get(client, f"/v1/{name}")
        if selector is not None:
            # With too many matches, the error only adds a note: `names` is set by then, and its first nodes are used.
            with self.optional_part("the nodes of --selector"):
                page = self._get(client, "/v1/nodes", selector=selector, limit=NODES_MAX + 1)
                names = [node["node_id"] for node in page["items"]]
                if not 0 < len(names) <= NODES_MAX:
                    raise _MissingError(f"only the first {NODES_MAX} are included" if names else "no node matches")
        # The id of each log command, by (node id, file name).
        commands: dict[tuple[str, str], str] = {}
        for node_id in names[:NODES_MAX]:
            self.redactor.add_name(node_id)
            with self.optional_part(f"the logs of {node_id}"):
                commands |= self._request_node_logs(client, node_id)
        if self.node_ids:
            self.missing_parts.append(
                ("the nodes' configuration files", "bcd does not send them: run the command on the node")
            )
        for listing, query in _LISTINGS_WITH_NAMES.items():
            with self.optional_part(f"the names of {listing}, so one that consists of ordinary words may remain"):
                self._learn_names(client, listing, query)
        for (node_id, name), command_id in commands.items():
            with self.optional_part(f"{name} of {node_id}"):
                self._add_node_log(client, node_id, name, command_id)

    def _get(self, client: ApiClient, path: str, **query: Any) -> Any:
        self._check_time()
        return client.get(path, **query)

    def _check_time(self) -> None:
        if time.monotonic() > self._deadline_s:
            raise _MissingError(f"there was no answer within the {COLLECT_TIMEOUT_S} s that a bundle may take")

    def _request_node_logs(self, client: ApiClient, node_id: str) -> dict[tuple[str, str], str]:
        """Add a node's details, and start its log commands. Return their ids by (node id, file name)."""
        node = self._get(client, path_of("nodes", node_id))
        self._parts[node_id, "node.json"] = node
        self.node_ids.append(node_id)
        if node["state"] != "connected":
            raise _MissingError(f"the node is {node['state']}: read `journalctl -u bcd` there")
        commands = {}
        for name, payload in _NODE_LOGS.items():
            self._check_time()
            body = {"kind": "logs.collect", "nodes": [node_id], "payload": {**payload, "since_ms": self._since_ms}}
            batch = client.post(
                "/v1/commands", body | {"timeout_ms": NODE_TIMEOUT_MS, "not_after_ms": NODE_TIMEOUT_MS}, retry_s=0
            )
            commands[node_id, name] = batch["commands"][0]["id"]
        return commands

    def _add_node_log(self, client: ApiClient, node_id: str, name: str, command_id: str) -> None:
        path = path_of("commands", command_id)
        until_s = time.monotonic() + 2 * NODE_TIMEOUT_MS / 1000
        while (command := self._get(client, path))["state"] not in TERMINAL:
            if time.monotonic() > until_s:
                raise _MissingError(f"the node has not answered: its command is {command['state']}")
            time.sleep(POLL_S)
        if command["reason"] == "upload-not-allowed":
            raise _MissingError("its bcd is too old to send logs: upgrade it, or read `journalctl -u bcd` there")
        if command["state"] != "succeeded":
            raise _MissingError(": ".join(filter(None, (command["state"], command["reason"], command["message"]))))
        data, offset = b"", 0
        while len(data) < LOG_BYTES_MAX and (page := self._get(client, f"{path}/output", from_offset=offset))["items"]:
            data += b"".join(base64.b64decode(chunk["data_base64"]) for chunk in page["items"])
            offset = page["next_offset"]
        self._parts[node_id, name] = data.decode(errors="replace")
        result = command["result"] or {}
        self.missing_parts += [(f"{name} of {node_id}", gap["reason"]) for gap in result.get("unreadable", ())]
        if result.get("truncated"):
            self.missing_parts.append((f"older lines of {name} of {node_id}", "a node sends only the last 64 KiB"))

    def _learn_names(self, client: ApiClient, listing: str, query: dict[str, Any]) -> None:
        """Register the names in an API listing with the redactor, so that it replaces them everywhere."""
        self._check_time()
        # `add_name` replaces even a name that is an ordinary word. `add_title` leaves ordinary words alone.
        add = self.redactor.add_name if listing == "customers" else self.redactor.add_title
        items = client.pages(f"/v1/{listing}", **query)
        for item in islice(items, NAMES_MAX):
            self._check_time()
            for field in ("name", "title", "hostname", "serial"):
                add(item.get(field) or "")
            self.redactor.add_name(item.get("owner") or "")
        if next(items, None):
            raise _MissingError(f"there are more than {NAMES_MAX}")

    def filtered(self) -> dict[str, bytes]:
        """Return the redacted files of the archive by name, beginning with a README.txt that lists them."""
        for content in self._parts.values():
            self.redactor.learn(content)
        contents = {}
        for (node_id, name), content in self._parts.items():
            path = f"nodes/{self.redactor.text(node_id)}/{name}" if node_id else name
            if isinstance(content, str):
                contents[path] = self.redactor.log(content).encode()
            elif len(json.dumps(content)) > JSON_BYTES_MAX:
                self.missing_parts.append(
                    (f"{node_id} {name}".strip(), f"it is larger than {format_size(JSON_BYTES_MAX)}")
                )
            else:
                contents[path] = json.dumps(self.redactor.json(content), indent=1).encode() + b"\n"
        lines = [f"A support bundle of better-compute {bettercompute.__version__}.", _ABOUT, "", "It holds:"]
        lines += [f"  {name} ({format_size(len(data))})" for name, data in contents.items()]
        lines += [
            "",
            "Missing:",
            *(f"  {self.redactor.text(f'{what}: {why}')}" for what, why in self.missing_parts),
            "",
        ]
        return {"README.txt": "\n".join(lines).encode(errors="replace"), **contents}
