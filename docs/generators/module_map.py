"""The map: every module, what it does, the page that describes it, and the tests named after it."""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from pathlib import Path

from docs.generators import references
from docs.generators.markdown import anchor, generated, table

INTRODUCTION = """\
# Map

Every module of `src/bettercompute/` with the first sentence of its docstring, the page that describes it, and the tests
that are named after it. [Architecture](../internals/architecture.md) describes the packages."""

# The first pattern that fits the start of a word in a module's path gives its subject.
_SUBJECTS = {
    "The core": r"^(protocol|pki|transport|session|delivery|gateway)/"
    r"|^daemon/(journal|session|commands|identity|renewal)/",
    "Simulator and fakes": r"^testing/",
    "OpenStack's API": r"openstack",
    "Bare metal": r"metal|machine|ramdisk|bmc|daemon/site/|redfish|port_profile",
    "GPUs and placement": r"gpu|booking|capacity|allocation|daemon/devices/|calendar",
    "Billing and shops": r"billing|ledger|customer|owner|shop|catalog|quot|price|spending|termination|order|interval",
    "VMs": r"^(vms|workflows)/|instance|image|network|address|firewall|volume|pool|storage/|migration/"
    r"|backups|backup_plan|stores|drain|reverse|router|spread|ssh_key|outage|traffic|licence|guest|nat_|dhcp",
    "Fleet and operations": r"",
}


def page(root: Path) -> str:
    """Return docs/reference/map.md."""
    source = root / "src" / "bettercompute"
    tests = _tests_by_name(root / "tests")
    rows: dict[str, list[tuple[str, str, str, str]]] = {subject: [] for subject in _SUBJECTS}
    for path in sorted(source.rglob("*.py")):
        relative = path.relative_to(source)
        if "gen" in relative.parts or path.name == "__init__.py":
            continue
        docstring = ast.get_docstring(ast.parse(path.read_text(encoding="utf-8"))) or ""
        rows[_subject_of(relative)].append(
            (
                f"[{relative}](../../src/bettercompute/{relative})",
                " ".join(docstring.partition("\n\n")[0].split()),
                ", ".join(_page_link(reference) for reference in dict.fromkeys(references.pages(docstring))),
                ", ".join(f"[{test.name}](../../{test.relative_to(root)})" for test in tests.get(relative.stem, ())),
            )
        )
    parts = [generated("the docstrings of src/"), INTRODUCTION]
    for subject, modules in rows.items():
        parts += [f"## {subject}", table(("module", "does", "page", "tests"), modules)]
    return "\n\n".join(parts)


def _subject_of(module: Path) -> str:
    return next(name for name, pattern in _SUBJECTS.items() if re.search(f"(?<![a-z])(?:{pattern})", str(module)))


def _page_link(reference: references.Reference) -> str:
    target = f"../{reference.page}" + (f"#{anchor(reference.heading)}" if reference.heading else "")
    return f"[{reference.heading or reference.page}]({target})"


def _tests_by_name(folder: Path) -> dict[str, list[Path]]:
    """Return the test files by the module's name that follows `test_`."""
    found: dict[str, list[Path]] = defaultdict(list)
    for path in sorted(folder.rglob("test_*.py")):
        found[path.stem.removeprefix("test_")].append(path)
    return found
