"""Usage errors in one sentence: the wrong word, the likely correction, and what to do.

By default typer prints the usage and a box, in which the one word that matters is hard to find.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Mapping
from typing import Any, Final

import typer

from bettercompute.cli.grammar import shown_names
from bettercompute.cli.program_words import ProgramCommand, dashes_hint
from bettercompute.text import spelling
from bettercompute.text.redaction import redacted

EXIT_FAILED: Final = 1
EXIT_USAGE: Final = 2

# typer vendors click without exporting its classes, so click's objects are typed `Any` in this module.
_UsageError: type[Exception] = typer.BadParameter.__bases__[0]
_TYPO_SIMILARITY_MIN: Final = 0.85
_EXTRA_ARGUMENTS = re.compile(r"Got unexpected extra arguments?(?:\(s\))? \((.*)\)", re.DOTALL)
# Pairs of a pattern in one of click's messages and its replacement.
_REWORDED: Final = (
    (re.compile(r"^Invalid value for '([^']+)'(?: / '[^']+')*: "), r"\1: "),
    (re.compile(r"^Invalid value: "), ""),
    (re.compile(r"^Option '([^']+)' requires an argument\.$"), r"\1 needs a value"),
    (re.compile(r"^Option '([^']+)' does not take a value\.$"), r"\1 takes no value"),
    (re.compile(r"is not a valid int(?: range)?\.$"), "is not a whole number"),
    (re.compile(r"is not in the range x>=(\d+)\.$"), r"is too small: at least \1"),
    (re.compile(r"is not in the range (\d+)<=x<=(\d+)\.$"), r"is not from \1 to \2"),
)

# The command that lists the valid values of an argument.
_LISTED_BY: Final[Mapping[str, str]] = {
    "node_id": "nodes list",
    "command_id": "commands list",
    "batch": "commands list",
    "gateway_id": "gateways list",
    "token_id": "join-tokens list",
    "instance": "instances list",
    "machine": "machines list",
}


def run_with_plain_errors(main: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    """Run a click command's `main`. In standalone mode, print usage errors as one sentence and exit."""
    if not options.pop("standalone_mode", True):
        return main(*arguments, standalone_mode=False, **options)
    try:
        # Outside standalone mode, click raises its errors and returns the exit code, so this function can do the rest.
        code = main(*arguments, standalone_mode=False, **options)
    except _UsageError as raised:
        error: Any = raised
        if error.ctx is not None and error.message == error.ctx.get_help():
            error.show()  # a group was called without a command: show its help
        else:
            sys.stderr.write(f"error: {redacted(sentence(error))}\n")
        sys.exit(EXIT_USAGE)
    except typer.Abort:
        sys.stderr.write("stopped: the question was not answered\n")
        sys.exit(EXIT_FAILED)
    sys.exit(code if isinstance(code, int) else 0)


def unknown_command(name: str, command: Any) -> str:
    """Return the error message for an unknown subcommand."""
    if name.startswith("-"):
        return f"{name} must come after the command"
    # Check for a typo (`node` for `nodes`) before an omitted group (`backup` for `db backup`). Typos are likelier, and
    # searching the groups imports them all.
    names = [word for word, _ in command.summaries()]
    is_typo = bool(spelling.nearest(name, names, near=_TYPO_SIMILARITY_MIN))
    if not is_typo and (paths := _paths_to(name, command)):
        return f"there is no command {name}; did you mean {' or '.join(paths)}?"
    return f"there is no command {name}; {spelling.hint(name, names, what='commands')}"


def _paths_to(name: str, group: Any) -> list[str]:
    """Return the commands called `name` at any depth of a group, such as `db backup`."""
    paths = []
    for word, command in getattr(group, "commands", {}).items():
        if not command.hidden:
            paths += [word] if word == name else [f"{word} {path}" for path in _paths_to(name, command)]
    return paths


def sentence(error: Any) -> str:
    """Return what is wrong with a command line, and what to do about it."""
    if error.ctx is None:
        return _reworded_message(error)
    path, command = error.ctx.command_path, error.ctx.command
    if hasattr(error, "possibilities"):  # only NoSuchOption has it
        return f"{path} has no option {error.option_name}: {_suggest_option(error.option_name, command, path)}"
    if hasattr(error, "param_type"):  # only MissingParameter has it
        return f"{path}: {_describe_missing(error, path)}"
    if match := _EXTRA_ARGUMENTS.search(error.format_message()):
        extra_words = match[1]
        takes_node = any("--node" in param.opts for param in command.params)
        fix = (
            f"did you mean --node {extra_words.replace(' ', ',')}?"
            if takes_node
            else f"`{path} --help` shows how it is used"
        )
        return f"{path}: unexpected argument {extra_words}; {fix}"
    return f"{path}: {_reworded_message(error)}"


def _reworded_message(error: Any) -> str:
    message = str(error.format_message())
    for pattern, replacement in _REWORDED:
        message = pattern.sub(replacement, message)
    # Lower the first letter, unless it begins a word in capitals.
    return message if message[:2].isupper() else message[:1].lower() + message[1:]


def _suggest_option(option: str, command: Any, path: str) -> str:
    options = [name for param in command.params if param.param_type_name == "option" for name in shown_names(param)]
    near = spelling.nearest(option, [*options, "--help"])
    # A `ProgramCommand` takes a remote program after `--`. Unless the unknown option looks like a misspelt long option,
    # it was probably meant for that program.
    if isinstance(command, ProgramCommand) and not (near and option.startswith("--")):
        return dashes_hint(path)
    if near:
        return f"did you mean {near}?"
    if hasattr(command, "commands"):  # only a group has it
        return f"options go after the command, as in `{path} {next(iter(command.commands))} --help`"
    return f"`{path} --help` lists them"


def _describe_missing(error: Any, path: str) -> str:
    if error.param is None:
        return _reworded_message(error)
    name = error.param.opts[0] if error.param.param_type_name == "option" else error.param.name.upper()
    listed_by = _LISTED_BY.get(error.param.name)
    fix = f"`{path.partition(' ')[0]} {listed_by}` shows them" if listed_by else f"`{path} --help` describes it"
    return f"{name} is missing; {fix}"
