"""What the restore of a continuous backup prints."""

from tests.e2e.server_machines import Machine


def test_a_restore_prints_no_log_line_and_ends_with_the_next_step(tmp_path, capfd):
    old, new, target = Machine(tmp_path / "old"), Machine(tmp_path / "new"), tmp_path / "target"
    old.start()
    try:
        assert old.db("continuous", "enable", target, "--interval", 1).returncode == 0
        old.await_upload()
    finally:
        old.end("stop")
    done = new.db("continuous", "restore", target)
    assert done.returncode == 0, done.stderr
    assert "timeline" not in done.stdout + done.stderr + "".join(capfd.readouterr())
    assert "another configuration" in done.stderr
    assert done.stderr.splitlines()[-1].startswith("Next: ")
