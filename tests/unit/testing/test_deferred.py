"""Only `make test-system` leaves tests out, its lists name tests that exist, and what stays reaches the source."""

import os
import re
import subprocess
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.deferred import overlap, selection
from tests.deferred.overlap import Record
from tests.suites import TESTS, suite_of

PLAIN = {"PYTHONPATH": str(TESTS.parent), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
CASES = "import pytest\n@pytest.mark.parametrize('case', 'ab')\n"


def passed(folder, *options):
    command = [sys.executable, "-m", "pytest", "-rp", *options]
    printed = subprocess.check_output(command, cwd=folder, env=os.environ | PLAIN, text=True)
    return [line.partition("::")[2] for line in printed.splitlines() if line.startswith("PASSED")], printed


@pytest.mark.parametrize(
    ("options", "defers"), [("--suite system", True), ("--suite system --all", False), ("", False)]
)
def test_only_the_plain_system_suite_leaves_out_files_tests_and_cases(tmp_path, options, defers):
    (tmp_path / "conftest.py").write_text(
        "from pathlib import Path\nfrom tests import suites\nfrom tests.deferred import selection\n"
        "suites.SYSTEM.add(Path.cwd())\nselection.SLOW, selection.OVERLAPPING = Path('slow'), Path('overlapping')\n"
    )
    (tmp_path / "slow").write_text("# a reason\n\ntest_file.py\n")
    (tmp_path / "overlapping").write_text("test_mixed.py::test_all\ntest_mixed.py::test_all_but_one[a]\n")
    (tmp_path / "test_file.py").write_text("def test_in_file(): pass\n")
    (tmp_path / "test_mixed.py").write_text(f"{CASES}def test_all(case): pass\n{CASES}def test_all_but_one(case): pass")
    ran, printed = passed(tmp_path, "-p", "tests.suites", "-p", "tests.deferred.selection", *options.split())
    deferred = ["test_in_file", "test_all[a]", "test_all[b]", "test_all_but_one[a]"]
    assert ran == [*([] if defers else deferred), "test_all_but_one[b]"]
    assert ("ALL=1" in printed) == defers


def test_the_lists_name_only_system_tests_that_exist():
    def is_a_system_test(name):
        file, *names = name.partition("[")[0].split("::")
        path = TESTS.parent / file
        return suite_of(path) == "system" and path.is_file() and {*names} <= {*re.findall(r"\w+", path.read_text())}

    names = selection.read(selection.SLOW) | selection.read(selection.OVERLAPPING) | overlap.NEVER_DEFERRED
    assert sorted(name for name in names if not is_a_system_test(name)) == []


def test_the_recorder_sees_a_branch_in_each_test_that_takes_it(tmp_path):
    (tmp_path / "product.py").write_text("def sign(number):\n    return 1 if number > 0 else -1\n")
    (tmp_path / "conftest.py").write_text(
        "from pathlib import Path\nfrom tests.deferred import overlap\n"
        "overlap.RECORDS, overlap.SOURCE = Path('records'), str(Path('product.py').resolve())\n"
    )
    (tmp_path / "test_sign.py").write_text(
        "import product, pytest\n@pytest.mark.parametrize('number', [1, 2, -1])\n"
        "def test_sign(number): product.sign(number)\n"
    )
    passed(tmp_path, "-p", "tests.deferred.overlap")
    one, two, negative = (record.places for record in overlap.read_records(tmp_path / "records"))
    assert one == two
    assert one - negative
    assert negative - one


def test_slow_tests_give_way_to_faster_ones_that_reach_the_same():
    rows = [
        ("storage/a.py::test_slow[1]", 9, "abcdef"),
        ("storage/a.py::test_slow[2]", 9, "a"),
        ("storage/a.py::test_cases[same]", 3, "bcdefg"),
        ("storage/a.py::test_cases[other]", 2, "abcdefg"),
        ("storage/a.py::test_instant", 0.1, "a"),
        ("storage/a.py::test_one_rare_branch", 9, "z"),
        ("storage/b.py::test_alone", 9, "a"),
        ("unit/c.py::test_of_make_test", 9, "a"),
        ("unit/c.py::test_of_make_test_too", 9, "a"),
    ]
    records = [Record(f"tests/{name}", seconds, frozenset(places)) for name, seconds, places in rows]
    deferred = ["test_cases[same]", "test_one_rare_branch", "test_slow"]
    assert overlap.overlapping(records) == [f"tests/storage/a.py::{name}" for name in deferred]


@given(st.lists(st.tuples(st.sampled_from("abc"), st.floats(0, 4), st.frozensets(st.sampled_from("stuvwxyz")))))
def test_each_file_keeps_a_test_and_no_deferred_one_is_worth_its_time(rows):
    records = [Record(f"tests/storage/{file}.py::test[{number}]", *rest) for number, (file, *rest) in enumerate(rows)]
    listed = set(overlap.overlapping(records))
    kept = [one for one in records if listed.isdisjoint(selection.names_of(one.node_id))]
    reached = {place for one in kept for place in one.places}
    assert {one.file for one in kept} == {one.file for one in records}
    assert all(len(one.places - reached) * overlap.PLACE_S_MAX <= one.seconds for one in records)
