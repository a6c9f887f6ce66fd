"""Recognize UUIDs."""

from __future__ import annotations

import re
from typing import Final

__all__: list[str] = []

_UUID: Final = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")


def is_uuid(text: str) -> bool:
    """Return whether a text is a UUID in lower case with hyphens. `uuid.UUID` would take other spellings too."""
    return _UUID.fullmatch(text) is not None
