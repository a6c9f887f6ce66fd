"""Write text to a terminal or pipe whose encoding lacks some characters."""

from __future__ import annotations

import io
import json
import sys


def replace_unencodable_characters() -> None:
    """Write `?` for characters that the encoding of standard output or error lacks, instead of failing."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="replace")


def json_line(value: object) -> str:
    """Return `value` as one line of JSON. Characters that standard output cannot encode are escaped."""
    line = json.dumps(value, separators=(",", ":"), ensure_ascii=False)
    try:
        line.encode(getattr(sys.stdout, "encoding", None) or "utf-8")
    except UnicodeEncodeError:
        return json.dumps(value, separators=(",", ":"))
    return line
