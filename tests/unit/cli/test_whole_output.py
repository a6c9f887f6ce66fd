"""Downloads of output that break off, or that cannot be whole."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from bettercompute.cli import whole_output
from bettercompute.errors import Unavailable
from bettercompute.protocol.statuses import Reason, refuse
from tests.unit.cli.command_samples import ended


def saved(tmp_path, command):
    problems = whole_output.OutputFolder(tmp_path, lambda: None).save([command])
    return problems.get(command["id"]), {path.name: path.read_bytes() for path in tmp_path.iterdir()}


def test_a_download_resumes_where_it_broke_off(tmp_path, monkeypatch):
    def download(*_, from_offset, accepts_partial):
        yield b"abcdef"[from_offset : from_offset + 2]
        if from_offset < 4:
            raise Unavailable("gone", reason="node-away")

    monkeypatch.setattr(whole_output, "_download", download)
    monkeypatch.setattr(whole_output, "RETRY_S_MIN", 0)
    assert saved(tmp_path, ended("n1", b"ef", dropped=4)) == (None, {"n1.stdout": b"abcdef", "n1.stderr": b""})


def test_the_tail_of_an_old_daemon_never_passes_for_the_whole(tmp_path, monkeypatch):
    def download(*_, from_offset, accepts_partial):
        if not accepts_partial:
            raise refuse(Reason.CONFLICT, "upgrade it")
        yield b"ef"

    monkeypatch.setattr(whole_output, "_download", download)
    (tmp_path / "n1.stdout").write_bytes(b"of an earlier run")
    files = {"n1.stdout.partial": b"ef", "n1.stderr": b""}
    assert saved(tmp_path, ended("n1", b"ef", dropped=4)) == ("upgrade it", files)


@pytest.mark.parametrize("node_id", ["../n1", "/n1"])
def test_no_name_leaves_the_folder(tmp_path, node_id):
    assert sorted(saved(tmp_path, ended(node_id, b"a"))[1].values()) == [b"", b"a"]


@pytest.mark.parametrize(
    ("reasons", "is_whole"), [(["output-in-transit"], True), (["output-in-transit", "node-away"], False)]
)
def test_a_slow_link_is_waited_for_but_not_a_node_that_never_sends(tmp_path, monkeypatch, reasons, is_whole):
    answers = reasons * 50

    def download(*_, **__):
        if answers:
            raise Unavailable("ask again", reason=answers.pop(0))
        yield b"abcdef"

    monkeypatch.setattr(whole_output, "_download", download)
    monkeypatch.setattr(whole_output, "time", SimpleNamespace(monotonic=lambda: -20 * len(answers), sleep=bool))
    problem, files = saved(tmp_path, ended("n1", b"ef", dropped=4))
    assert (problem is None, "n1.stdout" in files) == (is_whole, is_whole)
