"""Run both directions of a tunnel concurrently."""

from typing import TypeVar

from bettercompute.daemon.tasks import run_all, run_with_background

__all__ = ["T", "run_all", "run_with_background"]

T = TypeVar("T")
