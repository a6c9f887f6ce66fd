"""The tables of measured figures, which pages take from bench/results.toml."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from docs.generators.markdown import table

# A mark, and the table that an earlier run has put below it.
MARKED_TABLE = re.compile(
    r"^(<!-- `make docs` fills in \[([\w-]+)\] of bench/results\.toml\. -->)\n(?:\n(?:\|.*\n)+)?", re.MULTILINE
)
_NAMED_FIGURE = re.compile(r"\{([\w-]+)\.(\w+)\}")


def read(root: Path) -> dict[str, Any]:
    """Return the sections of the file, by name."""
    return tomllib.loads((root / "bench/results.toml").read_text(encoding="utf-8"))


def fill(page: str, results: Mapping[str, Any]) -> str:
    """Return the page with the current table below each mark."""
    return MARKED_TABLE.sub(lambda mark: f"{mark[1]}\n\n{_table(mark[2], results)}\n", page)


def _table(name: str, results: Mapping[str, Any]) -> str:
    columns = results[name]["columns"]
    if name == "targets":
        rows = [row for section in results.values() for row in section.get("targets", ())]
    else:
        rows = results[name]["rows"]
    for row in rows:
        if len(row) != len(columns):
            raise ValueError(f"bench/results.toml: [{name}] has {len(columns)} columns, but the row {row}")
    return _NAMED_FIGURE.sub(lambda figure: results[figure[1]]["figures"][figure[2]], table(columns, rows))
