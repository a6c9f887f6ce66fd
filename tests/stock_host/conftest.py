"""The stock host's tests run only by `make test-host`, which has checked this machine and built what they need."""

import os

import pytest

from tests.stock_host import lab as labs

if "BC_TEST_HOST" not in os.environ:
    collect_ignore_glob = ["test_*.py"]


@pytest.fixture(scope="session")
def booted(tmp_path_factory):
    with labs.running_lab(tmp_path_factory.mktemp("lab")) as running:
        yield running


@pytest.fixture
def bare_lab(booted):
    """The host as the tests before have left it. No test may make AppArmor deny anything, or meet a bug in bcd."""
    yield booted
    journal = booted.ssh("journalctl --lines 60 --unit bcd --unit 'libvirt*' --output cat", check=False)
    # Only these logs say why a guest's QEMU has crashed, and they are lost with the host's disk.
    qemu_logs = booted.ssh(r"grep -v -e '\\$' /var/log/libvirt/qemu/*.log | tail --lines 40", check=False)
    print(journal, qemu_logs, sep="\n")  # noqa: T201 - pytest shows them if the test has failed
    assert (booted.denials(), booted.unexpected_errors()) == ([], [])


@pytest.fixture
def lab(bare_lab):
    """The host with the bcd of this checkout, enabled for instances."""
    if not bare_lab.has_bcd():
        bare_lab.paste_line()
        bare_lab.enable()
    return bare_lab
