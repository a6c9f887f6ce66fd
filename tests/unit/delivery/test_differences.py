"""Changes of values read as people say them."""

import pytest

from bettercompute.delivery.differences import describe, differences


@pytest.mark.parametrize(
    ("key", "old", "new", "says"),
    [
        ("left_over", True, False, "taken back into use, and billed again"),
        ("delete_protection", False, True, "delete protection turned on"),
        ("title", None, "Acme Ltd", "title set to Acme Ltd"),
        ("vcpus", 1, 2, "vCPUs from 1 to 2"),
        ("bandwidth_bits_per_second", 0, 100_000_000, "bandwidth from unlimited to 100Mbit"),
    ],
)
def test_a_change_reads_as_people_say_it(key, old, new, says):
    assert describe(differences({key: old}, {key: new})) == says
