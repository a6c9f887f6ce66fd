"""A moment is shown with the distance that the operator has just asked for."""

from datetime import UTC, datetime, timedelta

import pytest

from bettercompute.cli.times import relative


@pytest.mark.parametrize(("hours", "shown"), [(4, "in 4h"), (3.9, "in 3h"), (2400, "in 100d"), (-4, "4h ago")])
def test_the_time_that_a_request_takes_does_not_cost_a_whole_unit(hours, shown):
    assert relative((datetime.now(UTC) + timedelta(hours=hours, seconds=-1)).isoformat()) == shown
