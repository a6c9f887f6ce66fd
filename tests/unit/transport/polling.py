"""Wait for a condition that nothing signals."""

from __future__ import annotations

import functools

from tests.polling import poll_async

until = functools.partial(poll_async, pause_s_max=0.001)
