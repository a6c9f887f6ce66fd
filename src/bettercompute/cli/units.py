"""Install this program as a systemd service: unit, folders, initial configuration and byte code.

Both `better-compute` and `bcd` use this module, so it imports neither.

The program is installed in one of three ways: in a Python environment, from a *release* (a self-contained archive with
its own Python), or from a *package* (a .deb or .rpm of a release).
"""

from __future__ import annotations

import os
import pwd
import re
import shutil
import subprocess
import sys
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from importlib import resources
from pathlib import Path
from typing import Final

from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.system import environment
from bettercompute.text.files import toml_string

# Directives that only system units support or need.
_SYSTEM_ONLY: Final = re.compile(
    r"(Wants|After|User|StateDirectory\w*|Protect\w+|MemoryMax|TasksMax|LimitNOFILE|OOMScoreAdjust|Ambient\w+)="
)
# Folders that `ProtectHome=yes` hides from a service.
_HOMES: Final = tuple(map(Path, ("/home", "/root", "/run/user")))
_IMPORT_ALL: Final = """
import importlib, pkgutil, bettercompute
for module in pkgutil.walk_packages(bettercompute.__path__, "bettercompute."):
    importlib.import_module(module.name)
"""
INITIAL_ENVIRONMENT: Final = "# Environment variables for the service.\n#HTTPS_PROXY=http://proxy.example:3128\n"
_NEEDS_NO_QUOTES: Final = re.compile(r"[\w@:+,./-]+", re.ASCII)


@dataclass(frozen=True, slots=True)
class ServicePaths:
    """Where systemd and a service look for their files."""

    units: Path
    config: Path
    state: Path
    per_user: bool  # run by a user's systemd instance, not the system's

    @property
    def systemctl(self) -> str:
        """The command that controls these units."""
        return "systemctl --user" if self.per_user else "systemctl"


def service_paths(name: str, *, per_user: bool, config: Path | None, variables: Mapping[str, str]) -> ServicePaths:
    """Return the system's folders, or with `per_user` the current user's. `config` overrides the config file."""
    config = config and config.absolute()
    if not per_user:
        return ServicePaths(
            units=Path("/etc/systemd/system"),
            config=config or Path("/etc", name, "config.toml"),
            state=Path("/var/lib", name),
            per_user=False,
        )
    home = Path(variables.get("HOME") or Path.home())
    configs = Path(variables.get("XDG_CONFIG_HOME") or home / ".config")
    states = Path(variables.get("XDG_STATE_HOME") or home / ".local/state")
    return ServicePaths(
        units=configs / "systemd/user",
        config=config or configs / name / "config.toml",
        state=states / name,
        per_user=True,
    )


def read_template(name: str) -> str:
    """Return the text of a file in the package's `share` folder, such as a unit or an example configuration."""
    return resources.files("bettercompute").joinpath("share", name).read_text(encoding="utf-8")


def program(name: str) -> Path:
    """Return the path of a program of this installation."""
    if _is_release():
        return Path(sys.prefix).parent / "bin" / name
    return Path(sys.executable).with_name(name)


def unit(name: str, paths: ServicePaths, *, command: Sequence[str], unit_name: str = "") -> str:
    """Return a program's unit file, with this installation's paths. `command` is a module and its arguments."""
    edit = f"{paths.systemctl} edit {unit_name or name}"
    lines = [f"# Written for {sys.prefix}. Reinstalling overwrites this file: customize it with `{edit}`."]
    template = read_template(f"{name}.service")
    for line in template[template.index("[Unit]") :].splitlines():
        if line.startswith("ExecStart="):
            module, *arguments = command
            words = [*_launcher(name, module=module), *arguments, "--config", str(paths.config)]
            lines.append("ExecStart=" + " ".join(map(_quoted, words)))
        elif line.startswith("EnvironmentFile="):
            lines.append("EnvironmentFile=-" + str(_environment_file(paths)).replace("%", "%%"))
        elif paths.per_user and line.startswith("WantedBy="):
            lines.append("WantedBy=default.target")
        elif paths.per_user and (line.startswith("#") or _SYSTEM_ONLY.match(line)):
            continue
        else:
            lines.append(line)
    return "\n".join(lines) + "\n"


