"""A rollback is refused for an instance that has data which never was a part of the original VM."""

import pytest

from bettercompute.cli.instances.importing import only_copies
from bettercompute.errors import Refused


@pytest.mark.parametrize("fingerprints", [{}, {"": "ab" * 32}], ids=["older record", "fingerprints"])
@pytest.mark.parametrize(
    ("change", "problem"), [({"rebuilds": 1}, "was rebuilt"), ({"snapshots": [{"name": "monday"}]}, "has snapshots")]
)
def test_a_snapshot_or_a_reinstalled_system_blocks_the_rollback(change, problem, fingerprints):
    instance = {"rebuilds": 0, "snapshots": [], "volumes": []} | change
    with pytest.raises(Refused, match=problem):
        only_copies.check_source_has_all_disks(None, instance, fingerprints)
