"""Conflicts about instances, addresses, backups and customers have codes, and every code is in use."""

import re
from pathlib import Path

from bettercompute.protocol.statuses import Code, Reason

SOURCE = Path(__file__).resolve().parents[2] / "src/bettercompute"
WITH_CODES = (
    *("services/instances", "services/network", "services/images", "services/backups", "services/migration"),
    *("services/customers", "services/bookings", "services/owners.py"),
    *("billing", "capacity", "vms", "workflows"),
)
# These refuse a host's report, which never reaches the API.
ABOUT_REPORTS = {"capacity/assignments.py", "vms/sections.py"}
FILES = {str(path.relative_to(SOURCE)): path for path in SOURCE.rglob("*.py")}


def test_no_conflict_lacks_a_code():
    bare = [
        name
        for name, path in FILES.items()
        if name.startswith(WITH_CODES)
        and name not in ABOUT_REPORTS
        and re.search(r"refuse\(\s*Reason\.CONFLICT,", path.read_text(encoding="utf-8"))
    ]
    assert bare == [], "raise `conflict(Code.X, problem, fix)` instead"


def test_every_code_is_raised_has_a_meaning_and_is_no_reason():
    text = "".join(path.read_text(encoding="utf-8") for name, path in FILES.items() if "wording" not in name)
    assert set(re.findall(r"\bCode\.([A-Z_]+)", text)) == {code.name for code in Code}
    assert all(code.meaning.endswith(".") for code in Code)
    assert not set(Code) & set(Reason)


def test_texts_for_customers_speak_as_the_provider():
    paths = [*FILES.values(), *(SOURCE / "console/web/portal").glob("*.js")]
    found = [path.name for path in paths if "your provider" in path.read_text(encoding="utf-8").lower()]
    assert found == [], 'write "we" or "support" instead'
