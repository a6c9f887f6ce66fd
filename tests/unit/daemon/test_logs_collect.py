"""`logs.collect`: what it reads, what it may reach, and that neither can be widened by whoever sends commands."""

from __future__ import annotations

import asyncio
import gzip
import hashlib
import os
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, BinaryIO

import pytest

from bettercompute.daemon import log_sources
from bettercompute.daemon.commands.process_groups import session_is_alive
from bettercompute.daemon.config import DaemonConfig
from bettercompute.daemon.handlers import HandlerFailed, _journalctl, _log_output, _upload
from bettercompute.daemon.handlers.logs_collect import LogsCollect
from bettercompute.daemon.log_sources import LogsSettings
from bettercompute.delivery.commands import CommandState
from bettercompute.protocol import messages
from bettercompute.session.node.inputs import HandlerFinished, HandlerProgressed
from tests.unit.daemon.handler_bench import HandlerBench, handler_bench
from tests.unit.daemon.put_server import PutServer, put_server

KIND = "logs.collect"


@dataclass
class Place:
    bench: HandlerBench
    server: PutServer
    folder: Path

    def write(self, name: str, content: bytes) -> str:
        file = self.folder / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(content)
        return str(file)

    def append(self, name: str, content: bytes) -> None:
        with (self.folder / name).open("ab") as file:
            file.write(content)

    def rotate(self, name: str) -> None:
        (self.folder / name).rename(self.folder / f"{name}.1")

    def allow(self, **changes: object) -> None:
        config = self.bench.settings.value
        self.bench.settings.value = replace(config, logs=replace(config.logs, **changes))  # type: ignore[arg-type]

    async def collect(self, *files: str, **fields: object) -> HandlerFinished:
        values: dict[str, object] = {"upload_url": self.server.url, "files": files} | fields
        return await self.bench.run(KIND, messages.LogsCollectPayload(**values))  # type: ignore[arg-type]

    async def result(self, *files: str, **fields: object) -> messages.LogsCollectResult:
        self.bench.progressed.clear()
        ending = await self.collect(*files, **fields)
        assert ending.state is CommandState.SUCCEEDED, ending.message
        return messages.LogsCollectResult.FromString(ending.result)

    def stages(self) -> list[str]:
        return [told.progress.stage for told in self.bench.progressed if told.progress is not None]

    def output(self) -> bytes:
        return b"".join(told.output.data for told in self.bench.progressed if told.output is not None)

    async def printed(self, end: bytes) -> None:
        """Wait until the output of the command that runs ends so."""
        async with asyncio.timeout(30):
            while not self.output().endswith(end):
                told = await self.bench.told.get()
                assert isinstance(told, HandlerProgressed), told
                self.bench.progressed.append(told)


@pytest.fixture
async def place(tmp_path: Path) -> AsyncIterator[Place]:
    folder = tmp_path / "logs"
    folder.mkdir()
    async with put_server(tmp_path) as (server, ca_file):
        settings = LogsSettings(folders=(str(folder),), allow_networks=("127.0.0.1/32",), ca_file=ca_file)
        async with handler_bench(tmp_path, DaemonConfig(logs=settings), LogsCollect()) as bench:
            yield Place(bench, server, folder)


def open_files() -> set[str]:
    """What this process has open."""
    return {os.path.realpath(path) for path in Path("/proc/self/fd").iterdir()}


def journalctl(folder: Path, monkeypatch: pytest.MonkeyPatch, script: str) -> None:
    program = folder / "bin" / "journalctl"
    program.parent.mkdir()
    program.write_text(f"#!/bin/sh\n{script}\n")
    program.chmod(0o700)
    monkeypatch.setattr(_journalctl, "ENVIRONMENT", {"PATH": f"{program.parent}:/usr/bin:/bin"})


