"""Logs of the control plane on standard error: readable lines on a terminal, otherwise JSON lines."""

from __future__ import annotations

import logging

import structlog

from bettercompute.logs import libraries, stream

# Libraries that log each request or frame.
QUIET = ("uvicorn", "uvicorn.access", "uvicorn.error", "hpack", "h2", "httpx", "httpcore", "asyncio")


def configure(*, level: str = "info") -> None:
    """Configure structlog. Call it once per process."""
    number = logging.getLevelNamesMapping()[level.upper()]
    out = stream.standard_error()
    terminal = out.isatty()
    # Plain tracebacks. With rich's list of all local variables, a traceback blocks the event loop for seconds and may
    # show secrets.
    renderer: structlog.typing.Processor = (
        structlog.dev.ConsoleRenderer(exception_formatter=structlog.dev.plain_traceback)
        if terminal
        else structlog.processors.JSONRenderer()
    )
    structlog.configure(
        processors=[
            structlog.contextvars.merge_contextvars,
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            structlog.processors.StackInfoRenderer(),
            *([] if terminal else [structlog.processors.format_exc_info]),
            renderer,
        ],
        wrapper_class=structlog.make_filtering_bound_logger(number),
        logger_factory=structlog.WriteLoggerFactory(file=out),
        cache_logger_on_first_use=False,
    )
    for name in QUIET:
        logging.getLogger(name).setLevel(logging.WARNING)
    libraries.forward_records()
