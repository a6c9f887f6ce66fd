"""Input that is piped to `script` is not dropped in silence, and inherited input is left alone."""

import os
import shlex
import subprocess
import sys

import pytest

from bettercompute.cli import unsent_input
from tests.unit.cli.tunnel_api import PROGRAM


@pytest.fixture
def probe(tmp_path):
    """The module is run by its path, which spares each case the import of the command line."""
    (tmp_path / "probe.py").write_text(
        f"import runpy, sys\nprint(runpy.run_path({unsent_input.__file__!r})['unsent_input'](script=sys.argv[1]).name)"
    )
    (tmp_path / "nodes").write_text("a\nb\n")
    return [sys.executable, "-S", str(tmp_path / "probe.py")]


@pytest.mark.parametrize("shell", ["bash", "dash"])
@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("echo new | PROBE x", "CERTAIN"),
        ("PROBE x < nodes", "CERTAIN"),
        ("echo new | timeout 60 PROBE x", "CERTAIN"),
        ("mkfifo late; cat late | { exec PROBE x 3> late; }", "CERTAIN"),
        ("PROBE x <<END\nnew\nEND", {"bash": "CERTAIN", "dash": "POSSIBLE"}),
        ("PROBE /dev/stdin < nodes", "NONE"),
        ("PROBE x < /dev/null", "NONE"),
        ("PROBE x <&-", "NONE"),
        ("while read -r node; do PROBE $node; done < nodes", "NONE NONE"),
        ("cat nodes | while read -r node; do timeout 60 PROBE $node; done", "NONE NONE"),
        ("PROBE x; cat", "NONE inherited"),
    ],
)
def test_whose_input_it_is(probe, tmp_path, shell, line, expected):
    script = line.replace("PROBE", shlex.join(probe)) + "\nexit"
    ended = subprocess.run(
        [shell, "-c", script], input="inherited", cwd=tmp_path, capture_output=True, text=True, check=True
    )
    assert ended.stdout.split() == (expected[shell] if isinstance(expected, dict) else expected).split()


@pytest.mark.parametrize("closed", [False, True])
def test_the_empty_pipe_of_a_runner_is_no_input(probe, closed):
    with subprocess.Popen([*probe, "x"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        if closed:
            process.stdin.close()
        assert process.stdout.read() == b"NONE\n"


def test_script_refuses_piped_input_before_it_asks_the_api(tmp_path):
    ended = subprocess.run(
        [*PROGRAM, "script", "web-7", "--", "tee", "app.conf"],
        input="new",
        env={"PATH": os.environ["PATH"], "HOME": str(tmp_path), "BETTER_COMPUTE_API": "no address"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert ended.returncode == 2
    assert "--input -" in ended.stderr
