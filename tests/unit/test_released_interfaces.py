"""Commands, routes, configuration keys and Python signatures of every release go on working."""

import functools
import re

import pytest

from tests.released import interfaces
from tests.released.history import FIRST, RELEASES, record

# What a program outside could build on in the first release. The rest of its names only stay importable.
BUILT_ON = re.compile(
    r"bettercompute\.(server|api\.app|api\.context|pki|protocol|transport|testing\.sim\.(\w*faults|stage))\b"
)
# Only the simulator makes a stage; faults are given one.
STAGE = "bettercompute.testing.sim.stage:Stage"
# The first three share their position with their present name. The second release inserted a field before
# `capability`, and a position cannot agree with both releases.
MOVED = re.compile(r"(: parameter (stage|given|brought)|CommandKind: parameter capability) has left position")


@functools.cache
def present(part):
    return getattr(interfaces, part)()


def require_none(breaks):
    if breaks:
        pytest.fail("\n".join(["this breaks users of the release:", *breaks]), pytrace=False)


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("part", ["commands", "routes", "configuration"])
def test_what_a_release_took_is_still_taken(part, release):
    require_none(interfaces.breaks(record(release)[part], present(part)))


@pytest.mark.parametrize("release", [release for release in RELEASES if release != FIRST])
def test_python_names_take_the_arguments_that_they_took(release):
    released = record(release)["python"]
    require_none(interfaces.breaks(released, interfaces.signatures(released)))


def test_what_programs_built_on_in_the_first_release_takes_the_arguments_that_it_took():
    released = {name: members for name, members in record(FIRST)["python"].items() if BUILT_ON.match(name)}
    # Protocols and constants had no parameters to compare.
    now = {name: members if released[name] else {} for name, members in interfaces.signatures(released).items()}
    del released[STAGE]
    require_none([found for found in interfaces.breaks(released, now) if not MOVED.search(found)])


@pytest.mark.parametrize(
    ("before", "now", "sentences"),
    [
        ({"a": {}}, {}, ["a is gone"]),
        ({"a": {"position": 1}}, {"a": {"position": 2}}, ["a has left position 1"]),
        ({"a": {"takes": ["null", "string"]}}, {"a": {"takes": ["string"]}}, ["a does not take null"]),
        ({"a": {"gives": ["string"]}}, {"a": {"gives": ["null", "string"]}}, ["a may be null"]),
        ({"body": {}}, {"body": {}, "body.a": {"required": True}}, ["body.a is required and needs a default"]),
        ({"-a": {"required": True}}, {"-a": {}, "-b": {"required": True, "aliases": ["-a"]}}, []),
        ({"body": {}}, {"body": {}, "body.a": {}, "body.a.b": {"required": True}}, []),
    ],
)
def test_the_comparison_names_what_broke(before, now, sentences):
    assert interfaces.breaks({"it": before}, {"it": now}) == [f"it: {sentence}" for sentence in sentences]
