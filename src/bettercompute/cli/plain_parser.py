"""An argparse parser that suggests a correction for a typo instead of printing the whole usage."""

from __future__ import annotations

import argparse
import re
import sys
from typing import Final, NoReturn

from bettercompute.text import spelling
from bettercompute.text.redaction import redacted

EXIT_USAGE: Final = 2

# Matches argparse's error for a bad choice, and captures the given word and the list of choices.
_CHOICE = re.compile(r"invalid choice: '(.*?)'.*\(choose from (.*)\)$", re.DOTALL)
# Pairs of a pattern for one of argparse's messages and its replacement.
_REWORDED: Final = (
    (re.compile(r"^the following arguments are required: (.*)$"), r"\1 is missing; --help lists the choices"),
    (re.compile(r"^argument (.*): expected one argument$"), r"\1 needs a value"),
)


class PlainParser(argparse.ArgumentParser):
    """Exits with one-sentence errors. Each subcommand stores its parser in the `parser` default, for suggestions."""

    usage_exit_code = EXIT_USAGE

    def parse_all(self, arguments: list[str]) -> argparse.Namespace:
        """Return the options, or exit with an error about the first unrecognized argument."""
        options, rest = self.parse_known_args(arguments)
        if rest:
            parser = getattr(options, "parser", self)
            parser.error(parser.unknown(rest[0]))
        return options

    def unknown(self, word: str) -> str:
        """Return the error message for an unrecognized argument."""
        if not word.startswith("-"):
            return f"unexpected argument {word}; `{self.prog} --help` shows how it is used"
        names = [name for action in self._actions for name in action.option_strings]
        near = spelling.nearest(word.partition("=")[0], names)
        fix = f"did you mean {near}?" if near else f"`{self.prog} --help` lists them"
        return f"there is no option {word}: {fix}"

    def error(self, message: str) -> NoReturn:
        """Exit with a one-sentence usage error."""
        for pattern, replacement in _REWORDED:
            message = pattern.sub(replacement, message)
        choice = _CHOICE.search(message)
        if choice is not None:
            names = choice[2].replace("'", "").split(", ")
            message = f"there is no command {choice[1]}; {spelling.hint(choice[1], names, what='commands')}"
        sys.stderr.write(f"error: {self.prog}: {redacted(message)}\n")
        sys.exit(self.usage_exit_code)
