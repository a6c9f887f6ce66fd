"""Environments of their own for tests: made from the lock by uv, which has the packages from `make setup`."""

import os
import subprocess
import sysconfig
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
UV = Path(sysconfig.get_path("scripts")) / "uv"
BOUND_S = 300


def install(python: Path, *what: str) -> None:
    """Install by uv, from its cache if that has everything; skip the test where no package can be had."""
    command = [str(UV), "pip", "install", "--quiet", "--python", str(python), *what]
    environment = {name: value for name, value in os.environ.items() if name != "VIRTUAL_ENV"}
    for mode in (["--offline"], []):
        done = subprocess.run(
            [*command, *mode], check=False, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=BOUND_S
        )
        if done.returncode == 0:
            return
    pytest.skip(f"the packages cannot be had for {python}: {done.stderr.strip()[-400:]}")


def make_environment(folder: Path, *, python: str, lock: str = "requirements/runtime.lock") -> Path:
    """Make an environment with the packages of a lock, and return its Python."""
    subprocess.run([python, "-m", "venv", "--without-pip", str(folder)], check=True, timeout=BOUND_S)
    install(folder / "bin/python", "--require-hashes", "-r", lock)
    return folder / "bin/python"


def skip_unless_it_runs(*command: str) -> None:
    """Skip the test, with the reason, where this machine or this user cannot run a command."""
    try:
        subprocess.run(command, check=True, capture_output=True, text=True, timeout=BOUND_S)
    except (OSError, subprocess.CalledProcessError) as error:
        pytest.skip(f"{command[0]} cannot be used here: {getattr(error, 'stderr', error)}")
