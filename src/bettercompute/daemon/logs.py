"""The daemon's log, one line per event: readable text on a terminal, JSON elsewhere."""

from __future__ import annotations

import logging
from typing import TextIO

import structlog

from bettercompute.daemon.config import LogSettings
from bettercompute.logs import libraries
from bettercompute.logs import stream as logs_stream

LEVELS = {"debug": logging.DEBUG, "info": logging.INFO, "warning": logging.WARNING, "error": logging.ERROR}
# Without local variables, which hold passwords and customers' user data.
_TRACEBACKS = structlog.processors.ExceptionRenderer(structlog.tracebacks.ExceptionDictTransformer(show_locals=False))


def set_up(settings: LogSettings, *, stream: TextIO | None = None) -> None:
    """Configure the log; may be called again with another level or format."""
    out = logs_stream.standard_error() if stream is None else stream
    is_text = settings.format == "text" or (settings.format == "auto" and out.isatty())
    renderer: structlog.typing.Processor = (
        structlog.dev.ConsoleRenderer(colors=out.isatty(), exception_formatter=structlog.dev.plain_traceback)
        if is_text
        else structlog.processors.JSONRenderer()
    )
    structlog.configure(
        processors=[
            structlog.contextvars.merge_contextvars,
            structlog.processors.add_log_level,
            _without_none,
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            *([] if is_text else [_TRACEBACKS]),
            renderer,
        ],
        wrapper_class=structlog.make_filtering_bound_logger(LEVELS[settings.level]),
        logger_factory=structlog.WriteLoggerFactory(file=out),
        cache_logger_on_first_use=False,
    )
    libraries.forward_records()  # what libraries write through `logging` goes into this log too


def _without_none(_: object, __: str, event: structlog.typing.EventDict) -> structlog.typing.EventDict:
    """Leave out the fields that are None."""
    return {name: value for name, value in event.items() if value is not None}
