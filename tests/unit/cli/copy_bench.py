"""Run `better-compute cp` as a process, against a node that is a local folder."""

from __future__ import annotations

import functools
import io
import os
import shutil
import struct
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from bettercompute.cli import copy_upload
from bettercompute.cli.copy_exchange import CopyProgress
from tests.polling import poll
from tests.unit.cli.tunnel_api import PROGRAM, TunnelApi, tunnel_api

BOUND_S = 60


@pytest.fixture(scope="module")
def served() -> Iterator[TunnelApi]:
    with tunnel_api() as api:
        yield api


@pytest.fixture
def api(served: TunnelApi) -> Iterator[TunnelApi]:
    yield served
    served.cut_after = None


@pytest.fixture
def here(tmp_path: Path) -> Path:
    (tmp_path / "here").mkdir()
    return tmp_path / "here"


@pytest.fixture
def there(tmp_path: Path) -> Path:
    (tmp_path / "there").mkdir()
    return tmp_path / "there"


def copy(api: TunnelApi, here: Path, *arguments: object) -> subprocess.CompletedProcess[str]:
    command = [*PROGRAM, "cp", *map(str, arguments)]
    return subprocess.run(
        command, cwd=here, env=api.environment, capture_output=True, text=True, timeout=BOUND_S, check=False
    )


def tree(folder: Path) -> dict[str, object]:
    """Return everything in a folder: contents, modes and links."""
    return {
        str(path.relative_to(folder)): (
            path.readlink()
            if path.is_symlink()
            else (path.stat().st_mode & 0o777, path.read_bytes() if path.is_file() else None)
        )
        for path in folder.rglob("*")
    }


class Recording(io.BytesIO):
    """Takes the place of a script that is never asked, as in an upload without large files."""

    def request(self, *words):
        self.write(f"{' '.join(words)}\n".encode())

    def flush(self, *, last=False):
        pass


def archive_of(source):
    """Return the input of the node's script."""
    plan = copy_upload.plan_upload([str(source)], "", recursive=True, preserve=False, root=False, user="", why="")
    recording = Recording()
    copy_upload.Delivery(plan, CopyProgress(""))._send(recording)
    return recording.getvalue()


until = functools.partial(poll, timeout_s=BOUND_S, pause_s_max=0.02)


ACCESS, DEFAULT = "system.posix_acl_access", "system.posix_acl_default"


def access_list(*, owner, named, group, others=0):
    """Return the attribute for a list that names the user 1."""
    entries = [(1, owner, -1), (2, named, 1), (4, group, -1), (16, named | group, -1), (32, others, -1)]
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)


def write(folder, files, mode=0o644):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
        (folder / name).chmod(mode)


def shim(folder, name, text):
    """Return an environment in which a shell script stands before the program `name`."""
    write(folder, {f"bin/{name}": f'#!/bin/sh\n{text}\nexec {shutil.which(name)} "$@"\n'}, 0o755)
    return {"PATH": f"{folder}/bin:{os.environ['PATH']}"}
