"""Installed from a wheel, an sdist, a repository and a checkout, the package has all that a service needs."""

import os
import re
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from tests.e2e.installing import BOUND_S, ROOT, install, make_environment

PLACES = (
    ("packaging", "bcd.service"),
    ("packaging", "bcd.sysusers"),
    ("packaging", "better-compute.service"),
    ("docs/examples", "bcd.toml"),
    ("docs/examples", "better-compute.toml"),
)
SHARED = f"from bettercompute.cli import units; print(*(len(units.read_template(name)) for _, name in {PLACES}))"


@pytest.mark.timeout(BOUND_S)
@pytest.mark.long
def test_every_kind_of_installation_has_the_files_of_services(tmp_path: Path) -> None:
    python = make_environment(tmp_path / "an environment", python=sys.executable)
    built = tmp_path / "dist"
    subprocess.run([python, "-m", "hatchling", "build", "-d", built], cwd=ROOT, check=True, capture_output=True)
    [wheel], [sdist] = built.glob("*.whl"), built.glob("*.tar.gz")
    sources = [["--editable", "."], [str(sdist)], [str(wheel)]]
    if (ROOT / ".git").exists():
        sources.insert(0, [f"better-compute @ git+file://{ROOT}"])
    sizes = " ".join(str(len((ROOT / place / name).read_text("utf-8"))) for place, name in PLACES)
    for source in sources:
        install(python, "--no-deps", "--no-build-isolation", "--reinstall", *source)
        found = subprocess.run([python, "-c", SHARED], cwd=tmp_path, check=True, capture_output=True, text=True)
        assert found.stdout.strip() == sizes, source
    check_user_units(python, tmp_path / "a home")


@pytest.mark.long
@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="not a git checkout")
@pytest.mark.parametrize("kind", ["wheel", "git"])
def test_an_installation_has_every_file_and_runs_the_demo_outside_the_checkout(kind: str, tmp_path: Path) -> None:
    python = make_environment(tmp_path / "environment", python=sys.executable)
    source = build_wheel(tmp_path) if kind == "wheel" else f"better-compute @ git+file://{ROOT}"
    install(python, "--no-deps", "--no-build-isolation", str(source))
    [installed] = python.parents[1].glob("lib/*/site-packages")
    tracked = subprocess.check_output(["git", "ls-files"], cwd=ROOT / "src", text=True).splitlines()
    assert [name for name in tracked if not (installed / name).is_file()] == []

    demo = [python.with_name("better-compute"), "dev", "--showcase", "--once"]
    variables = {**os.environ, "PYTHONPATH": "", "PYTHONDONTWRITEBYTECODE": ""}
    printed = subprocess.check_output(demo, cwd=tmp_path, env=variables, text=True)
    assert "/portal/#token=" in printed


@pytest.mark.timeout(BOUND_S)
@pytest.mark.long
def test_the_pages_command_installs_a_newer_build_of_the_same_version(tmp_path: Path) -> None:
    """By the real pip, which leaves a wheel or a repository alone whose version is there already."""
    page = (ROOT / "docs/install/from-source.md").read_text("utf-8")
    [options] = re.findall(r"^/opt/better-compute/bin/pip (install .*--no-deps) \.$", page, re.MULTILINE)
    subprocess.run([sys.executable, "-m", "venv", tmp_path / "env"], check=True, timeout=BOUND_S)
    wheel = build_wheel(tmp_path)
    for content in ("older", "newer"):
        with zipfile.ZipFile(wheel, "a") as archive:
            archive.writestr(f"bettercompute/{content}.py", "")
        subprocess.run([tmp_path / "env/bin/pip", *options.split(), wheel], check=True, capture_output=True)
        subprocess.run([tmp_path / "env/bin/python", "-c", f"import bettercompute.{content}"], cwd=tmp_path, check=True)


def build_wheel(folder: Path) -> Path:
    build = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", folder]
    subprocess.run(build, cwd=ROOT, check=True, capture_output=True)
    [wheel] = folder.glob("*.whl")
    return wheel


def check_user_units(python: Path, home: Path) -> None:
    """Have both commands write units of an ordinary user, and `bcd` read the configuration that came with its own."""
    home.mkdir()
    variables = {"HOME": str(home), "PATH": os.defpath, "PYTHONDONTWRITEBYTECODE": "1"}

    def run(*command: str) -> subprocess.CompletedProcess[str]:
        program = str(python.with_name(command[0]))
        return subprocess.run(
            [program, *command[1:]],
            env=variables,
            cwd=home,
            capture_output=True,
            text=True,
            timeout=BOUND_S,
            check=False,
        )

    for name, command in (("bcd", "install-unit"), ("better-compute", "install-units")):
        done = run(name, command, "--user")
        assert done.returncode == 0, done.stderr
        unit = home / ".config/systemd/user" / f"{name}.service"
        assert str(unit) in done.stdout.splitlines()
        text = unit.read_text("utf-8")
        assert f'ExecStart="{python}" -P -m bettercompute.cli.' in text
        assert f'"{home}/.config/{name}/config.toml"' in text
        assert f"EnvironmentFile=-{home}/.config/{name}/environment" in text
    # Only `serve` needs this library, so only the installation of the units can have compiled it.
    assert list(python.parents[1].glob("lib/*/site-packages/fastapi/__pycache__/*.pyc"))
    status = run("bcd", "status", "--config", str(home / ".config/bcd/config.toml"))
    assert str(home / ".local/state/bcd") in status.stderr + status.stdout
