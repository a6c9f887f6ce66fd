"""The provider's brand, as the portal shows it. See docs/customers/portal.md."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from xml.etree import ElementTree as ET
from xml.sax.saxutils import escape

from bettercompute.console.colors import text_color_on
from bettercompute.text import files

__all__: list[str] = []

LOGO_BYTES_MAX: Final = 1 << 20
SVG: Final = "image/svg+xml"
_SVG_NAMESPACE: Final = "http://www.w3.org/2000/svg"
# Each format's magic bytes. PNG and JPEG must also have their end marker, which rules out truncated files.
_BITMAPS: Final = {
    "image/png": re.compile(rb"\x89PNG\r\n\x1a\n.*IEND", re.DOTALL),
    "image/jpeg": re.compile(rb"\xff\xd8\xff.*\xff\xd9", re.DOTALL),
    "image/webp": re.compile(rb"RIFF.{4}WEBPVP8", re.DOTALL),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Logo:
    """An image file. Its content decides its type, not its name."""

    content: bytes
    media_type: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Brand:
    """The section `[brand]` of the configuration, with the logo read."""

    name: str
    color: str
    logo: Logo | None
    shop_url: str
    support_url: str

    def icon(self) -> str:
        """Return the SVG for a browser's tab: the name's initial, because most logos are too wide for 16 pixels."""
        return (
            f'<svg xmlns="{_SVG_NAMESPACE}" viewBox="0 0 32 32"><rect width="32" height="32" rx="7" '
            f'fill="{self.color}"/><text x="16" y="23.5" text-anchor="middle" font-family="system-ui, sans-serif" '
            f'font-size="21" font-weight="700" fill="{text_color_on(self.color)}">{escape(self.name[0])}</text></svg>'
        )


def read_logo(path: Path) -> Logo:
    """Read an image. Raises `ValueError` with the problem and its fix."""
    try:
        if not path.is_file():  # reading a named pipe would block the server's start
            raise ValueError("it is not a file; name an image" if path.exists() else files.missing(path))
        with path.open("rb") as file:
            content = file.read(LOGO_BYTES_MAX + 1)
    except OSError as error:
        raise ValueError(f"it cannot be read: {error.strerror}; correct the path or the file's permissions") from None
    if len(content) > LOGO_BYTES_MAX:
        raise ValueError("it is larger than 1 MiB; export it about 100 pixels high")
    return Logo(content=content, media_type=media_type_of(content))


def media_type_of(content: bytes) -> str:
    """Return the type of an image. Raises `ValueError` for one that not every browser draws."""
    for media_type, pattern in _BITMAPS.items():
        if pattern.match(content):
            return media_type
    try:
        root_tag = ET.fromstring(content).tag  # noqa: S314 - the provider's own file, and expat fetches nothing
    except ET.ParseError, LookupError, ValueError:  # the last two for an unknown encoding
        root_tag = ""
    if root_tag == "svg":
        raise ValueError(f'browsers do not draw it; add xmlns="{_SVG_NAMESPACE}" to its <svg> element')
    if root_tag != f"{{{_SVG_NAMESPACE}}}svg":  # ElementTree writes a tag as {namespace}name
        raise ValueError("it is not a complete SVG, PNG, JPEG or WebP image; export it in one of these formats")
    return SVG
