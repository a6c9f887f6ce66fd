"""A rollout of huge pages is not judged by the other units of `host`."""

import pytest

from bettercompute.protocol import messages
from bettercompute.rollouts.workflows import section_snapshot

AWAY = "telemetry: the receiver is away"


@pytest.mark.parametrize(
    ("part", "message", "converged"),
    [
        ("host.huge_pages", AWAY, True),
        ("host.huge_pages", f"huge pages of 2 MiB: asked for 4, the host has 0; {AWAY}", False),
        ("host.telemetry", AWAY, False),
        ("host", AWAY, False),
    ],
)
def test_a_failed_section(part, message, converged):
    state = messages.SectionState(
        field_number=messages.NodeSpec.HOST_FIELD_NUMBER,
        convergence=messages.SECTION_CONVERGENCE_FAILED,
        message=message,
        generation=1,
    )
    status = section_snapshot(messages.StatusReport(sections=[state]), [part], generation=1)
    assert (status.converged, status.failed) == (converged, not converged)
