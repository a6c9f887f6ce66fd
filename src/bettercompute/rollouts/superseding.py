"""Work out which parts of a spec rollout still apply to a node after newer changes to its spec."""

from __future__ import annotations

from collections.abc import Sequence

__all__ = ["inner_parts", "parts_left"]


def parts_left(parts: Sequence[str], superseded: Sequence[str]) -> list[str]:
    """Return the parts that no newer decision has set as a whole."""
    return [part for part in parts if not any(f"{part}.".startswith(f"{newer}.") for newer in superseded)]


def inner_parts(parts: Sequence[str], superseded: Sequence[str]) -> list[str]:
    """Return the newer parts within these, such as `host.telemetry` within `host`. They keep their newer value."""
    return [newer for newer in superseded if any(newer.startswith(f"{part}.") for part in parts)]
