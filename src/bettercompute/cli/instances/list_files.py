"""Read the text of a CSV file that a spreadsheet program has saved, in whichever encoding it used."""

from __future__ import annotations

import codecs
import re
from typing import Final

from bettercompute.cli import output
from bettercompute.cli.instances.guest_files import read_bytes
from bettercompute.text import files

__all__: list[str] = []

# The signatures of ZIP (.xlsx and .ods) and of .xls files.
_WORKBOOKS: Final = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")
# Control characters, and the bytes that Windows-1252 does not have.
_NOT_WINDOWS_TEXT: Final = re.compile(rb"[\x00-\x08\x0e-\x1f\x81\x8d\x8f\x90\x9d]")


def read_list_file(file: str) -> tuple[str, bool]:
    """Return a file's text, and whether it was decoded as Windows-1252.

    Excel saves plain "CSV" in that encoding in Western locales. Raises `ValueError`, which does not name the file.
    """
    data = read_bytes(file)
    if data.startswith(_WORKBOOKS):
        raise ValueError("it is a workbook or an archive: save the sheet as CSV UTF-8")
    try:
        return files.decode(data), False
    except ValueError:
        if data.startswith(codecs.BOM_UTF8) or _NOT_WINDOWS_TEXT.search(data):
            raise  # it is damaged UTF-8, or no text at all
    output.note("the list is not UTF-8, so it is read as Windows-1252")
    as_utf8 = data.decode("cp1252").encode()
    return files.decode(as_utf8), True  # `decode` also normalizes line ends
