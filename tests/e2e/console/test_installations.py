"""Which installations have the browser's terminal. Each begins with a fresh clone of the last commit."""

from __future__ import annotations

import contextlib
import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from bettercompute.console.app import WEB
from tests.e2e.conftest import dev_stack
from tests.e2e.console.conftest import sign_in
from tests.e2e.installing import BOUND_S, ROOT, install, make_environment

pytestmark = [pytest.mark.foreign, pytest.mark.skipif(not (ROOT / ".git").exists(), reason="not a git checkout")]

TERMINAL = (WEB / "terminal").relative_to(ROOT)


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    subprocess.run(["git", "clone", "--quiet", ROOT, tmp_path / "clone"], check=True, timeout=BOUND_S)
    return tmp_path / "clone"


def run(*command: str, folder: Path, **variables: str) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "PYTHON": sys.executable, **variables}
    return subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, timeout=BOUND_S, check=False
    )


@contextlib.contextmanager
def terminal_of(source: str, page: Page, folder: Path) -> Iterator[str]:
    """Install beside the runtime lock, open the fleet and then the terminal of a node, and give the node's id."""
    python = make_environment(folder / "environment", python=sys.executable)
    install(python, "--no-deps", "--no-build-isolation", source)
    program = (str(python.with_name("better-compute")),)
    with dev_stack("--nodes", "1", program=program) as stack:
        sign_in(page, stack)
        expect(page.get_by_text("1 node is connected")).to_be_visible()
        [node] = stack.client.pages("/v1/nodes")
        page.goto(f"{stack.ready['api']}/console/terminal?node={node['node_id']}")
        yield node["node_id"]


@pytest.mark.long
def test_the_wheel_of_make_has_the_terminal(clone: Path, page: Page, tmp_path: Path) -> None:
    made = run("make", "wheel", folder=clone)
    assert made.returncode == 0, made.stderr
    assert run("git", "status", "--porcelain", folder=clone).stdout == ""
    [wheel] = clone.glob("dist/*.whl")
    with terminal_of(str(wheel), page, tmp_path):
        expect(page.get_by_role("status")).to_have_text("live")
        page.keyboard.type("unset HISTFILE; echo sum$((20+22))\n")
        expect(page.get_by_role("main")).to_contain_text("sum42")


@pytest.mark.long
def test_an_installation_from_git_says_what_is_missing(clone: Path, page: Page, tmp_path: Path) -> None:
    with terminal_of(f"better-compute @ git+file://{clone}", page, tmp_path) as node:
        expect(page.get_by_role("alert")).to_have_text(
            f"This installation has no terminal for the browser; better-compute exec -it {node} opens the same one."
        )


@pytest.mark.long
def test_without_a_registry_the_demo_works_and_no_wheel_is_made(clone: Path) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        away = {"NPM_CONFIG_REGISTRY": f"http://127.0.0.1:{closed.getsockname()[1]}"}
        demo = run("make", "demo", "ONCE=1", folder=clone, **away)
        wheel = run("make", "wheel", folder=clone, **away)
        without_npm = run(".venv/bin/python", "packaging/fetch-terminal", folder=clone, PATH="", **away)
    assert demo.returncode == 0, demo.stderr
    assert "No terminal for the browser" in demo.stderr
    assert wheel.returncode != 0
    assert not (clone / "dist").exists()
    assert "No terminal for the browser: deno failed" in without_npm.stderr


def test_a_file_with_another_hash_is_not_taken(tmp_path: Path) -> None:
    (tmp_path / "packaging").mkdir()
    script = shutil.copy(ROOT / "packaging/fetch-terminal", tmp_path / "packaging")
    npm = tmp_path / "npm"
    npm.write_text("#!/bin/sh\nmkdir -p node_modules/@xterm/xterm && echo other > node_modules/@xterm/xterm/LICENSE\n")
    npm.chmod(0o755)
    done = run(sys.executable, script, folder=tmp_path, PATH=f"{tmp_path}:{os.defpath}")
    assert done.returncode == 1
    assert "xterm/LICENSE does not have the expected SHA-256" in done.stderr
    assert not (tmp_path / TERMINAL).exists()
