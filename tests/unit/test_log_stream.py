"""A log that cannot be written costs its lines, and nothing else."""

from __future__ import annotations

import fcntl
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from bettercompute.logs import stream as logs_stream

# Logs by each way there is, then says on standard output that it still runs. Opens a file, which must not become number
# 2.
PROGRAM = """
import logging, os, sys, warnings
from pathlib import Path
import structlog
from bettercompute.{package} import logs
{set_up}
opened = open({file!r}, "w")
structlog.get_logger().warning("by structlog")
logging.getLogger("uvicorn.error").error("by logging")
warnings.warn("by warnings")
print("by print", file=sys.stderr, flush=True)
sys.stderr.write("no end of line")
print("runs", flush=True)
"""
SET_UPS = {
    "daemon": "from bettercompute.daemon.config import LogSettings; logs.set_up(LogSettings())",
    "server": "logs.configure()",
}


@pytest.mark.parametrize("where", [">/dev/full", "| true", ">&-"])
@pytest.mark.parametrize("package", SET_UPS)
def test_a_process_goes_on_whose_log_cannot_be_written(tmp_path: Path, package: str, where: str) -> None:
    file = tmp_path / "file"
    (tmp_path / "program.py").write_text(
        PROGRAM.format(package=package, set_up=SET_UPS[package], file=str(file)), encoding="utf-8"
    )
    # `3>&1`: standard output stays ours while standard error goes elsewhere.
    shell = {
        ">/dev/full": '"$0" "$1" 2>/dev/full',
        "| true": '{ "$0" "$1" 2>&1 >&3 3>&- | true; exit ${PIPESTATUS[0]}; } 3>&1',
        ">&-": '"$0" "$1" 2>&-',
    }[where]
    done = subprocess.run(
        ["/bin/bash", "-c", shell, sys.executable, str(tmp_path / "program.py")],
        capture_output=True,
        check=False,
    )
    assert (done.returncode, done.stdout) == (0, b"runs\n"), done.stderr.decode()
    assert file.read_bytes() == b""


def test_a_reader_that_stalls_is_not_waited_for_and_hears_what_it_missed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logs_stream, "STALLED_MS", 1)
    reader, writer = os.pipe()
    try:
        fcntl.fcntl(writer, fcntl.F_SETPIPE_SZ, 4_096)
        stream = logs_stream.text_stream(writer)
        stream.write("x" * 4_095 + "\n")
        for _ in range(3):
            stream.write("lost\n")
        assert os.read(reader, 10_000) == b"x" * 4_095 + b"\n"
        stream.write("heard \udce9\n")
        told, heard = os.read(reader, 10_000).splitlines()
        assert b'"lost": 3' in told
        assert heard == b"heard \\udce9"
    finally:
        os.close(reader)
        os.close(writer)


def test_a_line_that_is_cut_does_not_spoil_the_next(monkeypatch):
    monkeypatch.setattr(logs_stream, "STALLED_MS", 1)
    reader, writer = os.pipe()
    try:
        fcntl.fcntl(writer, fcntl.F_SETPIPE_SZ, 4_096)
        stream = logs_stream.text_stream(writer)
        stream.write("x" * 5_000 + "\n")
        written = os.read(reader, 10_000)
        stream.write("next\n")
        cut, report, following = (written + os.read(reader, 10_000)).splitlines()
        assert (cut, json.loads(report)["lost"], following) == (b"x" * 4_096, 1, b"next")
    finally:
        os.close(reader)
        os.close(writer)
