"""The oldest and the newest Python of this machine run the whole product once, and a quick part of the tests."""

import glob
import os
import pwd
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest

from tests.e2e.installing import BOUND_S, ROOT, install, make_environment

OLDEST = (3, 11)  # as pyproject.toml claims
HOME = pwd.getpwuid(os.getuid()).pw_dir  # the variable names the tests' own
# Beside those in the PATH: pyenv's, uv's, and those of hosted runners.
ELSEWHERE = (
    f"{HOME}/.pyenv/versions/*/bin/python3",
    f"{HOME}/.local/share/uv/python/*/bin/python3",
    "/opt/hostedtoolcache/Python/*/*/bin/python3",
)
TEST_PACKAGES = ("hypothesis", "pytest", "pytest-asyncio", "pytest-timeout")
# The command line, and the simulator with its own event loop, which each Python's asyncio may upset.
QUICK = ("tests/unit/cli/test_mistakes.py", "tests/unit/cli/test_sim.py")
VERSION = "import sys, venv; print(*sys.version_info[:3], sys.version_info.releaselevel)"


@cache
def pythons() -> dict[tuple[int, ...], str]:
    """Return the released Pythons here that we claim to run on, by their versions."""
    patterns = [f"{folder}/python3*" for folder in os.get_exec_path()] + list(ELSEWHERE)
    found = {}
    for path in {path for pattern in patterns for path in glob.glob(pattern)}:  # noqa: PTH207
        if not Path(path).name.removeprefix("python3").strip(".0123456789"):
            asked = subprocess.run([path, "-c", VERSION], capture_output=True, text=True, timeout=30, check=False)
            *numbers, level = asked.stdout.split() or ["0", "none"]
            if (version := tuple(map(int, numbers))) >= OLDEST and level == "final":
                found.setdefault(version, path)
    return found


@pytest.mark.long
@pytest.mark.timeout(2 * BOUND_S)
@pytest.mark.parametrize("which", [min, max], ids=["oldest", "newest"])
def test_the_product_runs_on_python(which, tmp_path: Path) -> None:
    version = which(pythons())
    if version == sys.version_info[:3]:
        pytest.skip(f"every other test runs on it: {'.'.join(map(str, version))}")
    python = make_environment(tmp_path / "environment", python=pythons()[version])
    install(python, "--constraint", "requirements/dev.lock", "--no-verify-hashes", *TEST_PACKAGES)
    install(python, "--no-deps", "--no-build-isolation", "--editable", ".")
    for command in (
        ["bettercompute.cli.better_compute", "dev", "--nodes", "1", "--once"],
        ["pytest", "-q", "-p", "no:cacheprovider", *QUICK],
    ):
        done = subprocess.run(
            [python, "-m", *command],
            cwd=ROOT,
            # Several processes compile the same. An inherited --basetemp would empty the outer run's folder.
            env={**os.environ, "PYTHONDONTWRITEBYTECODE": "", "PYTEST_ADDOPTS": ""},
            capture_output=True,
            text=True,
            timeout=BOUND_S,
            check=False,
        )
        assert done.returncode == 0, f"Python {version}: {done.stdout[-4000:]}\n{done.stderr[-2000:]}"