def _launcher(name: str, *, module: str) -> list[str]:
    """Return the words of ExecStart that start the program, without its arguments."""
    if _is_package(name):  # with any other path in the unit, the package's next installation would rewrite the unit
        return [f"/usr/bin/{name}"]
    if _is_release():
        return [str(program(name))]
    return [sys.executable, "-P", "-m", module]  # -P: do not import modules from the working directory


def install(name: str, paths: ServicePaths, units: Mapping[str, str], *, user: str = "") -> list[Path]:
    """Write `units` (name to text), and the folders and configuration that they need; return the files written.

    `user` is the account of the service, if not root. It is created if it is missing. An existing configuration is
    kept. Raises `Refused` if this user or this installation cannot have such a service.
    """
    if not paths.per_user and os.geteuid() != 0:
        raise refuse(Reason.INVALID_CONFIG, f"{paths.units} belongs to root: run this as root, or with --user")
    if user:
        _check_installation_readable(user)
        _make_account(user, home=paths.state)
    group = pwd.getpwnam(user).pw_gid if user else -1  # for chown, -1 means "leave unchanged"
    written = []
    for folder in (paths.units, paths.config.parent, paths.state.parent):
        make_folders(folder, mode=0o700 if paths.per_user else 0o755)
    if not paths.state.exists():
        paths.state.mkdir(mode=0o700)
        if user:
            shutil.chown(paths.state, user, group)
    # Root owns these files. A service with an account of its own reads them through its group.
    initial_files = (
        (paths.config, initial_configuration(name, paths), 0o640 if user else 0o644),
        (_environment_file(paths), INITIAL_ENVIRONMENT, 0o640 if user else 0o600),
    )
    for path, text, mode in initial_files:
        if not path.exists():
            path.write_text(text, encoding="utf-8")
            path.chmod(mode)
            os.chown(path, -1, group)
            written.append(path)
    for unit_name, text in units.items():
        path = paths.units / f"{unit_name}.service"
        if unit_name == name and _package_has_unit(name, paths) and not path.exists():
            continue  # the package's own unit is enough
        if not _has_text(path, text):
            if path.exists():  # keep the old unit, which the operator may have edited
                path.replace(path.with_suffix(".service.before"))
            path.write_text(text, encoding="utf-8")
        written.append(path)
    return written


def make_folders(folder: Path, *, mode: int = 0o755) -> None:
    """Create a folder and its missing parents with this mode. Root's umask could shut the service's user out."""
    for path in (*reversed(folder.parents), folder):
        if not path.is_dir():
            path.mkdir()
            path.chmod(mode)


def installed(name: str, paths: ServicePaths) -> dict[str, Path]:
    """Return the unit files of a program by service name, including per-role units such as `better-compute-api`."""
    services = sorted(paths.units.glob(f"{name}*.service"))
    # A service with a .timer beside it is a periodic job, not a daemon.
    return {path.stem: path for path in services if not path.with_suffix(".timer").exists()}


def start_steps(paths: ServicePaths, services: Collection[str], *, existing: Collection[str]) -> list[str]:
    """Return the commands that put freshly written units into effect.

    `existing` are the services that were already installed.
    """
    steps = []
    if rewritten := [service for service in services if service in existing]:
        steps += [f"{paths.systemctl} daemon-reload", f"{paths.systemctl} restart {' '.join(rewritten)}"]
    if added := [service for service in services if service not in existing]:
        steps.append(f"{paths.systemctl} enable --now {' '.join(added)}")
        if paths.per_user:
            steps.append("loginctl enable-linger  # or the service runs only while you are logged in")
    return steps


def start_command(name: str, config: Path | None) -> str | None:
    """Return the command that starts the installed services with this configuration, or None if there are none."""
    for per_user in (False, True):
        with suppress(OSError, RuntimeError):  # another user's home, or none at all
            paths = service_paths(name, per_user=per_user, config=config, variables=environment())
            config_option = os.fsencode(f"--config {_quoted(str(paths.config))}\n")
            unit_files = installed(name, paths)
            if services := [service for service, path in unit_files.items() if config_option in path.read_bytes()]:
                return f"{paths.systemctl} enable --now {' '.join(services)}"
            if _package_has_unit(name, paths):
                return f"{paths.systemctl} enable --now {name}"
    return None


