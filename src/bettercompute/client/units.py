"""Durations and sizes as callers write them: the command line's forms, or Python's."""

from __future__ import annotations

import base64
from datetime import timedelta
from typing import overload

from bettercompute.client.api_error import ApiError
from bettercompute.text import quantities

__all__ = ["Duration", "Size", "in_bytes", "in_ms"]

Duration = str | float | timedelta
"""A text such as `2m`, or seconds."""
Size = str | int
"""A text such as `2GiB`, or bytes."""


@overload
def in_ms(duration: Duration) -> int: ...
@overload
def in_ms(duration: None) -> None: ...
def in_ms(duration: Duration | None) -> int | None:
    """Return a duration in milliseconds."""
    if duration is None:
        return None
    if isinstance(duration, timedelta):
        duration = duration.total_seconds()
    try:
        # Numbers go through the text parser too, because it refuses negative ones and True.
        # `wait=True` must not mean one second.
        return quantities.parse_duration_ms(f"{duration:.3f}" if isinstance(duration, float) else str(duration))
    except ValueError as error:
        raise ApiError(str(error), "invalid-request") from None


def in_bytes(size: Size | None) -> int | None:
    """Return a size in bytes."""
    try:
        return None if size is None else quantities.parse_size_bytes(str(size))
    except ValueError as error:
        raise ApiError(str(error), "invalid-request") from None


def in_base64(data: str | bytes | None) -> str | None:
    """Return user data in base64, as the API expects it."""
    if data is None:
        return None
    return base64.b64encode(data.encode() if isinstance(data, str) else data).decode()
