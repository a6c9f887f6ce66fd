"""Read the host's CDI specifications for NVIDIA's GPUs as container runtimes do.

A CDI (Container Device Interface) specification lists the files, mounts and hooks that a container needs to use a
device. The functions here do blocking file I/O.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

from bettercompute.text.quoting import printable

__all__: list[str] = []

_KIND: Final = "nvidia.com/gpu"
# A device in the second folder replaces the same one in the first.
_FOLDERS: Final = ("etc/cdi", "run/cdi")
_SUFFIXES: Final = (".json", ".yaml")
_BYTES_MAX: Final = 4 << 20
_REFRESH_HINT: Final = "or enable nvidia-cdi-refresh.path"


@dataclass(frozen=True, slots=True, kw_only=True)
class _Specification:
    path: Path
    """Its absolute path on the host."""
    text: str
    devices: Mapping[str, tuple[str, ...]]
    """For each device name, the host's files that a container with that device needs."""


def cdi_specification(folder: Path) -> str:
    """Return the text of the host's specifications for NVIDIA's GPUs. `folder` is the host's root."""
    return "\n".join(specification.text for specification in _specifications(folder))


def stale_cdi(folder: Path, uuids: Collection[str]) -> dict[str, str]:
    """Return the reason, by UUID, for each of these GPUs that the host's specifications keep from containers."""
    if not (specifications := list(_specifications(folder))):
        return {}
    return {uuid: problem for uuid in uuids if (problem := _problem(folder, specifications, uuid))}


def _problem(folder: Path, specifications: list[_Specification], uuid: str) -> str:
    """Return why containers cannot get this GPU, or an empty string. `specifications` are in ascending priority."""
    matching = [specification for specification in specifications if uuid in specification.devices]
    if not matching:
        return f"the CDI specification lacks {uuid}: run `nvidia-ctk cdi generate` again, {_REFRESH_HINT}"
    for first, second in pairwise(matching):  # two files of one folder have equal priority, and so conflict
        if first.path.parent == second.path.parent:
            both = f"{_shown(first.path)} and {_shown(second.path)}"
            return f"{both} both have {uuid}, so runtimes use neither: remove the older file"
    effective = matching[-1]
    if missing := next((path for path in effective.devices[uuid] if not _exists(folder, path)), None):
        fix = f"run `nvidia-ctk cdi generate --output={_shown(effective.path)}`"
        if effective.path.is_relative_to("/etc"):  # the refresh service writes into /run/cdi, which overrides /etc/cdi
            fix += f", {_REFRESH_HINT}"
        return f"the CDI specification needs {_shown(missing)}, which is gone: {fix}"
    return ""


def _specifications(folder: Path) -> Iterator[_Specification]:
    """Yield the specifications from the lowest priority to the highest."""
    for name in _FOLDERS:
        for path in sorted(file for file in (folder / name).glob("*") if file.suffix in _SUFFIXES):
            text = ""
            with contextlib.suppress(OSError), path.open("rb") as file:
                text = file.read(_BYTES_MAX).decode(errors="replace")
            if _KIND in text and (devices := parse_device_files(text)) is not None:
                yield _Specification(path=Path("/", name, path.name), text=text, devices=devices)


@functools.lru_cache(maxsize=8)  # the files are read each minute, and YAML is slow to parse
def parse_device_files(text: str) -> Mapping[str, tuple[str, ...]] | None:
    """Return the files that each device needs: `{}` for a damaged specification, and None for another vendor's."""
    try:
        document = _document(text)
        if document["kind"] != _KIND:
            return None
        common = _needed_files(document)
        return {device["name"]: (*common, *_needed_files(device)) for device in document["devices"]}
    except ValueError, LookupError, TypeError, AttributeError, RecursionError:
        return {}


def _document(text: str) -> Any:
    """Parse JSON, or else YAML. JSON may be indented by tabs, which YAML forbids."""
    with contextlib.suppress(ValueError):
        return json.loads(text)
    import yaml  # type: ignore[import-untyped]  # slow to import, and it has no types

    try:
        return yaml.safe_load(text)
    except yaml.YAMLError as error:
        raise ValueError from error


def _needed_files(section: Any) -> list[str]:
    edits = section.get("containerEdits") or {}
    paths = [mount["hostPath"] for mount in edits.get("mounts") or ()]
    paths += [hook["path"] for hook in edits.get("hooks") or ()]
    # Skip device files: they appear only when the driver is first used, so their absence is no fault.
    return [path for path in paths if path.startswith("/") and not path.startswith("/dev/")]


def _exists(folder: Path, path: str) -> bool:
    return os.path.exists(folder / path.lstrip("/"))  # noqa: PTH110 - unlike `Path.exists`, it raises nothing


def _shown(path: Path | str) -> str:
    return printable(str(path))[:120]
