"""The longest files start first, and the slices hold each test once."""

import argparse
import json
import os
import subprocess
import sys
from types import SimpleNamespace

import pytest

from tests import durations, schedule
from tests.suites import SLICES, TESTS, parse_slice


class Item:
    def __init__(self, nodeid, scope="function"):
        self.nodeid, self.path = nodeid, TESTS / nodeid.partition("::")[0]
        self._fixtureinfo = SimpleNamespace(name2fixturedefs={"fleet": [SimpleNamespace(scope=scope)]})

    def get_closest_marker(self, name):
        return name == "long"


def test_slices_are_balanced_and_hold_each_test_once(tmp_path, monkeypatch):
    monkeypatch.setattr(durations, "RECORDED", tmp_path / "durations.json")
    durations.RECORDED.write_text(json.dumps({"a.py::test_boot": 400, "b.py::test_seed": 20}))
    seeds = [Item(f"b.py::test_seed[{seed}]") for seed in range(300)]
    plans = [Item(f"c.py::test_new[{number}]", scope="module") for number in range(50)]
    items = [*seeds, *plans, Item("a.py::test_boot"), Item("d.py::test_new")]
    slices, seconds = schedule.slices(items, SLICES, together=schedule.shared_setup), durations.expected_s(items)
    assert sorted(item.nodeid for one in slices for item in one) == sorted(item.nodeid for item in items)
    loads = [sum(map(seconds.get, one)) for one in slices]
    assert max(loads) - min(loads) <= 20
    assert sum(bool(set(one) & set(seeds)) for one in slices) == SLICES
    assert sum(bool(set(one) & set(plans)) for one in slices) == 1


@pytest.fixture
def run(tmp_path):
    """Run pytest with these hooks on two small files, and return the tests that passed."""
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers = long\n")
    (tmp_path / "durations.json").write_text('{"test_slow.py": 9}')
    (tmp_path / "conftest.py").write_text(
        "import pathlib\nfrom tests import durations\ndurations.RECORDED = pathlib.Path('durations.json')\n"
        "def pytest_terminal_summary(config, terminalreporter):\n"
        "    durations.note(config, sum(terminalreporter.stats.values(), []))\n"
    )
    (tmp_path / "test_many.py").write_text("def test_b(): pass\ndef test_a(): pass\n")
    (tmp_path / "test_slow.py").write_text(
        "import pytest\ndef test_one(): pass\n"
        "@pytest.mark.long\n@pytest.mark.parametrize('seed', range(20))\ndef test_seed(seed): pass\n"
    )
    plain = {"PYTHONPATH": str(TESTS.parent), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}

    def run(*options):
        command = [sys.executable, "-m", "pytest", "-rp", "-p", "tests.suites", "-p", "tests.schedule", *options]
        printed = subprocess.check_output(command, cwd=tmp_path, env=os.environ | plain, text=True)
        return [line.partition("::")[2] for line in printed.splitlines() if line.startswith("PASSED")]

    return run


def test_a_run_begins_with_its_longest_file_and_notes_its_durations(run, tmp_path):
    assert run("--suite", "quick", "-m", "not long") == ["test_one", "test_b", "test_a"]
    assert run("--slice", "10", "-m", "long") == ["test_seed[9]", "test_seed[19]"]
    noted = json.loads((tmp_path / ".pytest_cache/v" / durations.CACHE_KEY).read_bytes())
    assert {group for group, _ in noted.values()} == {"test_many.py", "test_slow.py", "test_slow.py::test_seed"}


def test_a_keyword_moves_no_test_to_another_slice(run):
    assert run("--slice", "10", "-k", "test_seed[19]") == ["test_seed[19]"]


def test_the_slices_of_a_suite_hold_whole_files(run):
    suite = ("--suite", "quick", "-m", "not long")
    assert [run(*suite, "--slice", part) for part in ("1/2", "2/2")] == [["test_one"], ["test_b", "test_a"]]
    assert run(*suite, "--slice", "2/2", "-k", "test_a") == ["test_a"]


@pytest.mark.parametrize("text", ["0", "11", "3/2", "0/2", "1/0", "1/", "-1", "one"])
def test_a_slice_that_does_not_exist_is_refused(text):
    with pytest.raises(argparse.ArgumentTypeError, match="is no slice"):
        parse_slice(text)


def test_make_test_names_a_new_slow_file():
    seconds = {"new.py::a": 6, "new.py::b": 6, "fast.py::a": 6, "tests/tidy/test_docs.py::recorded": 60}
    reports = [
        pytest.TestReport(name, ("", 0, ""), {}, "passed", None, "call", duration=s) for name, s in seconds.items()
    ]
    [line] = durations.new_slow_files(SimpleNamespace(getoption={"suite": "quick"}.get), reports)
    assert "new.py took 12 s" in line
    assert durations.new_slow_files(SimpleNamespace(getoption={"suite": "system"}.get), reports) == []


def test_a_record_lasts_until_its_tests_run_again_or_are_gone():
    ran, other = "tests/tidy/test_docs.py", "tests/tidy/test_sql.py"
    recorded = {ran: 9, other: 5, f"{other}::test_gone": 1, "tests/test_gone.py": 1}
    assert durations.updated(recorded, {"a": (ran, 1), "b": (ran, 2)}) == {ran: 1.5, other: 5}
