"""Watch the log of the production code: an entry with a traceback is a violation."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator, MutableMapping
from typing import Any, NoReturn

import structlog

from bettercompute.testing.sim.invariants import Violations

RULE = "nothing is logged as a bug"


@contextlib.contextmanager
def watch_log(violations: Violations) -> Iterator[None]:
    """Read the log during the block, and record tracebacks as violations."""
    before = structlog.get_config()

    def check_entry(_logger: object, _method: str, entry: MutableMapping[str, Any]) -> NoReturn:
        if entry.get("exc_info"):
            error = structlog.processors.format_exc_info(_logger, _method, dict(entry))
            violations.add(RULE, str(error.get("event")) + "\n" + str(error.get("exception")))
        raise structlog.DropEvent

    structlog.configure(
        processors=[check_entry],
        wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR),
        logger_factory=structlog.ReturnLoggerFactory(),
        cache_logger_on_first_use=False,
    )
    try:
        yield
    finally:
        structlog.configure(**before)
