import pytest

from bettercompute.rollouts.failing_vms import FailingVm, is_host_at_fault


@pytest.mark.parametrize(
    ("owners", "reason", "running", "is_at_fault"),
    [
        ("aaaa", "crashed", 0, False),
        ("ab", "crashed", 24, True),
        ("ab", "crashed", 25, False),
        ("abc", "crashed", 25, True),
        ("a", "start-failed", 0, True),
        ("a", "start-failed", 1, False),
        ("aa", "start-failed", 1, True),
        ("abc", "pool-unreachable", 0, False),
    ],
)
def test_how_many_vms_it_takes_to_blame_their_host(owners, reason, running, is_at_fault):
    vms = [FailingVm(instance_id=str(n), owner=owner, reason=reason, is_down=True) for n, owner in enumerate(owners)]
    assert is_host_at_fault(vms, running=running) == is_at_fault