async def test_files_are_filtered_compressed_and_put_with_their_headers(place: Place) -> None:
    one = place.write("one.log", b"keep 1\ndrop\nkeep 2\n")
    two = place.write("deep/er/two.log", b"keep 3")
    place.bench.secrets["secret://key"] = b"s3cret\n"
    headers = [
        messages.UploadHeader(name="x-amz-acl", value="private"),
        messages.UploadHeader(name="authorization", value_ref="secret://key"),
    ]
    ending = await place.collect(one, two, contains="keep", upload_headers=headers)
    assert ending.state is CommandState.SUCCEEDED, ending.message
    result = messages.LogsCollectResult.FromString(ending.result)
    ((head, body),) = place.server.requests
    assert head.startswith("PUT /bucket/key?X-Signature=secret HTTP/1.1\r\n")
    assert f"host: 127.0.0.1:{place.server.port}\r\n" in head.lower()
    assert "x-amz-acl: private\r\nauthorization: s3cret\r\n" in head
    assert gzip.decompress(body) == b"keep 1\nkeep 2\nkeep 3"
    assert (result.lines, result.read_bytes, result.uploaded_bytes) == (3, 20, len(body))
    assert (result.sha256, result.http_status, result.truncated) == (hashlib.sha256(body).digest(), 200, False)
    stages = [told.progress.stage for told in place.bench.progressed if told.progress is not None]
    assert stages


async def test_a_bound_cuts_at_a_line_and_says_so(place: Place) -> None:
    file = place.write("long.log", b"0123456789\n" * 10)
    place.allow(size_max_bytes=40)
    ending = await place.collect(file, compression=messages.LOG_COMPRESSION_NONE, size_max_bytes=10_000)
    result = messages.LogsCollectResult.FromString(ending.result)
    assert (result.lines, result.truncated) == (3, True)
    assert place.server.requests[0][1] == b"0123456789\n" * 3


