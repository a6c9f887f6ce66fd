"""The product on other Pythons than the tests' own: the one that the packages bring, and each that we claim.

They come from conda-forge, so the result does not depend on what this machine has.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests import packaged_python
from tests.e2e.installing import ROOT, install, make_environment, skip_unless_it_runs
from tests.packaged_python import BUILD

CLAIMED = re.findall(r"Programming Language :: Python :: (3\.\d+)", (ROOT / "pyproject.toml").read_text("utf-8"))
BREADTH = (
    # Each capability with real processes.
    "tests/smoke",
    # The models of every route, a request to each, and a success of each that customers have.
    "tests/unit/api/test_document.py",
    "tests/unit/api/test_route_access.py",
    "tests/instances/greedy/test_greedy_customer.py",
    # The options of every command.
    "tests/unit/cli/test_grammar.py",
    "tests/unit/cli/test_mistakes.py",
    # The simulator has its own event loop, which each Python's asyncio may upset.
    "tests/unit/cli/test_sim.py",
)


def fetch(version: str, folder: Path) -> Path:
    """Return a Python of this version. That of the packages is their locked build, without what they leave out."""
    skip_unless_it_runs("micromamba", "--version")
    if version == BUILD["PYTHON"]:
        return packaged_python.fetch(folder / "packaged")
    BUILD["micromamba_create"]("--quiet", "--no-pyc", "--prefix", folder / "conda", f"python={version}")
    return folder / "conda/bin/python3"


def run_tests(version: str, folder: Path, *arguments: str) -> None:
    """Run pytest on this Python, with the locked dependencies."""
    python = make_environment(folder / "environment", python=str(fetch(version, folder)), lock="requirements/dev.lock")
    install(python, "--no-deps", "--no-build-isolation", "--editable", ".")
    done = subprocess.run(
        [python, "-m", "pytest", "-q", "--tb=short", "--show-capture=no", "-p", "no:cacheprovider", *arguments],
        cwd=ROOT,
        # Several processes compile the same. An inherited --basetemp would empty the outer run's folder.
        env={**os.environ, "PYTHONDONTWRITEBYTECODE": "", "PYTEST_ADDOPTS": ""},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, f"Python {version}: {done.stdout[-8000:]}\n{done.stderr[-2000:]}"


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_make_test_passes_on_the_python_of_the_packages(tmp_path):
    run_tests(BUILD["PYTHON"], tmp_path, "--suite", "quick")


@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("version", CLAIMED)
def test_routes_and_commands_work_on_python(version, tmp_path):
    if sys.version.startswith(f"{version}."):
        pytest.skip(f"every other test runs on it: {version}")
    run_tests(version, tmp_path, *BREADTH)


def test_pydantic_gets_only_functions_of_our_own():
    """It calls them by their signature. A built-in has none on one Python, and one that it refuses on the next."""
    for path in (ROOT / "src").rglob("*.py"):
        source = path.read_text("utf-8")
        for given in re.findall(r"\b(?:After|Before|Plain|Wrap)(?:Serializer|Validator)\(\s*([^\s,)]+)", source):
            assert given == "lambda" or f"def {given}(" in source, f"{path}: call {given} from a lambda"
