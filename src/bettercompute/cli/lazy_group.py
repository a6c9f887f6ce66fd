"""A command group that imports each command's module on first use.

Importing all commands takes longer than most commands take to run. Each command is wrapped here, so it may
simply raise `Refused` or `Unavailable`.
"""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Iterator, Mapping
from functools import wraps
from importlib import import_module
from typing import TYPE_CHECKING, Any, cast

import typer
from typer.core import TyperArgument, TyperGroup, TyperOption
from typer.main import get_group

from bettercompute.cli import output, usage_errors
from bettercompute.cli.ca_file import add_ca_file_option
from bettercompute.cli.command_list import LazyCommand, help_sections
from bettercompute.cli.grammar import SAME_VERBS, Command
from bettercompute.cli.program_words import ProgramCommand
from bettercompute.errors import BetterComputeError, Bug

if TYPE_CHECKING:
    from bettercompute.cli.light_command import LightCommand

SUMMARY_CHARACTERS_MAX = 1_000  # large enough that no summary is truncated


# Commands, contexts and formatters are typed as Any, because typer vendors click, whose classes have no public name.


class _LazyCommands(Mapping[str, Any]):
    """A group's commands by name. Each is built on first lookup."""

    def __init__(self, table: Mapping[str, LazyCommand]) -> None:
        self._table = table
        self._cache: dict[str, Any] = {}

    def __getitem__(self, name: str) -> Any:
        if name not in self._cache:
            lazy_command = self._table[name]
            module_name, _, attribute = lazy_command.where.partition(":")
            target = getattr(import_module(module_name), attribute)
            # The attribute is the command itself, or a dict of commands by name.
            target = target[name] if isinstance(target, Mapping) else target
            command = _build_command(name, target, takes_program=lazy_command.takes_program)
            self._cache[name] = command
            command.hidden = lazy_command.hidden
            # A group may have further subcommands in a module that is slow to import. Those stay lazy themselves.
            if slow_subcommands := lazy_command.more:
                table = dict.fromkeys(slow_subcommands.names, LazyCommand(slow_subcommands.where, summary=""))
                command.commands = ChainMap(cast("Any", _LazyCommands(table)), command.commands)
        return self._cache[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._table)

    def __len__(self) -> int:
        return len(self._table)


class CommandGroup(TyperGroup):
    """Lists its commands with whole sentences, where typer would cut them to one line."""

    def summaries(self) -> list[tuple[str, str]]:
        """Return the name and the first sentence of each command."""
        return [
            (name, command.get_short_help_str(SUMMARY_CHARACTERS_MAX))
            for name, command in self.commands.items()
            if not command.hidden
        ]

    def format_commands(self, ctx: Any, formatter: Any) -> None:  # noqa: ARG002 - typer's signature
        """Write the list of commands into the help."""
        with formatter.section("Commands"):
            formatter.write_dl(self.summaries())

    def resolve_command(self, ctx: Any, args: list[str]) -> tuple[str | None, Any, list[str]]:
        """Find the command that `args` name. `help COMMAND` means `COMMAND --help`."""
        if args == ["help"]:
            typer.echo(ctx.get_help())
            ctx.exit()
        if args[:1] == ["help"]:
            # A group resolves the rest itself: `help nodes list` becomes `nodes help list`. A command loses its
            # arguments, because after them `exec` and `script` would pass `--help` to the node.
            is_group = isinstance(self.commands.get(args[1]), TyperGroup)
            args = [args[1], "help", *args[2:]] if is_group else [args[1], "--help"]
        # Accept a synonym for a verb, such as `create` for `add`.
        if args and args[0] not in self.commands and SAME_VERBS.get(args[0]) in self.commands:
            args = [SAME_VERBS[args[0]], *args[1:]]
        if args and args[0] not in self.commands:
            ctx.fail(usage_errors.unknown_command(args[0], self))
        return super().resolve_command(ctx, args)


