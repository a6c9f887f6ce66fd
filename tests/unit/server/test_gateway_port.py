"""A gateway with port 0 gets a free port, and the same one after a restart."""

import pytest

from bettercompute.errors import Refused
from bettercompute.server.config import validate
from bettercompute.server.gateway_port import PORT_FILE, with_gateway_port


def port_of(folder, **gateway):
    config = validate({"state_dir": str(folder), "gateway": {"host": "127.0.0.1", "port": 0, **gateway}}, where="")
    return with_gateway_port(config).gateway.port


def test_the_port_is_picked_once(tmp_path):
    first = port_of(tmp_path / "new")
    assert first > 0
    assert port_of(tmp_path / "new") == first


def test_a_configured_port_or_address_stays(tmp_path):
    assert port_of(tmp_path, port=9443) == 9443
    assert port_of(tmp_path, advertise_url="https://gw.example.org") == 0
    assert not (tmp_path / PORT_FILE).exists()


@pytest.mark.parametrize("content", ["", "port", "0", "65536"])
def test_a_damaged_file_is_refused_because_another_port_would_lose_the_nodes(tmp_path, content):
    (tmp_path / PORT_FILE).write_text(content)
    with pytest.raises(Refused, match="contains no port"):
        port_of(tmp_path)
