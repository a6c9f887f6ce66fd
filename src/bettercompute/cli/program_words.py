"""Commands that end with a program and its arguments: `script web-7 -- df -h`.

Everything after `--` reaches the program unchanged. The parser never sees it, so that it cannot take a program's option
for its own, nor the program's name for a node.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from typer.core import TyperCommand

_KEY = f"{__name__}.words"


class ProgramCommand(TyperCommand):
    """A command whose words after `--` are a program and its arguments."""

    # Any: typer brings its own click, whose classes have no public name.

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse the arguments before `--`."""
        place = args.index("--") if "--" in args else len(args)
        ctx.meta[_KEY] = args[place + 1 :]
        return super().parse_args(ctx, args[:place])

    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        """Return the usage with the program at its end."""
        return [*super().collect_usage_pieces(ctx), "[-- PROGRAM [ARGUMENT]...]"]


def words_of(context: Any) -> Sequence[str]:
    """Return the words after `--`."""
    words: Sequence[str] = context.meta.get(_KEY, ())
    return words
