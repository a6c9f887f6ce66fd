"""`serve --check` opens the files that the server would open, and no others."""

import pytest

from bettercompute.errors import Refused
from bettercompute.server.app import ALL_ROLES
from bettercompute.server.config import validate
from bettercompute.server.config_check import check_start


def test_the_proxys_ca_is_a_file_on_the_machines_and_not_on_the_server(tmp_path):
    missing = str(tmp_path / "missing.crt")
    install = {"websocket_url": "wss://a.example:443", "proxy_ca_file": missing}
    check_start(validate({"install": install}, where="config.toml"), roles=ALL_ROLES)
    vault = {"address": "https://vault.example", "token_file": missing}
    with pytest.raises(Refused, match=r"token_file: .* cannot be read"):
        check_start(validate({"install": install, "secrets": {"vault": vault}}, where="config.toml"), roles=ALL_ROLES)
