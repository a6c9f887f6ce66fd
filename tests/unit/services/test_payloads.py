"""Reading a command's payload from JSON."""

from __future__ import annotations

import pytest

from bettercompute.protocol.kinds import KINDS
from bettercompute.services.commands import payloads


@pytest.mark.parametrize("name", ["size_max_bytes", "sizeMaxBytes"])
def test_a_size_with_a_unit_is_read_under_either_spelling_of_its_field(name):
    assert payloads.read(KINDS["logs.collect"], {name: "2MiB"}).size_max_bytes == 2 << 20
