"""The two commands: `better-compute` and `bcd`.

Their imports take a moment, and Ctrl-C during that time should not print a traceback. Both import this package first.
From here on, an uncaught interrupt still ends the process by the signal, but silently.
"""

import sys
from types import TracebackType


def _silent_when_interrupted(kind: type[BaseException], error: BaseException, traceback: TracebackType | None) -> None:
    if not issubclass(kind, KeyboardInterrupt):
        sys.__excepthook__(kind, error, traceback)


sys.excepthook = _silent_when_interrupted
