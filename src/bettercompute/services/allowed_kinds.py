"""The kinds of command to which a join token or `nodes provision` limits a node's certificates."""

from __future__ import annotations

from collections.abc import Sequence

from bettercompute.protocol.kinds import OUTPUT_KIND
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.commands.enqueue import kind_named
from bettercompute.services.scripts import is_script

__all__ = ["parse_allowed_kinds"]


def parse_allowed_kinds(names: Sequence[str] | None) -> tuple[str, ...] | None:
    """Return the kinds as a certificate records them, or None for no limit. Refuses a name that no kind has."""
    if names is None:
        return None
    if not names:
        raise refuse(Reason.BAD_REQUEST, "allowed_kinds is empty: name at least one kind, or leave it out to allow all")
    kinds = [kind_named(name) for name in names]
    # A script's whole output is fetched by a command of its own, which users do not know of.
    implied = [OUTPUT_KIND] if any(map(is_script, kinds)) else []
    return tuple(sorted({*(kind.name for kind in kinds), *implied}))
