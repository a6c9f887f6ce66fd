"""Generates the pages of docs/ that the code knows better: `make docs`, or `python -m docs.generate`.

What is generated: most of reference/, and the tables of figures. A test renders it in memory and compares,
so a page that disagrees with the code cannot be committed.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path

from docs.generators import (
    command_line,
    doctor_checks,
    event_reference,
    expiry,
    failures,
    limits,
    module_map,
    openapi,
    powers,
    protocol_reference,
    results,
    states,
    telemetry_reference,
)

DOCS = Path(__file__).parent
ROOT = DOCS.parent

# Any other file in reference/ is generated, or is removed as stale.
HANDWRITTEN = (
    "reference/formats.md",
    "reference/after-a-restore.md",
    "reference/benchmarks.md",
    "reference/interruptions.md",
    "reference/known-issues.md",
    "reference/threat-model.md",
    "reference/older-releases.md",
    "reference/upgrade-notes.md",
)
WITH_FIGURES = ("operate/performance.md", "reference/benchmarks.md", "../bench/README.md", "../README.md")

PAGES: Mapping[str, Callable[[], str]] = {
    "reference/powers.md": powers.page,
    "reference/limits.md": limits.page,
    "reference/map.md": lambda: module_map.page(ROOT),
    "reference/states.md": states.page,
    "reference/cli.md": command_line.page,
    "reference/doctor.md": doctor_checks.page,
    "reference/expiry.md": expiry.page,
    "reference/failures.md": failures.page,
    "reference/openapi.json": openapi.page,
    "reference/protocol.md": lambda: protocol_reference.page(ROOT / "proto"),
    "reference/reasons.md": telemetry_reference.reasons,
    "reference/events.md": event_reference.page,
    "reference/metrics.md": telemetry_reference.metrics,
}


def render() -> dict[str, str]:
    """Return every generated page by its path below docs/."""
    measured = results.read(ROOT)
    filled = {name: results.fill((DOCS / name).read_text(encoding="utf-8"), measured) for name in WITH_FIGURES}
    return filled | {name: f"{page().rstrip()}\n" for name, page in PAGES.items()}


def stale() -> list[str]:
    """Return the files in reference/ that nothing renders any more."""
    found = [path for path in DOCS.glob("reference/*") if path.is_file()]
    return sorted(name for path in found if (name := str(path.relative_to(DOCS))) not in {*PAGES, *HANDWRITTEN})


def main() -> None:
    """Write the pages and remove what is stale."""
    for name, text in render().items():
        path = DOCS / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(text, encoding="utf-8")
    for name in stale():
        (DOCS / name).unlink()


if __name__ == "__main__":
    main()
