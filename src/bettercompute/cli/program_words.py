"""Commands that end with a program and its arguments: `script web-7 -- df -h`.

Everything after `--` reaches the program unchanged. The CLI's parser never sees those arguments, so it cannot mistake
the program's options for the CLI's, or the program's name for a node's.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from bettercompute.cli.grammar import Command

_KEY = f"{__name__}.words"


class ProgramCommand(Command):
    """A command whose words after `--` are a program and its arguments."""

    # `ctx` is typed as Any because typer vendors click, whose classes have no public name.

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse the arguments before `--`."""
        dashes_at = args.index("--") if "--" in args else len(args)
        ctx.meta[_KEY] = args[dashes_at + 1 :]
        cli_args = args[:dashes_at]
        if self._has_program_option(ctx, cli_args):
            ctx.fail(f"-h follows other words: {dashes_hint(ctx.command_path)}; --help shows the help")
        return super().parse_args(ctx, cli_args)

    def _has_program_option(self, ctx: Any, args: list[str]) -> bool:
        """Detect a `-h` meant for the program, as in `web-7 df -h`. Printing help and exiting 0 would mislead."""
        # Such a -h follows at least a node and a program. `resilient_parsing` is set during shell completion.
        if "-h" not in args[2:] or ctx.resilient_parsing:
            return False
        values, _, _ = self.make_parser(ctx).parse_args(list(args))
        positionals = [values.get(param.name or "") for param in self.params if param.param_type_name == "argument"]
        # "help" is absent if -h was the value of another option.
        return "help" in values and any(positionals)

    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        """Return the usage with the program at its end."""
        return [*super().collect_usage_pieces(ctx), "[-- PROGRAM [ARGUMENT]...]"]


def words_of(context: Any) -> Sequence[str]:
    """Return the words after `--`."""
    words: Sequence[str] = context.meta.get(_KEY, ())
    return words


def dashes_hint(command_path: str) -> str:
    """Return the hint for a program that was written without `--`."""
    return f"a program and its options go after --, as in `{command_path} web-7 -- df -h`"
