"""The options of `bcd install-unit` that go into a new configuration: permissions that only the host can grant."""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.text import files

__all__ = ["HostChoices", "read_option_file", "read_release_key"]

FILE_BYTES_MAX: Final = 1 << 20


class HostChoices:
    """The validated values of these options, to be written into bcd's configuration file `config`."""

    def __init__(
        self, config: Path, *, allow_root: bool, release_keys: Sequence[Path], websocket_url: str, proxy_ca_file: str
    ) -> None:
        """Raises `Refused` for a choice that bcd would not start with."""
        from bettercompute.daemon.config import parse

        self._config = config
        # `write` copies each key to a file beside the configuration, because the file that was named may be temporary.
        self._release_keys_by_path = {
            config.with_name(f"release-{hashlib.sha256(pem.encode()).hexdigest()[:12]}.pub"): pem
            for pem in map(read_release_key, release_keys)
        }
        if proxy_ca_file and "BEGIN CERTIFICATE" not in read_option_file(Path(proxy_ca_file), option="--proxy-ca-file"):
            raise refuse(Reason.BAD_REQUEST, f"--proxy-ca-file {proxy_ca_file} has no certificate: name a PEM file")
        # The keys are (TOML table, key).
        chosen: dict[tuple[str, str], object] = {
            ("access", "root"): allow_root,
            ("update", "release_keys"): list(map(str, self._release_keys_by_path)),
            ("websocket", "url"): websocket_url,
            ("websocket", "proxy_ca_file"): proxy_ca_file and str(Path(proxy_ca_file).absolute()),
        }
        self._values = {name: value for name, value in chosen.items() if value}
        # Called only to validate the values.
        parse({".".join(name): value for name, value in self._values.items()}, path=config)

    def write(self) -> list[str]:
        """Write the choices into the configuration, unless it already has settings other than `state_dir`.

        A configuration with settings is left unchanged. The result is then the lines that the operator has to add.
        """
        if not self._values:
            return []
        for path, pem in self._release_keys_by_path.items():
            if not path.exists():
                _write_atomically(path, pem, mode=0o644)
        text = read_option_file(self._config, option="--config")
        try:
            present = files.parse_toml(text)
        except ValueError as error:
            raise refuse(Reason.INVALID_CONFIG, f"configuration {self._config}: {error}") from None
        missing = {
            (table, key): f"{key} = {json.dumps(value, ensure_ascii=False)}"
            for (table, key), value in self._values.items()
            if not isinstance(present.get(table), dict) or present[table].get(key) != value
        }
        has_settings = any(value != {} for name, value in present.items() if name != "state_dir")
        if has_settings:
            return [f"[{table}] {line}" for (table, _), line in missing.items()]
        for (table, key), line in missing.items():
            text = _with_line(text, line, table=table, key=key)
        _write_atomically(self._config, text, mode=self._config.stat().st_mode)
        return []


def read_option_file(path: Path, *, option: str) -> str:
    """Return the text of the file that an option names. Raises `Refused`."""
    try:
        return files.read(path, limit_bytes=FILE_BYTES_MAX)
    except (OSError, ValueError) as error:
        why = files.missing(path) if isinstance(error, FileNotFoundError) else error
        raise refuse(Reason.BAD_REQUEST, f"{option} {path} cannot be read: {why}") from None


def read_release_key(path: Path) -> str:
    """Return the public key in a file as PEM. Raises `Refused`."""
    from bettercompute.pki import keyfiles

    text = read_option_file(path, option="--release-key")
    if "PRIVATE KEY" in text:
        raise refuse(Reason.BAD_REQUEST, f"--release-key {path} is a private key: name its public half, {path}.pub")
    return keyfiles.public_key_to_pem(keyfiles.public_key_from_pem(text.encode(), name=str(path))).decode()


def _with_line(text: str, line: str, *, table: str, key: str) -> str:
    """Return the TOML text with `line` in place of the key's commented-out default, or else first in its table."""
    header = re.search(rf"^\[ *{table} *\].*$", text, re.MULTILINE)
    if header is None:
        return f"{text}\n[{table}]\n{line}\n"
    before, rest = text[: header.end()], text[header.end() :]
    # Find the commented-out `#key = ...` or the next table's header, whichever comes first.
    default = re.search(rf"^(#{key} = .*|\[)", rest, re.MULTILINE)
    if default is None or default[0] == "[":  # this table has no commented-out default
        return f"{before}\n{line}{rest}"
    return before + rest[: default.start()] + line + rest[default.end() :]


def _write_atomically(path: Path, text: str, *, mode: int) -> None:
    partial = path.with_name(f"{path.name}.partial")
    partial.write_text(text, encoding="utf-8")
    partial.chmod(mode)
    partial.replace(path)
