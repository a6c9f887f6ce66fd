"""Where the file of a script lies, and who can use it."""

import errno
import os
import subprocess
import tempfile
from pathlib import Path

import pytest

from bettercompute.daemon import script_files
from bettercompute.daemon.access import HostUser
from bettercompute.daemon.script_files import remove_leftover_scripts, script_file

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root becomes another user")
UID, GID = 54321, 54320


@pytest.fixture
def shared(monkeypatch):
    """The only place that takes a script, apart from the state folder."""
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        place = Path(name)
        place.chmod(0o1777)
        monkeypatch.setattr(script_files, "_ROOT_PLACES", (place / "missing",))
        monkeypatch.setattr(script_files, "_SHARED_PLACES", (place,))
        yield place


def account(uid):
    return HostUser(name="trainer", uid=uid, gid=GID, groups=(GID,), home="/", shell="/bin/sh")


def may(uid, *argv):
    return subprocess.run(argv, user=uid, group=GID, extra_groups=(), capture_output=True, check=False).returncode == 0


def test_its_user_cannot_write_to_it_and_his_group_cannot_read_it(shared, tmp_path):
    with script_file(b"true", user=account(UID), state_dir=tmp_path) as path:
        assert may(UID, "sh", path)
        assert not may(UID, "chmod", "u+w", path)
        assert not may(UID, "test", "-w", path)
        assert not may(UID + 1, "cat", path)


def test_without_acls_it_belongs_to_its_user(shared, tmp_path, monkeypatch):
    def unsupported(*_):
        raise OSError(errno.EOPNOTSUPP, "Operation not supported")

    monkeypatch.setattr(os, "setxattr", unsupported)
    with script_file(b"true", user=account(UID), state_dir=tmp_path) as path:
        assert may(UID, "sh", path)
        assert not may(UID + 1, "cat", path)


def test_that_of_root_never_lies_below_a_folder_that_others_can_write_to(shared, tmp_path):
    with script_file(b"true", user=account(0), state_dir=tmp_path) as path:
        assert path.parent.parent == tmp_path
        remove_leftover_scripts(tmp_path)
        assert not path.parent.exists()
