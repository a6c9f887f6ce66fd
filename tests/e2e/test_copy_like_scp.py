"""`cp` and the real scp make the same copy, and leave the same."""

import subprocess

import pytest

from tests.e2e.sshd import running_sshd
from tests.ports import free_port
from tests.unit.cli.test_copy import copy
from tests.unit.cli.test_copy_targets import awkward_source, awkward_target, state
from tests.unit.cli.tunnel_api import tunnel_api


@pytest.mark.parametrize("to_node", [False, True])
def test_the_files_end_the_same(tmp_path, to_node):
    awkward_source(tmp_path / "app")
    for name in ("ours", "theirs"):
        awkward_target(tmp_path / name / "app", top_has_list=False)

    def places(host, name):
        source, target = tmp_path / "app", tmp_path / name
        return (source, f"{host}:{target}") if to_node else (f"{host}:{source}", target)

    port = free_port()
    with running_sshd(tmp_path, port=port) as keys, tunnel_api() as api:
        (tmp_path / "config").write_text(f"{keys}Port {port}\nStrictHostKeyChecking no\n")
        subprocess.run(["scp", "-qrF", tmp_path / "config", *places("127.0.0.1", "theirs")], check=True)
        assert copy(api, tmp_path, "-r", *places("web-7", "ours")).stderr == ""
    # Over SFTP, scp sets the modes of new folders itself, without the umask.
    ours, theirs = (
        {name: entry for name, entry in state(tmp_path / side).items() if (tmp_path / side / name).is_file()}
        for side in ("ours", "theirs")
    )
    assert ours == theirs
