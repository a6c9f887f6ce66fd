"""`better-compute`: the command line for operators, which also runs the control plane.

A new command gets a row in `command_list`.

Commands are imported only when they are run. A *light* command parses its own arguments and starts without typer.
"""

from __future__ import annotations

import atexit
import gc
import sys
from contextlib import suppress
from importlib import import_module
from types import ModuleType
from typing import Any

from bettercompute.cli.command_list import COMMANDS, help_text


def main() -> None:
    """Run the command line."""
    if sys.argv[1:] in (["--help"], ["-h"]) and sys.stdout is not None:
        with suppress(OSError):  # on failure, fall through to typer, which reports the write error
            sys.stdout.write(help_text())
            sys.stdout.flush()
            return
    # Imports make many objects and no garbage. At the default threshold, GC takes a quarter of the startup time.
    gc.set_threshold(20_000)
    # At exit, Python would search every loaded module for garbage, only to free memory that the kernel frees anyway.
    atexit.register(gc.freeze)
    light_command = _import_command(sys.argv[1:])
    if light_command is not None:
        # Skip the program's name and the command's, which may have several words.
        options = light_command.parse(sys.argv[1 + len(light_command.name.split()) :])
        if not options.help:
            sys.exit(light_command.main(options))
    # Imported lazily: importing typer takes longer than listing the commands.
    from bettercompute.cli import output
    from bettercompute.cli.application import app

    output.guard(app)


def _import_command(arguments: list[str]) -> Any:
    """Import the command that the arguments name. Return it if it is light, and None if typer must take over."""
    lazy_command = COMMANDS.get(arguments[0]) if arguments else None
    if lazy_command is None:
        return None
    if lazy_command.light:
        _import_websockets()
        return _load(lazy_command.where)
    light_subcommands = lazy_command.more  # such as `instances ssh`
    if light_subcommands and len(arguments) > 1 and arguments[1] in light_subcommands.names:
        return _load(light_subcommands.where)[arguments[1]]
    # Import it now with GC turned off, which is faster. typer finds it loaded.
    _load(lazy_command.where)
    return None


def _load(import_path: str) -> Any:
    """Import `module:name`. Imported objects live as long as the process, so exclude them from GC."""
    module, _, name = import_path.partition(":")
    gc.disable()
    try:
        return getattr(import_module(module), name)
    finally:
        gc.freeze()
        gc.enable()


def _import_websockets() -> None:
    """Import websockets without `importlib.metadata`, which would take a tenth of the time of the `exec` command.

    websockets imports `importlib.metadata` but uses it only in unreleased builds, so an empty module stands in for it.
    If the import fails with the stand-in, websockets is imported normally when it is first needed.
    """
    unused = "importlib.metadata"
    if unused not in sys.modules:
        sys.modules[unused] = ModuleType(unused)
        with suppress(AttributeError, ImportError):
            import_module("websockets")
        del sys.modules[unused]


if __name__ == "__main__":
    main()
