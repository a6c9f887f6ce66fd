"""What all commands have in common: their help, and `--wait`. See docs/start/command-line.md.

An option's first long name is the one that the help shows. Its other names are aliases from earlier releases.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, Final

from typer.core import TyperCommand

__all__ = ["SAME_VERBS", "Command", "placeholder", "shown_names"]

# Maps an alias to a verb. It works in every command group that has the verb, unless a command there has the same name
# as the alias.
SAME_VERBS: Final = {
    "add": "create",
    "create": "add",
    "remove": "delete",
    "delete": "remove",
    "get": "show",
    "cancel": "end",
    "migrate": "move",
    "reinstall": "rebuild",
}

# These commands print a list, so the verb `list` is optional.
_LISTS: Final = ("events", "audit")
_WAIT, _DETACH = "--wait", "--detach"
# Longer than any backup or migration, but finite, so that a script cannot hang forever.
_LONGEST_WAIT: Final = "24h"
# This also matches a mistyped duration, so that it is refused instead of being taken for a name.
_LIKE_A_DURATION: Final = re.compile(r"-?[\d.,:]+ ?[A-Za-z]*|(?:[\d.]+ ?[dhms][a-z]* ?)+", re.IGNORECASE)
# A hexadecimal id prefix, such as `0199c`. It needs a letter other than `d`, because `1000d` is a duration.
_LIKE_AN_ID: Final = re.compile(r"(?=.*[abcef])[0-9a-f]{4,}")


# Options, parameters and contexts below are typed as Any, because typer vendors click and does not export its classes.


def shown_names(option: Any) -> list[str]:
    """Return the names under which the help lists an option."""
    short = [name for name in option.opts if not name.startswith("--")]
    long = [name for name in option.opts if name not in short]
    return [*short, *long[:1], *option.secondary_opts]


def placeholder(parameter: Any) -> str:
    """Return the word in capitals that stands for a value, or its choices. It is empty for a flag."""
    if parameter.param_type_name == "argument":
        name = (parameter.metavar or parameter.name.upper()).strip("[].")
        return f"{name}..." if parameter.nargs == -1 else str(name)
    if parameter.is_flag:
        return ""
    if stated := parameter.metavar or "|".join(getattr(parameter.type, "choices", ())):
        word = stated
    elif parameter.type.name.startswith("int"):
        word = "N"
    else:
        word = shown_names(parameter)[-1].lstrip("-").upper()
    is_value_optional = parameter.opts[0] == _WAIT
    return f"[{word}]" if is_value_optional else str(word)


class Command(TyperCommand):
    """A command of `better-compute`."""

    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        """Return the words of the usage line."""
        arguments = [param for param in self.get_params(ctx) if param.param_type_name == "argument"]
        return [
            "[OPTIONS]",
            *(placeholder(argument) if argument.required else f"[{placeholder(argument)}]" for argument in arguments),
        ]

    def format_options(self, ctx: Any, formatter: Any) -> None:
        """Write the arguments and the options into the help."""
        for title, kind in (("Arguments", "argument"), ("Options", "option")):
            parameters: list[Any] = [param for param in self.get_params(ctx) if param.param_type_name == kind]
            if rows := [
                (_heading(parameter), _help_text(parameter)) for parameter in parameters if not parameter.hidden
            ]:
                with formatter.section(title):
                    formatter.write_dl(rows)

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse the arguments, after rewriting `--wait` and `--detach` into what this command declares.

        A command that declares either option accepts both, and `--wait` may be given without a duration.
        """
        if self.name in _LISTS and args[:1] == ["list"]:
            args = args[1:]
        options: dict[str, Any] = {name: param for param in self.params for name in param.opts}
        if _WAIT in options or _DETACH in options:
            args = _rewrite_wait_and_detach(ctx, args, options)
        return super().parse_args(ctx, args)


def _rewrite_wait_and_detach(ctx: Any, args: list[str], options: dict[str, Any]) -> list[str]:
    """Return the arguments in terms of the options that the command declares.

    - It declares `--wait`: a bare `--wait` gets the option's default duration, or else `_LONGEST_WAIT`.
    - It declares only `--wait`: `--detach` is dropped, unless the command waits by default. The parser then refuses it.
    - It declares only `--detach`, so it waits by default: a bare `--wait` is dropped.
    """
    indexes = list(_option_indexes(args, options))
    given = {args[index].partition("=")[0] for index in indexes}
    if _WAIT in given and _DETACH in given:
        ctx.fail(f"give either {_WAIT} or {_DETACH}")
    words = list(args)
    dropped: set[int] = set()
    for index in indexes:
        if args[index] == _DETACH and _DETACH not in options:
            waits_by_default = options[_WAIT].default is not None
            if not waits_by_default:
                dropped.add(index)
        elif args[index].partition("=")[0] == _WAIT:
            next_word = args[index + 1] if index + 1 < len(args) else ""
            has_duration = args[index] != _WAIT or _is_wait_duration(next_word)  # `--wait=5m` or `--wait 5m`
            if _WAIT not in options:
                if has_duration:
                    ctx.fail(f"it waits until the work has ended: give {_WAIT} no duration")
                dropped.add(index)
            elif not has_duration:
                words[index] = f"{_WAIT}={options[_WAIT].default or _LONGEST_WAIT}"
    return [word for index, word in enumerate(words) if index not in dropped]


def _option_indexes(words: list[str], options: dict[str, Any]) -> Iterator[int]:
    """Yield the index of each word that is an option, and not the value of one."""
    # The word after `--wait` is not skipped, because its duration is optional and another option may follow at once.
    is_value = False
    for index, word in enumerate(words):
        if is_value:
            is_value = False
        elif word == "--":
            return
        elif word.startswith("-"):
            yield index
            is_value = word != _WAIT and word in options and not options[word].is_flag


def _is_wait_duration(word: str) -> bool:
    """Return whether the word after `--wait` is its duration, and not the next argument."""
    return bool(_LIKE_A_DURATION.fullmatch(word.strip())) and not _LIKE_AN_ID.fullmatch(word)


def _heading(parameter: Any) -> str:
    if parameter.param_type_name == "argument":
        return placeholder(parameter)
    return f"{', '.join(shown_names(parameter))} {placeholder(parameter)}".rstrip()


def _help_text(parameter: Any) -> str:
    text, default = parameter.help or "", parameter.default
    if parameter.required and parameter.param_type_name == "option":
        return f"{text} Required.".lstrip()
    is_default_shown = isinstance(default, str | int | float) and not isinstance(default, bool) and default != ""
    if is_default_shown:
        return text if "Default" in text else f"{text} Default: {default}.".lstrip()
    return str(text)
