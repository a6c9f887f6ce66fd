"""Ask for confirmation before an action that interrupts many nodes at once, or destroys data.

Without a terminal there is no prompt, so existing scripts keep working.
"""

from __future__ import annotations

import sys
from typing import Annotated

import typer

from bettercompute.cli import output

_HELP = "Skip the confirmation prompt. There is no prompt without a terminal."
Yes = Annotated[bool, typer.Option("--yes", help=_HELP)]
Force = Annotated[bool, typer.Option("--yes", "--force", help=_HELP)]


def should_prompt(*, yes: bool) -> bool:
    """Return whether the session is interactive and prompts are enabled."""
    return not yes and sys.stdin.isatty() and sys.stderr.isatty()


def confirm(sentence: str) -> None:
    """Say what will be lost, and exit unless the answer is yes."""
    output.note(sentence)
    if not typer.confirm("Continue?", err=True):
        output.fail("not confirmed: nothing was done")


def confirm_nodes(sentence: str, count: int, *, what: str = "nodes") -> None:
    """Say what will happen to `count` nodes, and exit unless that number is typed."""
    output.note(sentence)
    answer = typer.prompt(f"Type the number of {what} to continue", default="", show_default=False, err=True)
    if answer.strip() != str(count):
        output.fail("not confirmed: nothing was done")
