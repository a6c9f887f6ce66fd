"""Record the statements that some work runs, so that a test can bound its cost without a clock."""

import contextlib
from collections import Counter
from dataclasses import dataclass, field
from unittest import mock

from bettercompute.store.database import Queries


@dataclass
class Log:
    """By the statement's name."""

    calls: Counter = field(default_factory=Counter)
    rows: Counter = field(default_factory=Counter)


@contextlib.contextmanager
def logged():
    log, fetch = Log(), Queries.fetch

    async def counting(self, name, /, **arguments):
        rows = await fetch(self, name, **arguments)
        log.calls[name] += 1
        log.rows[name] += len(rows)
        return rows

    with mock.patch.object(Queries, "fetch", counting):
        yield log