def lazy_group_class(table: Mapping[str, LazyCommand]) -> type[TyperGroup]:
    """Return the `cls` of a `typer.Typer` whose commands are those of `table`."""
    commands = _LazyCommands(table)  # typer makes a new group for each call, and the commands are built only once

    class LazyGroup(CommandGroup):
        def __init__(self, **options: Any) -> None:
            super().__init__(**{**options, "commands": commands})

        def summaries(self) -> list[tuple[str, str]]:
            return [(name, lazy_command.summary) for name, lazy_command in table.items() if not lazy_command.hidden]

        def format_commands(self, ctx: Any, formatter: Any) -> None:  # noqa: ARG002 - typer's signature
            formatter.write("\n".join([*help_sections(formatter.width), ""]))

        def main(self, *arguments: Any, **options: Any) -> Any:
            return usage_errors.run_with_plain_errors(super().main, *arguments, **options)

    return LazyGroup


class _LightCommandAdapter(Command):
    """Wraps a `LightCommand` for typer's help and completion. argparse still parses the arguments.

    A `LightCommand` is a command that normally starts without importing typer, to save time.
    """

    def __init__(self, light: LightCommand) -> None:
        self._light = light
        # argparse has no public way to list a parser's options.
        actions = light.parser()._actions  # noqa: SLF001 - no public way
        arguments = [
            TyperArgument(
                param_decls=[argument.name.lower()],
                required=argument.required,
                nargs=-1 if argument.several else 1,
                help=argument.help,
            )
            for argument in light.arguments
        ]
        options = [
            TyperOption(
                param_decls=sorted(action.option_strings, key=len),
                is_flag=action.nargs == 0,
                multiple=isinstance(action.default, list),
                metavar=str(action.metavar) if action.metavar else None,
                help=action.help,
            )
            for action in actions
        ]
        super().__init__(
            light.name.split()[-1],
            help=light.description,
            params=[*arguments, *options],
            context_settings={"help_option_names": ["--help", "-h"]},
            rich_markup_mode=None,
        )

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Keep the arguments unparsed, for `invoke` to pass to argparse."""
        ctx.args = args
        return args

    def invoke(self, ctx: Any) -> int:
        options = self._light.parse(ctx.args)
        if options.help:
            typer.echo(self.get_help(ctx))
            return 0
        return self._light.main(options)


def _build_command(name: str, target: Any, *, takes_program: bool) -> Any:
    """Build the click command for a function, a `typer.Typer` or a `LightCommand`.

    With `takes_program`, the arguments after `--` are a program to run, and are not parsed.
    """
    # Only a `LightCommand` is not callable. `isinstance` would import its module and argparse, which costs time.
    if not callable(target):
        return _LightCommandAdapter(target)
    # Help without rich's frames: drawing them costs more than everything else that `--help` does.
    wrapper_app = typer.Typer(add_completion=False, rich_markup_mode=None)
    if isinstance(target, typer.Typer):
        _use_our_classes(target)
        wrapper_app.add_typer(target, name=name, cls=CommandGroup)
    else:
        wrapper_app.command(name, cls=ProgramCommand if takes_program else Command)(target)
    command = get_group(wrapper_app).commands[name]
    add_ca_file_option(command)
    _wrap_with_error_reporting(command)
    return command


def _use_our_classes(group: typer.Typer) -> None:
    """Make typer build all commands and groups in `group` with our help format and our handling of `--wait`."""
    for command in group.registered_commands:
        command.cls = Command
    for inner in group.registered_groups:
        assert inner.typer_instance is not None, "`add_typer` sets it"
        inner.cls = CommandGroup
        _use_our_classes(inner.typer_instance)


def _wrap_with_error_reporting(command: Any) -> None:
    """Make an expected error end a command, or any command of a group, with one sentence and its exit code."""
    for subcommand in getattr(command, "commands", {}).values():
        _wrap_with_error_reporting(subcommand)
    if (callback := command.callback) is None:
        return

    @wraps(callback)
    def reporting(**parameters: Any) -> Any:
        try:
            return callback(**parameters)
        except (BetterComputeError, OSError) as error:
            # An OSError without a file comes from writing the output, which `output.guard` reports.
            if isinstance(error, Bug) or (isinstance(error, OSError) and not error.filename):
                raise
            raise typer.Exit(output.report(error)) from None

    command.callback = reporting
