"""Keep the memory of a running bcd small, by not keeping what its imports bring and it never uses."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from importlib import import_module
from importlib.machinery import ModuleSpec, SourceFileLoader
from types import FunctionType, ModuleType
from typing import Final

__all__: list[str] = []

# Nothing reads the annotations of these packages' functions once their module is imported.
_PACKAGES: Final = (
    *(f"bettercompute.{name}." for name in ("daemon", "delivery", "pki", "protocol", "session", "transport", "vms")),
    "bettercompute.text.",
    *("cryptography.", "google.protobuf.", "h2.", "hpack.", "hyperframe.", "structlog."),
)
# The attribute in which each decorator keeps its function.
_WRAPPED: Final = {property: "fget", classmethod: "__func__", staticmethod: "__func__"}


def make_imports_lean() -> None:
    """Call this before the daemon's modules are imported."""
    if _AnnotationDropper not in sys.meta_path:
        sys.meta_path.insert(0, _AnnotationDropper)
    _import_hyperframe()


def import_shutil() -> None:
    """Import shutil without the compressors that it loads for `make_archive`. Call this before argparse imports it.

    They take 1 MB, and can still be imported afterwards.
    """
    unused = [name for name in ("bz2", "lzma", "compression.zstd") if name not in sys.modules]
    sys.modules.update(dict.fromkeys(unused))  # type: ignore[arg-type]  # None makes the import fail
    try:
        import_module("shutil")
    finally:
        for name in unused:
            del sys.modules[name]


def _import_hyperframe() -> None:
    """Import hyperframe without `importlib.metadata`, which takes 1 MB and which it uses only in unreleased builds.

    If the import fails with the stand-in, hyperframe is imported normally when it is first needed.
    """
    unused = "importlib.metadata"
    if unused not in sys.modules:
        sys.modules[unused] = stand_in = ModuleType(unused)
        vars(stand_in).update(PackageNotFoundError=ImportError, version=None)
        with suppress(ImportError, TypeError):
            import_module("hyperframe")
        del sys.modules[unused]


class _AnnotationDropper:
    """An import finder that drops the annotations of a module's functions once the module has run.

    Python keeps a second function for each function's annotations. They take 5 MB in an idle bcd, and more on a host
    with guests. Dropping them after all imports would free too little, because no later import would reuse the memory.
    """

    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if not name.startswith(_PACKAGES):
            return None
        others = (finder for finder in sys.meta_path if finder is not _AnnotationDropper)
        spec = next(filter(None, (finder.find_spec(name, path, target) for finder in others)), None)
        if spec is None or not isinstance(spec.loader, SourceFileLoader):
            return spec
        execute = spec.loader.exec_module

        def exec_module(module: ModuleType) -> None:
            execute(module)
            for function in _functions_of(module):
                function.__annotate__ = None

        spec.loader.exec_module = exec_module  # type: ignore[method-assign] # this loader's only
        return spec


def _functions_of(module: ModuleType) -> Iterator[FunctionType]:
    """Yield the functions, methods and properties that a module defines."""
    for value in vars(module).values():
        is_own_class = isinstance(value, type) and value.__module__ == module.__name__
        for member in vars(value).values() if is_own_class else (value,):
            function = getattr(member, _WRAPPED[type(member)]) if type(member) in _WRAPPED else member
            if type(function) is FunctionType and function.__module__ == module.__name__:
                yield function
