"""The release check repeats nothing that has passed, and counts nothing that has not."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests import release_check
from tests.release_check import Step, git
from tests.seeds import seeds
from tests.suites import TESTS

STEPS = [Step("tests", "make tests", resumes=True), Step("other", "make other")]
MAKEFILE = f"""
tests:
\t{sys.executable} -m pytest -p xdist.plugin -p tests.resuming $(WORKERS) $(PYTEST_ARGS)
other:
\techo other$(ONLY) >>../ran
"""
THREE_TESTS = """
import os, pathlib, pytest

@pytest.fixture
def name(request):
    yield request.param
    assert os.environ["FAULT"] != f"teardown {request.param}"

@pytest.mark.parametrize("name", "abc", indirect=True)
def test(name):
    with open("../ran", "a") as ran:
        print(name, file=ran)
    if os.environ["FAULT"] == f"kill {name}":
        os.kill(os.getpid(), 9)
    if os.environ["FAULT"] == f"edit {name}":
        pathlib.Path("edited").touch()
    assert os.environ["FAULT"] != f"fail {name}"
"""


def commit():
    git("add", ".")
    git("-c", "user.name=test", "-c", "user.email=test@localhost", "commit", "--no-gpg-sign", "--allow-empty", "-m.")


@pytest.fixture
def check(tmp_path, monkeypatch):
    """Check a small project, and return the exit code and what ran."""
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("PYTHONPATH", str(TESTS.parent))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    Path("Makefile").write_text(MAKEFILE)
    Path("test_three.py").write_text(THREE_TESTS)
    Path(".gitignore").write_text("__pycache__")
    git("init")
    commit()

    def run(*arguments, fault=""):
        monkeypatch.setenv("FAULT", fault)
        (tmp_path / "ran").write_text("")
        code = release_check.main(STEPS, ["--records", str(tmp_path / "my records"), *arguments])
        return code, " ".join(sorted((tmp_path / "ran").read_text().split()))

    return run


@pytest.mark.parametrize(
    ("fault", "workers", "left"), [("fail b", "", "b"), ("teardown b", "-n 2", "b"), ("kill b", "", "b c")]
)
def test_it_goes_on_where_it_stopped(check, monkeypatch, fault, workers, left):
    monkeypatch.setenv("WORKERS", workers)
    assert check(fault=fault)[0] == 1
    assert check() == (0, left)
    assert check() == (0, "")


def test_an_earlier_commit_counts_only_on_request_and_hides_no_failure(check, capsys):
    assert check() == (0, "a b c other")
    first = git("rev-parse", "HEAD")
    commit()
    assert check("--since", first) == (0, "")
    assert f"3 tests passed on {first[:8]}" in capsys.readouterr().out
    assert check("--only", "tests", fault="fail b") == (1, "a b c")
    assert check("--since", first, fault="fail b") == (1, "b")
    commit()
    assert check("--since", first) == (0, "b")
    with pytest.raises(SystemExit, match="SINCE=nope is not in the history"):
        check("--since", "nope")


def test_what_ran_on_a_changed_checkout_does_not_count(check):
    with pytest.raises(SystemExit, match="changed during the step tests"):
        check(fault="edit a")
    with pytest.raises(SystemExit, match="has changes"):
        check()
    Path("edited").unlink()
    assert check() == (0, "a b c other")


def test_the_choice_of_steps_does_not_narrow_a_step(check, monkeypatch):
    monkeypatch.setenv("ONLY", "other")
    monkeypatch.setenv("MAKEFLAGS", "-- ONLY=other")
    assert check("--only", "other") == (0, "other")
    assert check("--list") == (0, "")
    with pytest.raises(SystemExit, match="no step test; the steps are tests, other"):
        check("--only", "other,test")


def test_every_suite_is_a_step(monkeypatch):
    monkeypatch.setattr(release_check, "git", lambda *_: "latest")
    suites = set(re.findall(r"(?m)^(test[a-z-]*):", (TESTS.parent / "Makefile").read_text()))
    words = {word for step in release_check.release_steps() for word in step.command.split()}
    assert suites - words == {"test-search", "test-skipped"}


def test_every_test_of_the_stock_host_is_in_one_step():
    parts = [part for step in release_check.host_steps() for part in step.command.partition("ONLY=")[2].split(",")]
    names = re.findall(r"def (test\w+)", "".join(path.read_text() for path in TESTS.glob("stock_host/test_*.py")))
    assert {sum(f"test_{part}" in name for part in parts) for name in names} == {1}


def test_regression_plays_a_tenth_and_each_round_of_the_search_plays_new_seeds(monkeypatch):
    def played(number):
        monkeypatch.setenv("BC_TEST_ROUND", number)
        return {case.values[0]: [mark.name for mark in case.marks] for case in seeds(30, in_every_run=(1, 17))}

    assert played("") == {1: [], 2: ["long"], 3: ["long"], 17: []}
    assert played("0") == {seed: ["long", "search"] for seed in range(1, 31)}
    assert list(played("7")) == list(range(7_001, 7_031))


@pytest.mark.parametrize("failures", [1, 50])
def test_the_last_lines_of_a_failed_run_say_why(tmp_path, failures):
    (tmp_path / "test_loud.py").write_text(
        f"import os, pytest\n@pytest.mark.parametrize('number', range({failures}))\ndef test_loud(number):\n"
        "    os.system('echo error: the disk is full >&2; seq 100 >&2')\n"
        "    assert number < 0, 'it never started' + '\\nmore' * 100\n"
    )
    plain = {"PYTHONPATH": str(TESTS.parent), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "CI": "true"}
    command = [sys.executable, "-m", "pytest", "-ra", "-p", "tests.digest"]
    done = subprocess.run(command, cwd=tmp_path, env=plain, capture_output=True, text=True, check=False)
    ending = "\n".join(done.stdout.splitlines()[-36:])  # make and .ci/run add their own
    for fact in ("test_loud[0]", "test_loud.py:5", "it never started", "the disk is full", f"{failures} failed"):
        assert fact in ending
