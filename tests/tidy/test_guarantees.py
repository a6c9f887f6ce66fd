"""Each row of docs/internals/guarantees.md names modules and tests that exist."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
CITATION = re.compile(r"\[`([^`]+)`\]\(\.\./\.\./([^)]+)\)")


def cited(column):
    """Yield each name in a column of the tables, with the path that it links to."""
    lines = (ROOT / "docs/internals/guarantees.md").read_text("utf-8").splitlines()
    heading, rule, *rows = ([cell.strip() for cell in line.split("|")] for line in lines if line.startswith("|"))
    assert rows
    for row in rows:
        if row not in (heading, rule):
            for link in row[heading.index(column)].split(", "):
                found = CITATION.fullmatch(link)
                assert found, f"write each {column} as [`NAME`](../../PATH): {row[1]}"
                yield found[1], ROOT / found[2]


def test_every_cited_module_exists():
    for name, path in cited("module"):
        assert path in (ROOT / "src/bettercompute" / name, ROOT / name)
        assert path.exists()


def test_every_cited_test_exists():
    for name, path in cited("test"):
        if name.endswith(".txt"):
            assert path == ROOT / "tests/stories" / name
            assert path.is_file()
        else:
            assert path.match("test_*.py")
            assert name in re.findall(r"^(?:async )?def (test_\w+)\(", path.read_text("utf-8"), re.MULTILINE), path
