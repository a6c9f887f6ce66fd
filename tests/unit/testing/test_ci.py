"""The workflows run all that a plain `.ci/run` does, and each of their calls reaches the right target of make."""

import json
import os
import re
import shutil
import subprocess

import pytest

from tests import release_check
from tests.suites import SLICES, TESTS, parse_slice

ROOT = TESTS.parent
README = "fresh make --no-print-directory --jobs 1 demo test ONCE=1"
MAKE = "make --no-print-directory --jobs 1"


@pytest.fixture
def run(tmp_path):
    """Run a copy of the script where all is installed, and where `make` and `fresh` only print their arguments."""
    folder = tmp_path / ".ci"
    folder.mkdir()
    shutil.copy(ROOT / ".ci/run", folder)
    scripts = dict.fromkeys(("make", "fresh"), 'echo "${0##*/} $*"')
    scripts |= dict.fromkeys(("dpkg-query", "apt-get", "micromamba"), "echo installed")
    for name, script in scripts.items():
        (folder / name).write_text(f"#!/bin/sh\n{script}\n")
        (folder / name).chmod(0o755)

    def run(arguments, path=f"{folder}:{os.defpath}"):
        command, environment = [folder / "run", *arguments.split()], {"PATH": str(path)}
        return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)

    return run


@pytest.mark.parametrize(
    ("arguments", "commands"),
    [
        ("", [README, f"{MAKE} test-skipped test-system"]),
        ("quick", [README, f"{MAKE} test-skipped"]),
        ("system", [f"{MAKE} test-system ALL=1"]),
        ("system 4/4", [f"{MAKE} test-system SLICE=4/4 ALL=1"]),
        ("long 10", [f"{MAKE} test-long SLICE=10"]),
        ("search", [f"{MAKE} test-search"]),
        ("packages", [f"{MAKE} release"]),
        ("release", [f"{MAKE} release-check"]),
        ("release tpm,ceph", [f"{MAKE} release-check ONLY=tpm,ceph"]),
    ],
)
def test_arguments_choose_the_targets(run, arguments, commands):
    done = run(arguments)
    assert (done.returncode, done.stdout.splitlines()) == (0, commands), done.stderr


@pytest.mark.parametrize(
    "arguments", ["all", "quick 1", "long 0", "long 11", "system 5/4", "system 1 2", "release a b"]
)
def test_wrong_arguments_run_nothing(run, arguments):
    done = run(arguments)
    assert (done.returncode, done.stdout) == (2, "")
    assert done.stderr.startswith(".ci/run: ")


@pytest.mark.parametrize("has_node", [False, True])
def test_a_machine_without_node_gets_the_version_that_the_tests_ask_for(run, tmp_path, has_node):
    wanted = json.loads((TESTS / "e2e/generated/package.json").read_text())["engines"]["node"].removeprefix(">=")
    folder = tmp_path / ".ci"
    (folder / "micromamba").write_text(f'#!/bin/sh\necho "$@" > {tmp_path}/created\n')
    # This machine's own Node.js must not be on the PATH.
    for name in ("bash", "dirname", "timeout"):
        (folder / name).symlink_to(shutil.which(name))
    if has_node:
        (folder / "node").symlink_to(folder / "make")
    assert run("system", path=folder).returncode == 0
    assert (f"nodejs={wanted}" in (tmp_path / "created").read_text().split()) != has_node


def matrix(workflow, name):
    [values] = re.findall(rf"(?m)^ +{name}: \[(.*)\]$", (ROOT / ".github/workflows" / workflow).read_text())
    return values.split(", ")


@pytest.mark.parametrize(("workflow", "count"), [("ci.yml", 4), ("nightly.yml", SLICES)])
def test_a_workflow_leaves_no_slice_out(workflow, count):
    assert list(map(parse_slice, matrix(workflow, "slice"))) == [(number + 1, count) for number in range(count)]


def test_the_nightly_steps_exist(monkeypatch):
    monkeypatch.setattr(release_check, "git", lambda *_: "latest")
    assert set(matrix("nightly.yml", "step")) <= {step.name for step in release_check.release_steps()}
