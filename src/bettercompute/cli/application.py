"""The typer application behind `better-compute`."""

from __future__ import annotations

from typing import Annotated

import typer

import bettercompute
from bettercompute.cli.command_list import ABOUT, COMMANDS
from bettercompute.cli.lazy_group import lazy_group_class

app = typer.Typer(
    name="better-compute",
    cls=lazy_group_class(COMMANDS),
    no_args_is_help=True,
    context_settings={"help_option_names": ["--help", "-h"]},
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
    help=ABOUT,
)


def _version(requested: bool) -> None:
    if requested:
        from bettercompute.commit import describe_version, own_commit

        typer.echo(describe_version(bettercompute.__version__, commit=own_commit()))
        raise typer.Exit


@app.callback(help=ABOUT)
def _options(
    version: Annotated[
        bool, typer.Option("--version", callback=_version, is_eager=True, help="Print the version.")
    ] = False,
) -> None:
    pass
