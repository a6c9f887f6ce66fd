"""Find the API's address and token in the options, the environment and the profile file.

The file is `better-compute/profile.toml` under the XDG configuration folder, with the keys `api`, `token` and
`ca_file`. `better-compute login` adds `session`, a token that expires and is valid only for the file's `api`.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from bettercompute.errors import Refused
from bettercompute.protocol import tokens
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.text import files, spelling

KEYS: Final = ("api", "token", "ca_file", "session")
_SPACES_AND_QUOTES: Final = " \t\r\n'\""
# Common wrong names for the keys, too different for fuzzy matching.
_MISNAMED_KEYS: Final[Mapping[str, str]] = {
    "address": "api",
    "url": "api",
    "endpoint": "api",
    "server": "api",
    "better_compute_api": "api",
    "api_token": "token",
    "better_compute_token": "token",
    "ca": "ca_file",
    "cacert": "ca_file",
    "ca_cert": "ca_file",
    "ssl_cert_file": "ca_file",
}
_INSTALLED = Path("/etc/better-compute/config.toml")  # the configuration of a server that is installed system-wide


@dataclass(frozen=True, slots=True)
class Access:
    """The API's address and credentials. An empty token is not sent."""

    address: str
    token: str
    ca_file: Path | None = None
    """The CAs that verify the API's certificate. None: the system's CAs."""


def find(variables: Mapping[str, str], *, api: str | None) -> Access:
    """Take the address from `api`, the environment or the file, and the token from the environment or the file.

    Without an address, fall back to the server on this machine if the user can read its administrator's token, and
    otherwise raise `Refused`.

    An unknown key in the file is an error only if the address or the token is missing.
    """
    path = file_path(variables)
    values, problem = _read(path)
    # `docker run --env-file` keeps the quotes around a value.
    address = (api or variables.get("BETTER_COMPUTE_API") or values.get("api", "")).strip(_SPACES_AND_QUOTES)
    session = values.get("session") if is_for(values, address) else None
    token = tokens.clean(variables.get("BETTER_COMPUTE_TOKEN") or session or values.get("token", ""))
    if problem and not (address and token):
        raise _refuse(f"profile file {path}: {problem}")
    if not address and (local := _local_server(variables)) is not None:
        return replace(local, token=token or local.token)
    if not address:
        raise _refuse(
            f'no API address: give --api URL, set BETTER_COMPUTE_API, or write api = "..." into the profile file {path}'
            "; on the server itself it is usually http://127.0.0.1:8420"
        )
    if token.startswith(tokens.JOIN_TOKEN):
        raise _refuse(f"BETTER_COMPUTE_TOKEN, or token in the profile file: {tokens.NOT_FOR_THE_API}")
    # `ca_file` is relative to the profile's folder, not to the working directory.
    try:
        ca_file = path.parent / Path(values["ca_file"]).expanduser() if values.get("ca_file") else None
    except RuntimeError:  # `~name` could not be expanded
        raise _refuse(f"profile file {path}: ca_file = {values['ca_file']!r}: there is no such user") from None
    if ca_file is None and address.startswith("https:"):
        # If the address is the local server's, trust that server's certificate. `_local_server` refuses only a server
        # without TLS, which cannot be at this https address, so its refusal is ignored.
        with suppress(Refused):
            if (local := _local_server(variables)) and local.address == address.rstrip("/"):
                ca_file = local.ca_file
    return Access(address=address, token=token, ca_file=ca_file)


def file_path(variables: Mapping[str, str]) -> Path:
    """Return the path of the profile file, which need not exist."""
    folder = variables.get("XDG_CONFIG_HOME") or str(Path(variables.get("HOME", "/")) / ".config")
    return Path(folder) / "better-compute" / "profile.toml"


def _local_server(variables: Mapping[str, str]) -> Access | None:
    """Return the address and credentials of a server on this machine, installed system-wide or by this user."""
    from bettercompute.api_access import local_server

    for config in (_INSTALLED, file_path(variables).with_name("config.toml")):
        if found := local_server.find(config):
            return Access(*found)
    return None


def saved(variables: Mapping[str, str]) -> dict[str, str]:
    """Return the values in the profile file."""
    return _read(file_path(variables))[0]


def is_for(values: Mapping[str, str], address: str) -> bool:
    """Return whether a profile's values name the API at this address."""
    return values.get("api", "").strip(_SPACES_AND_QUOTES).rstrip("/") == address.rstrip("/")


def save(variables: Mapping[str, str], changes: Mapping[str, str]) -> None:
    """Set keys of the profile file, or remove those with an empty value. Other lines stay. The mode becomes 0600."""
    path = file_path(variables).resolve()  # it may be a link into a folder of dotfiles
    old = _read(path)[0]
    changes = {key: value for key, value in changes.items() if old.get(key, "") != value}
    lines = files.read(path).splitlines() if path.exists() else []
    unchanged_lines = [line for line in lines if _key_of(line) not in changes]
    added = [f"{key} = {files.toml_string(value)}" for key, value in changes.items() if value]
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    temporary_path = path.with_name(f".{path.name}.{os.getpid()}")
    with open(temporary_path, "w", encoding="utf-8", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
        file.writelines(f"{line}\n" for line in (*added, *unchanged_lines))
        file.flush()
        os.fsync(file.fileno())
    temporary_path.replace(path)


def _key_of(line: str) -> str:
    return re.split(r"\s*=", line)[0].strip(_SPACES_AND_QUOTES).casefold()


def _read(path: Path) -> tuple[dict[str, str], str]:
    """Return the file's values, and any problem with its name or its keys, which the caller may ignore.

    Raises `Refused` for a file that cannot be read or parsed.
    """
    try:
        table = files.parse_toml(files.read(path))
    except FileNotFoundError:
        explanation = files.missing(path)
        seems_misnamed = explanation != files.MISSING  # it has a hint at a file such as `profile.toml.txt`
        return {}, explanation if seems_misnamed else ""
    except OSError as error:
        raise _refuse(f"profile file {path}: it cannot be read: {error.strerror}") from None
    except ValueError as error:
        raise _refuse(f"profile file {path}: {error}") from None
    values: dict[str, str] = {}
    problem = ""
    for name, value in table.items():
        key = name.casefold()
        if not str(value).isprintable():
            raise _refuse(f"profile file {path}: {name} contains a line break or control character: remove it")
        if key in KEYS and not isinstance(value, dict | list):
            values[key] = str(value)
        elif not problem:
            meant = _MISNAMED_KEYS.get(key.replace("-", "_"))
            hint = f"did you mean {meant}?" if meant else spelling.hint(name, KEYS)
            problem = f"{name} is not a known key; {hint}"
    return values, problem


def _refuse(sentence: str) -> Refused:
    return refuse(Reason.INVALID_CONFIG, sentence)