async def test_no_file_elsewhere_is_read_not_through_links_either(place: Place, tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.write_text("secret\n")
    (place.folder / "link").symlink_to(secret)
    (place.folder / "up").symlink_to(tmp_path)
    os.mkfifo(place.folder / "pipe")
    good = place.write("good.log", b"good\n")
    (place.folder / "deep").mkdir()
    bad = {
        str(secret): "permission-denied: outside the `folders`",
        f"{place.folder}/../secret": "malformed: an absolute path without `..`",
        "good.log": "malformed: an absolute path",
        f"{place.folder}/link": "malformed: a symbolic link",
        f"{place.folder}/up/secret": "not-found",
        f"{place.folder}/pipe": "malformed: not a regular file",
        f"{place.folder}/none": "not-found",
        str(place.folder): "malformed: a folder",
        f"{place.folder}/deep/": "malformed: a folder",
    }
    ending = await place.collect(*bad, good, compression=messages.LOG_COMPRESSION_NONE)
    result = messages.LogsCollectResult.FromString(ending.result)
    assert [gap.what for gap in result.unreadable] == list(bad)
    for gap in result.unreadable:
        assert gap.reason.startswith(bad[gap.what]), gap
    assert place.server.requests[0][1] == b"good\n"
    ending = await place.collect(str(secret))
    assert (ending.state, ending.reason) == (CommandState.FAILED, "nothing-readable")
    assert len(place.server.requests) == 1


async def test_the_journal_is_asked_by_unit_time_and_priority(
    place: Place, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    journalctl(tmp_path, monkeypatch, 'printf "%s\\n" "$@"')
    payload = {"units": ["ssh.service", "-x"], "since_ms": 1_500, "until_ms": 9_000, "priority_max": 3}
    ending = await place.collect(**payload)
    assert ending.state is CommandState.SUCCEEDED, ending.message
    assert gzip.decompress(place.server.requests[0][1]).decode().split() == [
        *("--no-pager", "--quiet", "--output=short-iso", "--unit=ssh.service", "--unit=-x"),
        *("--since=@1.500", "--until=@9.000", "--priority=3"),
    ]
    ending = await place.collect(contains="--quiet")
    assert gzip.decompress(place.server.requests[1][1]) == b"--quiet\n"


async def test_an_endless_journal_is_cut_and_a_broken_one_quoted(
    place: Place, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    journalctl(tmp_path, monkeypatch, "exec yes 2>/dev/null")
    place.allow(size_max_bytes=100_000)
    result = messages.LogsCollectResult.FromString((await place.collect()).result)
    assert (result.truncated, result.read_bytes) == (True, 100_000)
    (tmp_path / "bin/journalctl").write_text("#!/bin/sh\necho no journal here >&2; exit 1\n")
    ending = await place.collect()
    assert (ending.reason, "no journal here" in ending.message) == ("journal-failed", True)
    monkeypatch.setattr(_journalctl, "ENVIRONMENT", {"PATH": str(tmp_path)})
    assert (await place.collect()).reason == "no-journal"


async def test_a_journal_that_fails_half_way_is_not_told_as_whole(
    place: Place, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    journalctl(tmp_path, monkeypatch, "seq 5; echo it broke off >&2; exit 1")
    for payload in ({}, {"contains": "3"}, {"upload_url": ""}, {"upload_url": "", "contains": "3"}):
        ending = await place.collect(**payload)
        assert (ending.reason, "it broke off" in ending.message) == ("journal-failed", True), payload
    assert place.server.requests == []


async def test_a_damaged_file_of_the_journal_is_said_beside_the_lines_of_the_others(
    place: Place, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    journalctl(tmp_path, monkeypatch, "echo a line; echo system.journal corrupted, ignoring file. >&2")
    for payload in ({}, {"upload_url": ""}, {"upload_url": "", "contains": "line"}):
        result = await place.result(**payload)
        assert (result.lines, "ignoring file" in result.unreadable[0].reason) == (1, True), payload


async def test_an_empty_journal_is_a_success_that_says_so(
    place: Place, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    journalctl(tmp_path, monkeypatch, "exit 0")
    assert (await place.collect()).state is CommandState.SUCCEEDED
    assert place.stages()[-1] == "0 lines: nothing that matches was logged"


async def test_a_host_without_a_journal_is_told_from_one_that_logged_nothing(
    place: Place, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # As systemd's own does it: --quiet hides the sentence.
    journalctl(tmp_path, monkeypatch, 'case "$*" in *--quiet*) ;; *) echo No journal files were found. >&2;; esac')
    for payload in ({}, {"upload_url": ""}, {"upload_url": "", "contains": "a"}):
        result = await place.result(**payload)
        assert [gap.reason for gap in result.unreadable] == ["not-found: No journal files were found."], payload
        assert place.stages()[-1] == "0 lines; the journal: not-found: No journal files were found."
    ending = await place.collect(upload_url="", follow=True)
    assert (ending.reason, "No journal files were found" in ending.message) == ("no-journal", True)


async def test_each_line_is_its_own_files(place: Place) -> None:
    files = [place.write("a.log", b"a 1\na 2, cut off"), place.write("b.log", b"b 1\n")]
    result = await place.result(*files, compression=messages.LOG_COMPRESSION_NONE)
    assert place.server.requests[0][1] == b"a 1\na 2, cut off\nb 1\n"
    assert (result.lines, result.read_bytes) == (3, 21)


async def test_a_long_line_is_one_line_wherever_the_text_stands(place: Place) -> None:
    border = log_sources.LINE_MAX_BYTES - 3
    long = b"x" * border + b"needle" + b"y" * 2 * log_sources.LINE_MAX_BYTES + b"\n"
    file = place.write("long.log", b"z" * len(long) + b"\n" + long + b"needle\n" + long[::-1])
    result = await place.result(file, contains="needle", compression=messages.LOG_COMPRESSION_NONE)
    assert (result.lines, result.truncated) == (2, False)
    assert place.server.requests[0][1] == long + b"needle\n"
    result = await place.result(file, contains="needle", size_max_bytes=len(long) - 1)
    assert (result.lines, result.truncated) == (0, True)


async def test_a_rotation_loses_no_line_and_shows_none_twice(place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    older, newer = place.write("log.1", b"older\n"), place.write("log", b"newer\n")
    opened = log_sources.open_below

    def rotated(folders: Sequence[str], path: str) -> BinaryIO:
        """Rotate once, between the openings of the two."""
        if path == newer and not (place.folder / "log.2").exists():
            Path(older).rename(place.folder / "log.2")
            Path(newer).rename(older)
            place.write("log", b"newest\n")
        return opened(folders, path)

    monkeypatch.setattr(log_sources, "open_below", rotated)
    await place.result(older, newer, compression=messages.LOG_COMPRESSION_NONE)
    assert place.server.requests[0][1] == b"newer\nnewest\n"


async def test_a_file_that_is_truncated_while_it_is_read_is_told(place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    file = place.write("a.log", b"a\n" * 100_000)
    taken = log_sources.LogSpool.add

    def truncated(packing: log_sources.LogSpool, source: BinaryIO) -> None:
        source.read(1_000)
        os.truncate(file, 0)
        taken(packing, source)

    monkeypatch.setattr(log_sources.LogSpool, "add", truncated)
    result = await place.result(file)
    assert "truncated while it was read" in result.unreadable[0].reason


# Without an upload.


async def test_without_an_upload_the_last_lines_are_the_output(
    place: Place, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    journalctl(tmp_path, monkeypatch, 'case "$*" in *--reverse*) seq 9999 -1 1;; *) seq 9999;; esac')
    result = await place.result(upload_url="", lines_max=2)
    assert (place.output(), result.lines, result.truncated) == (b"9998\n9999\n", 2, False)
    await place.result(upload_url="", lines_max=2, contains="77")
    assert place.output() == b"9877\n9977\n"
    file = place.write("a.log", b"".join(b"%d\n" % number for number in range(20_000)) + b"last")
    result = await place.result(file, upload_url="")
    found = place.output()
    assert found.endswith(b"\n19999\nlast\n")
    assert (len(found) <= 65_536, len(found.split()), result.truncated) == (True, result.lines, True)
    result = await place.result(file, upload_url="", lines_max=2)
    assert (place.output(), result.truncated) == (b"19999\nlast\n", False)
    assert (await place.collect("/etc/passwd", upload_url="")).reason == "nothing-readable"
    assert place.server.requests == []


async def test_files_are_followed_through_a_rotation_until_a_cancel(
    place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_log_output, "FOLLOW_EVERY_S", 0.001)
    file = place.write("a.log", b"drop\nkeep 1\nkeep")
    place.bench.start(KIND, messages.LogsCollectPayload(files=[file], contains="keep", follow=True))
    await place.printed(b"keep 1\nkeep\n")
    place.append("a.log", b" 2\nkeep 3\ndrop\n")
    await place.printed(b"keep 3\n")
    place.rotate("a.log")
    place.write("a.log", b"keep 4\n")
    await place.printed(b"keep 4\n")
    assert [name for name in open_files() if str(place.folder) in name] == [file]
    place.bench.executor.stop("c1", "enough")
    assert (await place.bench.ending()).state is CommandState.CANCELLED
    assert str(place.folder) not in " ".join(open_files())


@pytest.mark.parametrize("contains", ["", "2"])
async def test_the_journal_is_followed_until_a_cancel_ends_journalctl(
    place: Place, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, contains: str
) -> None:
    follows = f'cut -d" " -f5 /proc/$$/stat > {tmp_path}/group; printf "%s\\n" "$@" 2; exec sleep 600'
    journalctl(tmp_path, monkeypatch, f'case "$*" in *--follow*) {follows};; esac')
    place.bench.start(KIND, messages.LogsCollectPayload(follow=True, lines_max=2, contains=contains))
    await place.printed(b"2\n")
    assert (b"--lines=2\n--follow\n" in place.output()) == (not contains)
    place.bench.executor.stop("c1", "enough")
    assert (await place.bench.ending()).state is CommandState.CANCELLED
    assert not session_is_alive(int((tmp_path / "group").read_text()))


@pytest.mark.parametrize("answer", ["302 Found\r\nlocation: https://127.0.0.1/elsewhere", "403 Forbidden"])
async def test_no_redirect_is_followed_and_nothing_of_an_answer_comes_back(place: Place, answer: str) -> None:
    place.server.answer = answer
    ending = await place.collect(place.write("a.log", b"a\n"))
    assert ending.reason == "upload-refused"
    assert answer[:3] in ending.message
    assert "inside" not in ending.message
    assert "secret" not in ending.message
    assert len(place.server.requests) == 1


async def test_a_server_that_nobody_vouches_for_gets_nothing(place: Place) -> None:
    place.allow(ca_file=None)
    ending = await place.collect(place.write("a.log", b"a\n"))
    assert ending.reason == "upload-failed"
    assert "an authority that this machine does not know: set ca_file under [logs]" in ending.message
    assert place.server.requests == []


async def test_a_store_is_reached_by_the_address_that_answers(place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    judge = _upload.resolve_target

    async def with_another(*arguments: Any, **options: Any) -> _upload.Target:
        target = await judge(*arguments, **options)
        # Nobody listens on it.
        return replace(target, addresses=("127.0.0.77", *target.addresses))

    monkeypatch.setattr(_upload, "resolve_target", with_another)
    assert (await place.collect(place.write("a.log", b"a\n"))).state is CommandState.SUCCEEDED
    assert len(place.server.requests) == 1


async def test_a_stalled_upload_is_broken_off_by_a_cancel(place: Place) -> None:
    place.server.stalls = True
    file = place.write("a.log", b"a\n")
    place.bench.start(KIND, messages.LogsCollectPayload(upload_url=place.server.url, files=[file]))
    await asyncio.wait_for(place.server.stalled.wait(), 30)
    place.bench.executor.stop("c1", "enough")
    assert (await place.bench.ending()).state is CommandState.CANCELLED


@pytest.mark.parametrize("how", ["cancelled", "out of time"])
async def test_a_file_without_an_end_is_not_read_on(place: Place, how: str) -> None:
    file = place.write("a.log", b"")
    os.truncate(file, 1 << 42)
    payload = messages.LogsCollectPayload(upload_url=place.server.url, files=[file], contains="x")
    place.bench.start(KIND, payload, timeout_ms=30_000 if how == "cancelled" else 300)
    if how == "cancelled":
        await asyncio.wait_for(place.bench.told.get(), 30)  # that it reads
        place.bench.executor.stop("c1", "enough")
    ending = await place.bench.ending()
    assert ending.state is (CommandState.CANCELLED if how == "cancelled" else CommandState.FAILED)
    assert ending.reason == ("cancelled" if how == "cancelled" else "timeout")
    assert file not in open_files()


@pytest.mark.parametrize(
    ("fields", "words"),
    [
        ({"priority_max": 8, "files": []}, "priority_max is 8"),
        ({"since_ms": 5}, "apply only to the journal"),
        ({"contains": "a\nb"}, "one line"),
        ({"units": ["a\nb"], "files": []}, "systemd unit names"),
        ({"files": ["/x"] * 65}, "64 files"),
    ],
    ids=["priority", "since", "contains", "units", "files"],
)
async def test_what_cannot_be_meant_is_refused(place: Place, fields: dict[str, object], words: str) -> None:
    ending = await place.collect(*(() if "files" in fields else ("/x",)), **fields)
    assert ending.reason == "invalid-payload"
    assert words in ending.message


@pytest.mark.parametrize(
    ("url", "headers", "words"),
    [
        ("http://192.0.2.1/x", [], "use https"),
        ("ftp://192.0.2.1/x", [], "use https"),
        ("file:///etc/passwd", [], "use https"),
        ("https:///x", [], "must name a host"),
        ("https://user:word@192.0.2.1/x", [], "no user"),
        ("https://[::1/x", [], "not a URL"),
        ("https://192.0.2.1/a b", [], "printable ASCII"),
        ("https://127.0.0.1/x", [], "allow_networks"),
        ("https://localhost/x", [], "allow_networks"),
        ("https://169.254.169.254/latest", [], "allow_networks"),
        ("https://[fe80::1]/x", [], "allow_networks"),
        ("https://[::ffff:127.0.0.1]/x", [], "allow_networks"),
        ("https://[fd00:ec2::254]/x", [], "allow_networks"),
        ("https://168.63.129.16/x", [], "allow_networks"),
        ("https://0.0.0.0/x", [], "allow_networks"),
        ("https://0.1.2.3/x", [], "allow_networks"),
        ("https://192.0.0.192/x", [], "allow_networks"),
        ("https://[fd20:ce::254]/x", [], "allow_networks"),
        ("https://192.0.2.1:0/x", [], "port 0"),
        ("https://.../x", [], "not a valid host name"),
        (f"https://{'a' * 64}.example/x", [], "not a valid host name"),
        ("https://10.0.0.1/x", [("Host", "other")], "is not allowed"),
        ("https://10.0.0.1/x", [("a b", "c")], "is not allowed"),
        ("https://10.0.0.1/x", [("a", "b\r\nc: d")], "printable ASCII"),
        ("https://10.0.0.1/x", [("a", "b")] * 33, "at most 32"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
async def test_where_an_upload_may_not_go(url: str, headers: list[tuple[str, str]], words: str) -> None:
    with pytest.raises(HandlerFailed, match=words) as caught:
        await _upload.resolve_target(url, headers, settings=LogsSettings())
    assert caught.value.reason == "upload-not-allowed"


async def test_where_an_upload_goes() -> None:
    target = await _upload.resolve_target("https://10.0.0.1/a?b=c%20d", [("X-A", "")], settings=LogsSettings())
    assert (target.addresses, target.port, target.path) == (("10.0.0.1",), 443, "/a?b=c%20d")
    assert dict(target.headers) == {"x-a": ""}
    plain = await _upload.resolve_target("http://10.0.0.1:81", [], settings=LogsSettings(allow_http=True))
    assert (plain.port, plain.path, plain.authority) == (81, "/", "10.0.0.1:81")
