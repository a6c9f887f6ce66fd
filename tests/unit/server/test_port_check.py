"""`serve --check` finds two listeners that cannot share a port."""

import contextlib

import pytest

from bettercompute.errors import Refused
from bettercompute.server import config_check
from bettercompute.server.app import ALL_ROLES
from bettercompute.server.config import validate


@pytest.mark.parametrize(
    ("hosts", "is_clash"),
    [
        ({"api": "::", "internal": "::1"}, True),
        ({"api": "::1", "gateway": "::"}, True),
        ({"api": "127.0.0.1", "gateway": "::"}, True),
        ({"api": "127.0.0.1", "gateway": "0.0.0.0"}, True),
        ({"api": "::", "gateway": "127.0.0.1"}, False),
        ({"api": "::1", "gateway": "127.0.0.1"}, False),
    ],
)
def test_a_wildcard_address_takes_the_port_of_other_addresses(hosts, is_clash):
    config = validate({name: {"host": host, "port": 9000} for name, host in hosts.items()}, where="config.toml")
    with pytest.raises(Refused, match="both have the port 9000") if is_clash else contextlib.nullcontext():
        config_check._check_ports(config, ALL_ROLES)
