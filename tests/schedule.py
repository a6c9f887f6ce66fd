"""What starts first, and which long tests are in which slice. The longest start first, so that none runs alone last."""

from collections import defaultdict

import pytest

from tests.durations import expected_s
from tests.suites import SLICES


def longest_first(items, *, together):
    """Return pairs of seconds and tests. Tests with the same value of `together` stay together, in their order."""
    seconds, batches = expected_s(items), defaultdict(list)
    for item in items:
        batches[together(item)].append(item)
    return sorted(((sum(map(seconds.get, batch)), batch) for batch in batches.values()), key=lambda pair: -pair[0])


def slices(items):
    """Deal the tests out: each goes to the slice that has the least work so far."""
    dealt, loads_s = [[] for _ in range(SLICES)], [0.0] * SLICES
    for seconds, batch in longest_first(items, together=_shared_setup):
        lightest = loads_s.index(min(loads_s))
        dealt[lightest] += batch
        loads_s[lightest] += seconds
    return dealt


def _shared_setup(item):
    """Keep the users of a file's fixtures together: otherwise each slice would build that fleet or package again."""
    shares = any(definitions[-1].scope == "module" for definitions in item._fixtureinfo.name2fixturedefs.values())
    return item.path if shares else item


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config, items):
    # Before `-k` deselects any, so that it does not move a test to another slice.
    marker = "search" if config.getoption("markexpr") == "search" else "long"
    long = [item for item in items if item.get_closest_marker(marker)]
    yield
    if number := config.getoption("slice"):
        selected = set(items)
        items[:] = [item for item in slices(long)[number - 1] if item in selected]
        config.hook.pytest_deselected(items=list(selected - set(items)))
    elif config.getoption("markexpr") == marker:
        items[:] = [item for _, batch in longest_first(items, together=_shared_setup) for item in batch]
    elif config.getoption("suite"):
        items[:] = [item for _, batch in longest_first(items, together=lambda item: item.path) for item in batch]
