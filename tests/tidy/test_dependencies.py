"""Libraries whose internals we use are capped at the minor version that the lock tests."""

import re
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
LOCK = (ROOT / "requirements/runtime.lock").read_text()


@pytest.mark.parametrize("name", ["h2", "uvicorn"])
def test_no_untested_minor_version_is_allowed(name):
    major, minor = re.search(rf"^{name}==(\d+)\.(\d+)", LOCK, re.MULTILINE).groups()
    ranges = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    [allowed] = [one for one in ranges if one.startswith(f"{name}>=")]
    assert allowed.endswith(f",<{major}.{int(minor) + 1}")


def test_installation_scripts_find_the_lock_at_the_top():
    assert (ROOT / "requirements.lock").read_text() == LOCK
