"""The kinds that an operator may name for a node's certificate."""

import pytest

from bettercompute.errors import Refused
from bettercompute.services.allowed_kinds import parse_allowed_kinds


def test_names_are_normalised_and_scripts_keep_their_output():
    assert parse_allowed_kinds(None) is None
    assert parse_allowed_kinds([" Node-Reboot", "node.reboot", "gpu.reset"]) == ("gpu.reset", "node.reboot")
    assert parse_allowed_kinds(["script.root"]) == ("script.output", "script.root")


@pytest.mark.parametrize(("names", "says"), [([], "name at least one kind"), (["node.rebot"], "is not known")])
def test_a_list_that_would_leave_a_node_idle_is_refused(names, says):
    with pytest.raises(Refused, match=says):
        parse_allowed_kinds(names)
