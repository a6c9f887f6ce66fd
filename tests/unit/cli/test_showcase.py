"""The demo's customer gets its servers on a slow machine too."""

from unittest import mock

import pytest

from bettercompute.cli import showcase_portal
from bettercompute.errors import Refused
from bettercompute.protocol.statuses import Reason, Status


def refusal(reason):
    return Refused("no", status=Status.FAILED_PRECONDITION, reason=reason)


def test_an_order_waits_for_a_host_that_is_starting_its_first_instance():
    client = mock.Mock(**{"post.side_effect": [refusal(Reason.NO_ROOM), {}]})
    showcase_portal._order(client, {"name": "website"})
    assert client.post.call_args_list == 2 * [mock.call("/v1/instances", {"name": "website"})]


def test_another_refusal_ends_the_demo_at_once():
    client = mock.Mock(**{"post.side_effect": [refusal(Reason.BAD_REQUEST), {}]})
    with pytest.raises(Refused):
        showcase_portal._order(client, {"name": "website"})
