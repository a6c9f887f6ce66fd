"""Forward the log records of libraries to our own log, so that all lines have the same format.

This includes asyncio's reports of failed tasks that nothing awaited. See docs/operate/operations.md, "Is everything
well?".
"""

from __future__ import annotations

import logging

import structlog

log = structlog.get_logger("bettercompute.library")


class LibraryLogHandler(logging.Handler):
    """Forwards log records."""

    def emit(self, record: logging.LogRecord) -> None:
        """Log a record as an event, with its traceback."""
        try:
            message = record.getMessage()
        except Exception:  # noqa: BLE001 - log the record even if its arguments do not match its message
            message = str(record.msg)
        log.log(
            record.levelno,
            "message from a library",
            library=record.name,
            said=message,
            **({"exc_info": record.exc_info} if record.exc_info and record.exc_info[0] else {}),
        )


def forward_records() -> None:
    """Forward all records of libraries from level WARNING. Can be called repeatedly."""
    root = logging.getLogger()
    for handler in [handler for handler in root.handlers if isinstance(handler, LibraryLogHandler)]:
        root.removeHandler(handler)
    root.addHandler(LibraryLogHandler(logging.WARNING))
