"""The page Extending sends a contributor to files that exist, and to the file that defines each name."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "docs/internals/extending.md").read_text("utf-8")
PATH = r"`([\w/]+/\w+\.(?:py|proto|sql))`"
FOR_THE_READER_TO_WRITE = {"daemon/handlers/host_ping.py"}


def file_of(path):
    return ROOT / path if path.startswith(("proto/", "tests/")) else ROOT / "src/bettercompute" / path


def defines(path, name):
    return re.search(rf"(?m)^(class |def |async def |message |-- name: )?{name}\b", file_of(path).read_text("utf-8"))


def test_each_file_exists():
    assert {path for path in re.findall(PATH, PAGE) if not file_of(path).is_file()} == FOR_THE_READER_TO_WRITE


def test_each_name_is_defined_in_the_file_beside_it():
    in_prose = [(name, [path]) for name, path in re.findall(rf"`(\w+)`\s+(?:in|of)\s+{PATH}", PAGE)]
    in_tables = [
        (name, paths)
        for files, change in re.findall(r"(?m)^\| (.*?) \| (.*) \|$", PAGE)
        if (paths := re.findall(PATH, files))
        for name in re.findall(r"\b(?:in|of) `([\w.]+)`", change)
    ]
    assert in_prose
    assert in_tables
    assert [name for name, paths in in_prose + in_tables if not any(defines(path, name) for path in paths)] == []
