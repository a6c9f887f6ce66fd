"""What starts first, and which tests are in which slice. The longest start first, so that none runs alone last."""

from collections import defaultdict
from operator import attrgetter

import pytest

from tests.durations import expected_s


def longest_first(items, *, together):
    """Return pairs of seconds and tests. Tests with the same value of `together` stay together, in their order."""
    seconds, batches = expected_s(items), defaultdict(list)
    for item in items:
        batches[together(item)].append(item)
    return sorted(((sum(map(seconds.get, batch)), batch) for batch in batches.values()), key=lambda pair: -pair[0])


def slices(items, count, *, together):
    """Deal the tests out: each goes to the slice that has the least work so far."""
    dealt, loads_s = [[] for _ in range(count)], [0.0] * count
    for seconds, batch in longest_first(items, together=together):
        lightest = loads_s.index(min(loads_s))
        dealt[lightest] += batch
        loads_s[lightest] += seconds
    return dealt


def shared_setup(item):
    """Keep the users of a file's fixtures together: otherwise each slice would build that fleet or package again."""
    shares = any(definitions[-1].scope == "module" for definitions in item._fixtureinfo.name2fixturedefs.values())
    return item.path if shares else item


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config, items):
    marker = "search" if config.getoption("markexpr") == "search" else "long"
    is_long_run = config.getoption("markexpr") == marker
    # Before `-k` deselects any, so that it does not move a test to another slice.
    if config.getoption("suite") and not is_long_run:
        whole, together = [item for item in items if not item.get_closest_marker("long")], attrgetter("path")
    else:
        whole, together = [item for item in items if item.get_closest_marker(marker)], shared_setup
    yield
    if config.getoption("slice"):
        (number, count), selected = config.getoption("slice"), set(items)
        items[:] = [item for item in slices(whole, count, together=together)[number - 1] if item in selected]
        config.hook.pytest_deselected(items=list(selected - set(items)))
    elif is_long_run or config.getoption("suite"):
        items[:] = [item for _, batch in longest_first(items, together=together) for item in batch]
