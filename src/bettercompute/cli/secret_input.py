"""Read the value of a secret from a file, a pipe or the terminal.

No command shows a stored value, so this module reports each conversion and likely mistake, without quoting the value.
"""

from __future__ import annotations

import codecs
import os
import select
import sys
import termios
from pathlib import Path
from typing import Final, NoReturn

from bettercompute.cli import output
from bettercompute.text import files

__all__ = ["read_value"]

# Input that arrives within this time of the previous input belongs to the same paste.
_PASTE_GAP_S: Final = 0.3
_BYTE_ORDER_MARKS: Final = (codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
_UTF32_BYTES: Final = 4


def read_value(name: str, file: Path | None, *, limit_bytes: int) -> bytes:
    """Return the value, or exit with the reason why it cannot be stored."""
    if file is not None:
        try:
            with file.open("rb") as opened:
                value = opened.read(limit_bytes + 1)
        except OSError as error:
            _refuse(f"--file {file}: {error.strerror}")
    elif sys.stdin.isatty():
        value = _from_terminal(name, limit_bytes=limit_bytes)
    else:
        # Allow for the widest encoding, its byte-order mark and a line end.
        read_bytes_max = _UTF32_BYTES * (limit_bytes + 4)
        value = sys.stdin.buffer.read(read_bytes_max)
        # Input that fills the buffer is too long in any encoding. Leave it as it is, to be refused below.
        value = _from_pipe(value) if len(value) < read_bytes_max else value
    if not value:
        _refuse(f"the value of {name} is empty: pipe it in, or name a --file")
    if len(value) > limit_bytes:
        _refuse(f"the value of {name} exceeds the limit of {limit_bytes} bytes")
    if b"\0" in value:
        _refuse(
            f"the value of {name} contains NUL bytes, which no program can get in a variable: encode binary data with "
            "base64, and pipe UTF-16 text in, which converts it"
        )
    if mistake := _likely_mistake(value):
        output.note(f"the value of {name} {mistake}")
    return value


def _refuse(sentence: str) -> NoReturn:
    output.fail(sentence, code=output.EXIT_USAGE)


def _likely_mistake(value: bytes) -> str:
    """Describe a likely mistake in the value, such as a trailing line break. Empty if there is none."""
    fix = "which --file keeps; to remove it, pipe the file in"
    if value.startswith(_BYTE_ORDER_MARKS):
        return f"begins with a byte-order mark, {fix}"
    try:
        text = value.decode()
    except UnicodeDecodeError:
        return "is not UTF-8, and its bytes are stored as they are; if it is text, save it as UTF-8"
    has_several_lines_of_text = "\n" in text.strip()
    if has_several_lines_of_text:
        return f"has a Windows line ending, {fix}" if "\r\n" in text else ""
    has_blank_lines = "\n" in text.rstrip("\r\n")
    if has_blank_lines:
        return "has blank lines beside its one line, which are stored too"
    if text.endswith(("\r", "\n")):
        return f"ends with a line break, {fix}"
    return "begins or ends with a space, which is stored too" if text != text.strip() else ""


def _from_pipe(data: bytes) -> bytes:
    """Convert text to UTF-8 with Unix line endings and no byte-order mark. A single line loses its line break."""
    try:
        converted = files.decode(data).encode()
    except ValueError:
        converted = data
    # `echo` and editors end a password with a newline that is not part of it. A multi-line key keeps its last one.
    trimmed = converted.rstrip(b"\r\n")
    is_multiline = b"\n" in trimmed
    value = converted if is_multiline else trimmed
    # Dropping the final line break alone needs no note.
    if value not in (data, data.rstrip(b"\r\n")):
        output.note(
            "the value is stored as UTF-8 with Unix line endings and no byte-order mark; --file keeps all bytes"
        )
    return value


def _from_terminal(name: str, *, limit_bytes: int) -> bytes:
    """Prompt for one line. The terminal's own line editing is off, because it drops all beyond 4,095 bytes."""
    terminal = sys.stdin.fileno()
    # In the list of terminal attributes, item 3 has the local mode flags, and item 6 the control characters.
    original, no_echo = termios.tcgetattr(terminal), termios.tcgetattr(terminal)
    no_echo[3] &= ~(termios.ECHO | termios.ICANON)
    no_echo[6][termios.VMIN], no_echo[6][termios.VTIME] = 1, 0
    erase_key, kill_line_key, eof_key = (original[6][key] for key in (termios.VERASE, termios.VKILL, termios.VEOF))
    typed = b""
    typed_bytes_max = 2 * limit_bytes  # editing keys and the line end count here, but not in the value
    has_line_ended = False
    termios.tcsetattr(terminal, termios.TCSAFLUSH, no_echo)
    try:
        sys.stderr.write(f"value of {name}: ")
        sys.stderr.flush()
        # Read all of a paste, or the shell would run its other lines and keep them in its history.
        while not has_line_ended or select.select([terminal], [], [], _PASTE_GAP_S)[0]:
            chunk = os.read(terminal, limit_bytes)
            if not chunk:
                _refuse("the terminal was closed: nothing was stored")
            has_line_ended = has_line_ended or any(key in chunk for key in (b"\n", b"\r", eof_key))
            typed = (typed + chunk)[:typed_bytes_max]
    finally:
        termios.tcsetattr(terminal, termios.TCSAFLUSH, original)
        sys.stderr.write("\n")
    if len(typed) == typed_bytes_max:  # truncated: the caller refuses it as too long
        return typed
    line = typed.rstrip(b"\r\n" + eof_key)
    is_unfinished_pem_block = line.startswith(b"-----BEGIN ") and b"-----END " not in line
    if b"\n" in line or b"\r" in line or is_unfinished_pem_block:
        _refuse("the prompt takes one line, so nothing was stored: for several lines, pipe them in or name a --file")
    return _edited(line, erase_key=erase_key, kill_line_key=kill_line_key)


def _edited(line: bytes, *, erase_key: bytes, kill_line_key: bytes) -> bytes:
    """Do the line editing that the terminal would have done: Ctrl-U discards the line, Backspace one character."""
    after_last_kill = line.rpartition(kill_line_key)[2]
    letters: list[str] = []
    for letter in after_last_kill.decode(sys.stdin.encoding, "surrogateescape"):
        if letter in ("\b", erase_key.decode("latin-1")):
            del letters[-1:]
        else:
            letters.append(letter)
    if any(letter < " " and letter != "\t" for letter in letters):
        _refuse("the value contains a control key, such as an arrow, so nothing was stored: type it again")
    return "".join(letters).encode(errors="surrogateescape")
