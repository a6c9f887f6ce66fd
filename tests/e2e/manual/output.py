"""Compares what a command printed with what its page shows: every line, whole and in order.

A line `...` stands for any lines. The widths of columns and empty lines do not count.
"""

import re

ID = r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}"
TIME = r"\d{4}-\d\d-\d\d \d\d:\d\d(?::\d\d)?"
DURATION = r"\b\d+(?:\.\d+)? ?(?:ms|s|min|m|h|days)\b"
# What differs between runs and hosts: how the pages write it, and what may be printed in its place.
MASKS = {
    ID: ID,
    TIME: TIME,
    DURATION: DURATION,
    r"(?<=bc[jt]1_)\w*\.\.\.": r"\S+",
    r"(?<=whsec_)\.\.\.": r"\S+",
    r"\b[0-9a-f]{64}\b": r"[0-9a-f]{64}",
    r"(?<=dev-)[0-9a-f]{8}": r"\w{8}",
    r"(?<=127\.0\.0\.1:)\d+": r"\d+",
    r"vm 10\.0\.0\.17 debian 12": r".+",
    r"[\d.]+-\d+-amd64": r"\S+",
    r"/dev/vda1 .*%": r".+%",
    r"(?:bc\.dev/\S+, )+": r"(?:bc\.dev/\S+, )+",
    r"\d+(?= migrations are applied)": r"\d+",
    r"changed: software": r"(?:changed: .+|nothing changed)",
    # `nodes list` fills the room that the host's facts leave with more columns.
    r"SITE ROLE$": r"SITE ROLE.*",
    r"default node$": r"default node.*",
}
MASKED = re.compile("|".join(f"({written})" for written in MASKS) + "|.")


def compare(*, shown, printed):
    """Return the page's ids with those that were printed in their places, or None if the output differs."""
    pattern = "".join(r"(?:.*\n)*?" if line == "..." else MASKED.sub(_pattern, line) + "\n" for line in _plain(shown))
    found = re.fullmatch(pattern, "".join(f"{line}\n" for line in _plain(printed)))
    return found and dict(zip(re.findall(ID, "\n".join(shown)), found.groups(), strict=True))


def _pattern(found):
    if found.lastindex is None:
        return re.escape(found[0])
    pattern = list(MASKS.values())[found.lastindex - 1]
    return f"({ID})" if pattern == ID else pattern


def _plain(lines):
    return [" ".join(line.split()) for line in lines if line.strip()]