def install_accounts(name: str, *, root: Path = Path("/")) -> Path:
    """Have systemd create the accounts under which a service runs programs. Return the file that lists them.

    Raises `Refused` if they cannot be created.
    """
    path = root / f"etc/sysusers.d/{name}.conf"
    path.parent.mkdir(parents=True, exist_ok=True)
    if not _has_text(path, text := read_template(f"{name}.sysusers")):
        path.write_text(text, encoding="utf-8")
    command = ["systemd-sysusers", f"--root={root}", path.name]
    try:
        subprocess.run(command, check=True, capture_output=True, text=True)
    except (OSError, subprocess.CalledProcessError) as error:
        why = (getattr(error, "stderr", "") or str(error)).strip()
        raise refuse(Reason.INVALID_CONFIG, f"the accounts in {path} cannot be created: {why}") from None
    return path


def compile_byte_code() -> None:
    """Precompile the byte code. Services cannot write it, and without it every start takes seconds.

    Importing every module also compiles the parts of dependencies and of the standard library that are used.
    """
    if _is_release():  # a release is precompiled, and lacks some modules
        return
    variables = {name: value for name, value in environment().items() if name != "PYTHONDONTWRITEBYTECODE"}
    subprocess.run([sys.executable, "-P", "-c", _IMPORT_ALL], env=variables, check=False)


def _is_release() -> bool:
    """Return whether this runs from an archive of `packaging/build-release`."""
    prefix = Path(sys.prefix)
    return prefix.name == "python" and prefix.with_name("release.json").is_file()


def _is_package(name: str) -> bool:
    """Return whether this runs from the .deb or .rpm of `name`."""
    return Path(sys.prefix) == Path("/usr/lib", name, "python")


def _has_text(path: Path, text: str) -> bool:
    return path.exists() and path.read_text(encoding="utf-8", errors="replace") == text


def _package_has_unit(name: str, paths: ServicePaths) -> bool:
    """Return whether this runs from the .deb or .rpm of `name`, and the unit of that package has these paths."""
    default_paths = service_paths(name, per_user=False, config=None, variables={})
    return _is_package(name) and paths == default_paths


def _environment_file(paths: ServicePaths) -> Path:
    return paths.config.with_name("environment")


def initial_configuration(name: str, paths: ServicePaths) -> str:
    """Return the example with every key commented out, so that later changes to the defaults take effect."""
    example = read_template(f"{name}.toml")
    # Drop the example's opening paragraph, and put "#" before each line of the form `key = value`.
    text = re.sub(r"^(?=[a-z_]+ = )", "#", example[example.index("\n\n") :], flags=re.MULTILINE)
    if paths.per_user:
        text = text.replace(f'#state_dir = "/var/lib/{name}"', f"state_dir = {toml_string(str(paths.state))}")
    how = "Uncomment a key to change it, or add a block with its [header] at the end."
    return f"# Every key with its default. {how}\n" + text.removeprefix("\n")


def _quoted(word: str) -> str:
    """Quote an argument for systemd's ExecStart."""
    if _NEEDS_NO_QUOTES.fullmatch(word):
        return word
    escaped = word.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%").replace("$", "$$")
    return f'"{escaped}"'


def _check_installation_readable(user: str) -> None:
    for path in (Path(sys.prefix), Path(sys.base_prefix), Path(__file__)):
        if any(path.resolve().is_relative_to(home) for home in _HOMES):
            raise refuse(
                Reason.INVALID_CONFIG,
                f"the service's user {user} cannot read {path}: install better-compute below /opt, with a Python that"
                " is outside any home folder",
            )


def _make_account(user: str, *, home: Path) -> None:
    try:
        pwd.getpwnam(user)
    except KeyError:
        command = ["useradd", "--system", "--user-group", "--home-dir", str(home), "--shell", "/usr/sbin/nologin", user]
        try:
            subprocess.run(command, check=True, capture_output=True, text=True)
        except (OSError, subprocess.CalledProcessError) as error:
            why = (getattr(error, "stderr", "") or str(error)).strip()
            raise refuse(
                Reason.INVALID_CONFIG,
                f"the account {user} cannot be created: {why}; make it by hand: {' '.join(command)}",
            ) from None
