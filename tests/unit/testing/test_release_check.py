"""The release check repeats nothing that has passed, and counts nothing that has not."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests import nginx_store, release_check, resuming
from tests.page_readers import ROOT, is_page, page_readers
from tests.release_check import Step, git, hash_of_code_and_pages, hash_of_commit
from tests.seeds import seeds
from tests.suites import TESTS

STEPS = [Step("tests", "make tests", resumes=True), Step("other", "make other")]
MAKEFILE = f"""
tests:
\t{sys.executable} -m pytest -p xdist.plugin -p tests.resuming $(WORKERS) $(PYTEST_ARGS)
other:
\techo other$(ONLY) >>../ran
pages packages bench:
\techo $@ >>../ran; [ "$$FAULT" != $@ ]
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


def commit(changed="source.py"):
    if changed:
        resuming.note(Path(changed), "# one more line")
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

    def run(*arguments, fault="", steps=STEPS):
        monkeypatch.setenv("FAULT", fault)
        (tmp_path / "ran").write_text("")
        code = release_check.main(steps, ["--records", str(tmp_path / "my records"), *arguments])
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
    assert f"3 tests passed, on {first[:8]}" in capsys.readouterr().out
    assert check("--only", "tests", fault="fail b") == (1, "a b c")
    assert check("--since", first, fault="fail b") == (1, "b")
    commit()
    assert check("--since", first) == (0, "b")
    with pytest.raises(SystemExit, match="SINCE=nope is not in the history"):
        check("--since", "nope")


def test_a_result_lasts_as_long_as_its_inputs(check, capsys):
    steps = [
        *STEPS,
        Step("pages", "make pages", inputs=hash_of_code_and_pages),
        Step("packages", "make packages", inputs=hash_of_commit),
    ]
    everything = (0, "a b c other packages pages")
    assert check(steps=steps) == everything
    first = git("rev-parse", "HEAD")
    commit(changed=None)
    assert check(steps=steps) == (0, "packages")
    commit("docs/vms/new page.md")
    assert check(steps=steps, fault="pages") == (1, "packages pages")
    assert f"make other  (on {first[:8]})" in capsys.readouterr().out
    assert check("--since", first, steps=steps, fault="pages") == (1, "pages")
    commit("docs/examples/bcd.toml")
    assert check(steps=steps) == everything
    Path("source.py").chmod(0o755)
    commit(changed=None)
    assert check(steps=steps) == everything


def test_a_test_that_two_steps_share_runs_once_unless_it_fails(check):
    pages = Step("pages", "make tests", resumes=True, inputs=hash_of_code_and_pages)
    steps = [pages, Step("tests", "make tests", resumes=True, overlaps=pages)]
    assert check(steps=steps, fault="fail b") == (1, "a b b c")
    commit("README.md")
    assert check(steps=steps) == (0, "a b c")


def test_a_changed_page_hides_no_failure_of_the_code(check):
    assert check(fault="fail b") == (1, "a b c other")
    commit("README.md")
    assert check(fault="fail b") == (1, "b")


def test_a_bench_reports_and_decides_only_if_it_is_named(check, capsys):
    steps = [Step("bench", "make bench", advisory=True)]
    assert check(steps=steps, fault="bench") == (0, "bench")
    assert re.search(r"bench +FAILED +make bench +\(advisory\)", capsys.readouterr().out)
    assert check("--only", "bench", steps=steps, fault="bench") == (1, "bench")


def test_only_text_pictures_and_their_tables_are_pages():
    pages = ["README.md", "bench/README.md", "bench/results.toml", "docs/vms/iso.md", "docs/pictures/nodes.png"]
    code = [
        "docs/examples/bcd.toml",
        "docs/generate.py",
        "docs/reference/openapi.json",
        "src/a.md",
        "tests/results.toml",
    ]
    assert list(filter(is_page, [*pages, *code, str(nginx_store.PAGE.relative_to(ROOT))])) == pages


def test_a_test_reads_pages_by_itself_or_through_what_it_uses(tmp_path):
    readers = {
        "tests/below/deep/test_fixture.py": "",
        "tests/test_imports.py": "def test():\n    from tests import second",
        "tests/test_names.py": "open(f'docs/{name}.md')",
        "tests/tidy/test_repository.py": "",
    }
    others = {
        "docs/first.py": "PAGES = glob('*.md')",
        "tests/second.py": "import docs.first",
        "tests/below/conftest.py": "from docs.first import PAGES",
        "tests/test_other.py": "'See docs/index.md'\nfrom tests import third",
    }
    for name, source in (readers | others).items():
        resuming.note(tmp_path / name, source)
    assert list(map(str, page_readers(tmp_path))) == list(readers)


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
