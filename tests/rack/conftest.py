"""The rack's tests run only by `make test-rack`, which has checked this machine and built their images."""

import os

import pytest

from tests.rack import networks
from tests.rack.site import running_site

if "BC_TEST_RACK" not in os.environ:
    collect_ignore_glob = ["test_*.py"]


@pytest.fixture
def site(tmp_path):
    with networks.boot_network() as network, running_site(tmp_path, network) as running:
        yield running
