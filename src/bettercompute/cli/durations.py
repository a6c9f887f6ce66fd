"""Parse durations with `text.quantities`, raising typer's errors, and format ages for tables."""

from __future__ import annotations

import typer

from bettercompute.text import quantities

format_age = quantities.format_age


def parse_duration_ms(text: str, *, option: str = "", at_most_ms: int | None = None) -> int:
    """Return milliseconds; raises `typer.BadParameter` with the option and the forms that are allowed."""
    try:
        duration_ms = quantities.parse_duration_ms(text)
    except ValueError as error:
        raise typer.BadParameter(f"{option} {error}".lstrip()) from None
    if at_most_ms is not None and duration_ms > at_most_ms:
        raise typer.BadParameter(f"{option} {text} is too long: at most {quantities.format_duration(at_most_ms)}")
    return duration_ms
