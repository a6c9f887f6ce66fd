"""Tests have a HOME of their own: they neither find the developer's fleet nor write into the developer's files."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path

import pytest

# Where the programs look when no configuration is named.
INSTALLED = {
    "/etc/better-compute/config.toml": ("cli.config_file.INSTALLED", "api_access.profile._INSTALLED"),
    "/etc/bcd/config.toml": ("cli.bcd.DEFAULT_CONFIG", "daemon.launcher.DEFAULT_CONFIG", "daemon.config.DEFAULT_PATH"),
}


def pytest_configure(config: pytest.Config) -> None:
    home = Path.home()
    caches = Path(os.environ.get("XDG_CACHE_HOME") or home / ".cache")
    configs = Path(os.environ.get("XDG_CONFIG_HOME") or home / ".config")
    # Tests that install need the packages of `make setup` and the developer's mirrors; git needs `safe.directory`.
    for name, path in {
        "UV_CACHE_DIR": caches / "uv",
        "UV_CONFIG_FILE": configs / "uv/uv.toml",
        "PIP_CONFIG_FILE": configs / "pip/pip.conf",
        "CONDARC": home / ".condarc",
        "GIT_CONFIG_GLOBAL": home / ".gitconfig",
    }.items():
        if path.exists():
            os.environ.setdefault(name, str(path))
    for name in [name for name in os.environ if name.startswith(("XDG_", "BETTER_COMPUTE_"))]:
        del os.environ[name]
    own = tempfile.TemporaryDirectory(prefix="bc-home-", ignore_cleanup_errors=True)
    config.add_cleanup(own.cleanup)
    os.environ["HOME"] = own.name


@pytest.fixture(autouse=True, scope="session")
def no_installation():
    """Keep commands that run in this process away from a server or a node that is installed on this machine."""
    with pytest.MonkeyPatch.context() as patch:
        for file, names in INSTALLED.items():
            for name in names if Path(file).parent.exists() else ():
                patch.setattr(f"bettercompute.{name}", Path(f"{Path.home()}{file}"))
        yield
