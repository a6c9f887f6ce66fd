"""Both programs name their commit beside their version, in a checkout and when they are built from one."""

import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from bettercompute import __version__

ROOT = Path(__file__).parents[2]


def output(*command, cwd=ROOT):
    return subprocess.run(command, cwd=cwd, capture_output=True, text=True, check=True).stdout


@pytest.fixture
def expected():
    if not (ROOT / ".git").exists():
        pytest.skip("this is not a git checkout")
    return f"{__version__} (commit {output('git', 'rev-parse', 'HEAD')[:8]})\n"


def test_a_checkout_names_its_commit(expected):
    assert output(sys.executable, "-m", "bettercompute.cli.better_compute", "--version") == expected


@pytest.mark.long
def test_a_wheel_names_the_commit_that_it_was_built_from(expected, tmp_path):
    output(sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", tmp_path)
    with zipfile.ZipFile(tmp_path / f"better_compute-{__version__}-py3-none-any.whl") as wheel:
        wheel.extractall(tmp_path)
    assert output(sys.executable, "-m", "bettercompute.cli.bcd", "--version", cwd=tmp_path) == expected
