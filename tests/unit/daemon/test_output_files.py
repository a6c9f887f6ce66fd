"""The files in which a node keeps long output, and the command that reads them."""

from __future__ import annotations

import hashlib
import os

import pytest

from bettercompute.daemon import output_files
from bettercompute.daemon.output_files import OutputFile, OutputFiles
from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_OUTPUT_BYTES, OUTPUT_KEPT_MS, OUTPUT_PIECE_BYTES

LIMIT = 2 * OUTPUT_PIECE_BYTES + 5


async def kept(files, data):
    file = OutputFile(files.path("c", stderr=False))
    for start in range(0, len(data), 60_001):
        await file.add(data[start : start + 60_001])
    await file.add(b"")
    return await file.finish()


@pytest.mark.parametrize("size", [MAX_OUTPUT_BYTES + 1, OUTPUT_PIECE_BYTES, LIMIT, LIMIT + 1])
async def test_the_beginning_is_kept_with_a_hash_for_each_chunk(tmp_path, monkeypatch, size):
    monkeypatch.setattr(output_files, "MAX_KEPT_OUTPUT_BYTES", LIMIT)
    files, data = OutputFiles(tmp_path), os.urandom(size)
    output = await kept(files, data)
    pieces = [files.read_piece("c", stderr=False, number=number) for number in range(len(output.piece_sha256))]
    assert b"".join(pieces) == data[:LIMIT]
    assert [hashlib.sha256(piece).digest() for piece in pieces] == output.piece_sha256
    assert (output.kept_bytes, output.cut_by) == (min(size, LIMIT), "limit" if size > LIMIT else "")


async def test_short_output_and_a_short_disk_leave_no_file(tmp_path, monkeypatch):
    files = OutputFiles(tmp_path)
    assert await kept(files, bytes(MAX_OUTPUT_BYTES)) == messages.ScriptOutput(data=bytes(MAX_OUTPUT_BYTES))
    monkeypatch.setattr(output_files, "DISK_FREE_BYTES_MIN", 1 << 62)
    output = await kept(files, bytes(LIMIT))
    assert (output.cut_by, output.kept_bytes, output.dropped_bytes) == ("disk", 0, LIMIT - MAX_OUTPUT_BYTES)
    assert not files.path("c", stderr=False).exists()


def test_old_files_go_and_so_do_the_oldest_of_too_many(tmp_path, monkeypatch):
    files = OutputFiles(tmp_path)
    (tmp_path / "output").mkdir()
    for second in range(1, 5):
        path = files.path(f"../{second}", stderr=False)
        path.write_bytes(bytes(OUTPUT_PIECE_BYTES))
        os.utime(path, (second, second))

    def left():
        return sorted(int(path.stat().st_mtime) for path in (tmp_path / "output").iterdir())

    files.prune(now_ms=OUTPUT_KEPT_MS + 1_500)
    assert left() == [2, 3, 4]
    monkeypatch.setattr(output_files, "FOLDER_BYTES_MAX", 2 * OUTPUT_PIECE_BYTES)
    files.prune(now_ms=0)
    assert left() == [3, 4]
