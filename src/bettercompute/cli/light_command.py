"""Commands that start without typer, whose import takes longer than `exec` needs to reach a node.

argparse parses them. typer lists them among the other commands and writes their `--help`.
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum
from functools import partial
from typing import Final, NoReturn

from bettercompute.cli.ca_file import HELP as CA_FILE_HELP
from bettercompute.cli.ca_file import choose_ca_file
from bettercompute.cli.command_list import API_HELP
from bettercompute.cli.exit_codes import EXIT_USAGE, exit_code_of
from bettercompute.cli.plain_parser import PlainParser
from bettercompute.cli.tables import one_line
from bettercompute.errors import BetterComputeError, Bug
from bettercompute.text.redaction import redacted
from bettercompute.text.terminal import replace_unencodable_characters

PROGRAM: Final = "better-compute"
STANDARD_ERROR: Final = 2


class TrailingArguments(Enum):
    """What follows the first argument of a command."""

    OURS = "options and arguments of the command"
    PROGRAM = "options of the command, then a program with its own"  # as in `exec NODE --api URL ls -l`
    EVERYTHING = "options and arguments of another program"


@dataclass(frozen=True, slots=True)
class Argument:
    """A positional argument, as shown in the help and in the error when it is missing."""

    name: str
    help: str
    required: bool = True
    several: bool = False
    """It takes any number of values."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LightCommand:
    """A command with its options, its arguments and the function that runs it."""

    name: str
    description: str
    arguments: Sequence[Argument]
    add_options: Callable[[argparse.ArgumentParser], None]
    run: Callable[[argparse.Namespace], int]
    """Takes the parsed options, with the positional arguments in `options.words`, and returns the exit code."""
    rest: TrailingArguments = TrailingArguments.OURS
    failed_exit_code: int | None = None
    """The exit code for all failures of the CLI itself. None: the usual codes."""
    suggest: Callable[[Sequence[str]], str] | None = None
    """Called when arguments are missing. Returns what the user probably meant, or an empty string."""

    def parser(self) -> PlainParser:
        """Return the parser for the command's options."""
        # This parser prints no help. The fixed width only keeps argparse from importing shutil to measure the terminal.
        formatter = partial(argparse.HelpFormatter, width=80)
        parser = PlainParser(prog=f"{PROGRAM} {self.name}", add_help=False, formatter_class=formatter)
        parser.usage_exit_code = self.failed_exit_code or EXIT_USAGE
        self.add_options(parser)
        parser.add_argument("--api", metavar="URL", help=API_HELP)
        parser.add_argument("--ca-file", metavar="FILE", help=CA_FILE_HELP)
        return parser

    def main(self, options: argparse.Namespace) -> int:
        """Run the command and return its exit code. Errors are printed without a traceback."""
        _open_closed_streams()
        replace_unencodable_characters()
        if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            # Let SIGINT kill the process, so that Ctrl-C also stops a surrounding shell loop.
            signal.signal(signal.SIGINT, signal.SIG_DFL)
        try:
            choose_ca_file(options.ca_file)
            return self.run(options)
        except Bug:
            raise
        except BrokenPipeError:
            end_by_signal(signal.SIGPIPE)
        except BetterComputeError as error:
            say_error(error.message)
            return self.failed_exit_code or exit_code_of(error)
        except OSError as error:
            prefix = f"{error.filename}: " if error.filename else ""
            say_error(f"{prefix}{error.strerror or error}")
            return self.failed_exit_code or EXIT_USAGE

    def parse(self, arguments: Sequence[str]) -> argparse.Namespace:
        """Return the options, or exit with a usage error. `help` is set if the user only asked for help."""
        parser = self.parser()
        parser.add_argument("--help", "-h", action="store_true")
        if self.rest is not TrailingArguments.OURS:
            # `REMAINDER` takes the first argument and all after it, so another program's options are not read as ours.
            parser.add_argument("words", nargs=argparse.REMAINDER)
            options, unknown = parser.parse_known_args(arguments)
            words = _without_leading_separator(options.words)
            if words and not unknown and self.rest is TrailingArguments.PROGRAM:
                # Our own options may also stand between the first argument and the program, so parse again.
                options, unknown = parser.parse_known_args(words[1:], options)
                words = [words[0], *_without_leading_separator(options.words)]
            options.words = words
        else:
            parser.add_argument("words", nargs="*")
            options, unknown = parser.parse_known_intermixed_args(arguments)
        if unknown:
            hint = ""
            if self.rest is TrailingArguments.EVERYTHING:
                hint = f"; options for {self.name.split()[-1]} itself go after {self.arguments[0].name}"
            parser.error(parser.unknown(unknown[0]) + hint)
        required = [argument.name for argument in self.arguments if argument.required]
        missing = required[len(options.words) :]
        if missing and not options.help:
            if suggestion := self.suggest and self.suggest(options.words):
                parser.error(f"{missing[0]} is missing; did you mean `{self.name} {suggestion}`?")
            parser.error(f"{missing[0]} is missing; `{parser.prog} --help` describes it")
        return options


def say(sentence: str) -> None:
    """Print a message on standard error, without control characters."""
    sys.stderr.write(one_line(redacted(sentence)) + "\n")
    sys.stderr.flush()


def say_error(sentence: str) -> None:
    """Print what failed."""
    say(f"error: {sentence}")


def end_by_signal(number: signal.Signals) -> NoReturn:
    """Terminate by the signal's default action, so that the parent sees the cause."""
    signal.signal(number, signal.SIG_DFL)
    os.kill(os.getpid(), number)
    # Reached only if the signal is blocked.
    os._exit(128 + number)


def _without_leading_separator(words: list[str]) -> list[str]:
    return words[1:] if words[:1] == ["--"] else words


def _open_closed_streams() -> None:
    """Open /dev/null for each standard stream that the caller has closed; else a socket would take its number."""
    # `os.open` returns the lowest free number, so the first one above 2 shows that 0, 1 and 2 are open.
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= STANDARD_ERROR:
        pass
    os.close(descriptor)
