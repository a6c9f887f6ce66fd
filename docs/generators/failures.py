"""The reasons and conditions that the programs print, each with its meaning and its fix from failures.toml."""

from __future__ import annotations

import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from docs.generators.markdown import anchor, code, generated, table

INTRODUCTION = """\
When something fails, the program prints a message and a reason, such as `no-kvm`. Search this page for the reason.
The same reason can stand in several sections. [Reasons](reasons.md) has those with which the API refuses a request,
and [Known issues](known-issues.md) the rare faults that print no reason."""


@dataclass(frozen=True, slots=True)
class Section:
    """The failures of one area."""

    title: str
    intro: str
    sources: Sequence[str]
    rows: Mapping[str, Sequence[str]]
    last_column: str = "fix"

    @property
    def reasons(self) -> list[str]:
        """Every reason that the section explains. One row may have several."""
        return [reason for row in self.rows for reason in row.split()]


def sections() -> list[Section]:
    """Return the sections in the order of the page."""
    tables = tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))
    return [Section(title, **fields) for title, fields in tables.items()]


def page() -> str:
    """Return docs/reference/failures.md."""
    found = sections()
    parts = [
        generated("docs/generators/failures.toml"),
        "# Troubleshooting: failures and their fixes",
        INTRODUCTION,
        "\n".join(f"- [{section.title}](#{anchor(section.title)})" for section in found),
    ]
    for section in found:
        rows = [(", ".join(map(code, reasons.split())), *texts) for reasons, texts in section.rows.items()]
        parts += [f"## {section.title}", section.intro, table(("reason", "meaning", section.last_column), rows)]
    return "\n\n".join(parts)
