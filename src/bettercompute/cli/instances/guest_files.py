"""Read the files of `--ssh-key`, `--user-data` and `--network-config` as people save them.

A file that is given by mistake may be a private key. So nothing but public keys is sent, and no error quotes a file.
"""

from __future__ import annotations

import base64
import re
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import typer

from bettercompute.cli import output
from bettercompute.text import files
from bettercompute.vms.guest import ssh_keys

__all__: list[str] = []

_GZIP_MAGIC: Final = b"\x1f\x8b"
# The first lines that cloud-init acts on. It ignores any other user data without a word.
_CLOUD_INIT_HEADER: Final = re.compile(
    r"\s*(#!|#cloud-|#include|#part-handler|## *template: *jinja|content-type:|mime-version:|from )", re.IGNORECASE
)
# Matches `version: 1` or `version: 2` outside a comment, in YAML or JSON.
_NETWORK_VERSION: Final = re.compile(r"""^[^#\n]*\bversion["']? *: *[12]\b""", re.MULTILINE)
# The typographic quotes, dashes, spaces and invisible characters that come with text pasted from a web page.
_TYPOGRAPHIC: Final = re.compile("[\u00a0\u00ab\u00bb\u2000-\u201f\u202f\u2060\u2212\ufeff]")


def read_ssh_keys(values: Sequence[str] | None, *, option: str = "--ssh-key") -> list[str] | None:
    """Return the keys of all `--ssh-key` options, each once. A value is a file, `-`, or the text of a key."""
    keys = []
    for value in values or ():
        is_text = ssh_keys.looks_like_key(value)
        try:
            keys += ssh_keys.parse(value if is_text else files.decode(read_bytes(value)))
        except ValueError as error:
            raise typer.BadParameter(f"{option}{'' if is_text else f' {value}'}: {error}") from None
    return list(dict.fromkeys(keys)) or None


def read_user_data(value: str | None) -> str | None:
    """Return the file of `--user-data` in base64. Text becomes UTF-8 with Unix line ends, as the guest needs it."""
    if value is None:
        return None
    if "\n" in value:
        raise typer.BadParameter("--user-data takes the name of a file, not its text; - reads standard input")
    try:
        data = read_bytes(value)
        if not data.startswith(_GZIP_MAGIC):
            data = _user_data_text(files.decode(data)).encode()
    except ValueError as error:
        raise typer.BadParameter(f"--user-data {value}: {error}") from None
    return base64.b64encode(data).decode()


def _user_data_text(text: str) -> str:
    """Return the text to send. Refuse or warn of the mistakes for which cloud-init would ignore it."""
    if not _CLOUD_INIT_HEADER.match(text):
        # Refuse a header that is nearly right: it is not on the first line, or has a space after the `#`.
        if re.search(r"^(# ?cloud-config\s*$|#!/)", text[:200], re.MULTILINE):
            raise ValueError(
                "cloud-init would ignore it: its very first line must be exactly `#cloud-config`, or `#!...`"
            )
        if text.strip():
            output.note(
                "warning: cloud-init ignores this user data: make `#cloud-config` or `#!/bin/sh` its first line"
            )
        return text
    if text.lstrip().startswith("#cloud-config") and re.search(r"^\t", text, re.MULTILINE):
        output.note("warning: a line of this user data begins with a tab, which YAML forbids: indent with spaces")
    # Look for typographic spaces only in indentation and after keys. Elsewhere they may be intended.
    typographic_space = re.search(r"^ *(- +)*([\w.-]+:|-)?[\u00a0\u2000-\u200b\u202f]", text, re.MULTILINE)
    if typographic_space and text.lstrip().startswith("#cloud-config"):
        number = text.count("\n", 0, typographic_space.end()) + 1
        output.note(
            f"warning: line {number} of this user data has U+{ord(typographic_space[0][-1]):04X}, a typographic space, "
            "for which cloud-init may drop the whole file: write a plain one"
        )
    # Strip leading whitespace, because the kernel recognizes a script's `#!` only at the very beginning.
    return text.lstrip()


def read_network_config(value: str | None) -> str | None:
    """Return the file of `--network-config`. Refuse what would leave a deployed machine without a network."""
    if value is None:
        return None
    try:
        text = files.decode(read_bytes(value))
        _check_network_config(text)
    except ValueError as error:
        raise typer.BadParameter(f"--network-config {value}: {error}") from None
    return text


def _check_network_config(text: str) -> None:
    # JSON is YAML too, but cloud-init's parser refuses tabs in both.
    for number, line in enumerate(text.split("\n"), start=1):
        content = re.sub(r"(^|\s)#.*", "", line)
        if "\t" in content:
            raise ValueError(f"line {number} has a tab, which cloud-init's YAML forbids: use spaces")
        if content.startswith("```"):
            raise ValueError(f"line {number} is a Markdown code fence: remove it")
        if typographic := _TYPOGRAPHIC.search(content):
            raise ValueError(
                f"line {number} has U+{ord(typographic[0]):04X}, a typographic quote, dash or space: write a plain one"
            )
    if not _NETWORK_VERSION.search(text):
        raise ValueError("it lacks `version: 2` or `version: 1`, without quotes, which cloud-init needs")


def read_bytes(name: str) -> bytes:
    """Return a file of at most 1 MiB, or standard input for `-`. Raises `ValueError` with the cause."""
    path = Path(name)
    try:
        if name == "-":
            data = sys.stdin.buffer.read(files.TEXT_BYTES_MAX + 1)
        else:
            # A shell does not expand the tilde in `--ssh-key=~/key.pub`.
            path = path.expanduser()
            with path.open("rb") as file:
                data = file.read(files.TEXT_BYTES_MAX + 1)
    except FileNotFoundError, RuntimeError:  # the second is for an unknown ~user
        raise ValueError(files.missing(path)) from None
    except OSError as error:
        raise ValueError(f"it cannot be read: {error.strerror}") from None
    if len(data) > files.TEXT_BYTES_MAX:
        raise ValueError("it is larger than 1 MiB; is it the right file?")
    return data


def read_password(file: str | None, *, option: str = "--bmc-password-file") -> str | None:
    """Return the one line of a password file, if one is given."""
    if file is None:
        return None
    try:
        content = read_bytes(file)
    except ValueError as error:
        raise typer.BadParameter(f"{option} {file}: {error}") from None
    try:
        lines = [line for line in files.decode(content).split("\n") if line.strip()]
    except ValueError:  # its message would quote a byte of the password
        raise typer.BadParameter(f"{option} {file}: it is not text: save it as UTF-8") from None
    if len(lines) != 1:
        raise typer.BadParameter(f"{option} {file}: it must have one line, which is the password")
    [password] = lines
    # Warn of whitespace at either end, but keep it, because it may be part of the password.
    if any(end.isspace() or not end.isprintable() for end in (password[0], password[-1])):
        output.note(
            f"warning: {option} {file}: the line begins or ends with a space or an invisible character, which counts "
            "as part of the password: remove it unless it is"
        )
    return password
