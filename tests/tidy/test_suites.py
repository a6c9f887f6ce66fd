"""The split into `make test` and `make test-system` loses no file, and a strict run lets no skip hide."""

import os
import subprocess
import sys

from tests import suites

SKIPPING = """
import pytest

def test_lacks_a_program():
    pytest.skip("needs frobnicate")

@pytest.mark.skipif(True, reason="frobnicate is missing")
def test_is_marked():
    pass

def test_lacks_a_kernel_feature():
    pytest.skip("this machine has no cgroup2")
"""


def test_every_name_of_the_system_suite_exists():
    assert [path for path in suites.SYSTEM if not path.exists()] == []


def test_a_new_file_takes_the_suite_of_its_folder():
    found = [suites.suite_of(suites.TESTS / name / "test_new.py") for name in ("e2e/console", "kills", "unit/cli")]
    assert found == ["system", "system", "quick"]


def test_a_strict_run_fails_what_lacks_a_program(tmp_path):
    (tmp_path / "test_them.py").write_text(SKIPPING)
    (tmp_path / "test_whole.py").write_text("import pytest\npytest.importorskip('frobnicate')\n")
    command = [sys.executable, "-m", "pytest", "-q", "-p", "tests.skips", "--continue-on-collection-errors"]
    plain = {"PYTHONPATH": str(suites.TESTS.parent), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    for strict, outcome in (("", "4 skipped in"), ("1", "1 failed, 1 skipped, 2 errors in")):
        environment = {**os.environ, **plain, "PYTEST_ADDOPTS": "", "BC_TEST_STRICT": strict}
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
        assert done.stdout.splitlines()[-1].startswith(outcome), done.stdout
