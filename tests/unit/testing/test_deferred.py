"""Only `make test-system` leaves tests out, its lists name tests that exist, and what stays reaches all the source."""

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
    records = [
        Record("a.py::test_slow[1]", 9, frozenset("xy")),
        Record("a.py::test_slow[2]", 9, frozenset("x")),
        Record("a.py::test_cases[same]", 3, frozenset("y")),
        Record("a.py::test_cases[other]", 2, frozenset("xyz")),
        Record("a.py::test_instant", 0.1, frozenset("x")),
        Record("b.py::test_alone", 9, frozenset("x")),
    ]
    assert overlap.overlapping(records) == ["a.py::test_cases[same]", "a.py::test_slow"]


@given(st.lists(st.tuples(st.sampled_from("abc"), st.floats(0, 60), st.frozensets(st.sampled_from("tuvwxyz")))))
def test_what_stays_reaches_every_place_and_every_file(rows):
    records = [Record(f"{file}.py::test_it[{number}]", *rest) for number, (file, *rest) in enumerate(rows)]
    listed = set(overlap.overlapping(records))

    def reach(some):
        return {place for one in some for place in (*one.places, one.node_id.partition("::")[0])}

    assert reach(one for one in records if listed.isdisjoint(selection.names_of(one.node_id))) == reach(records)
