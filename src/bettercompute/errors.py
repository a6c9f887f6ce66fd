"""Three kinds of error: the caller must act (`Refused`), a retry may help (`Unavailable`), or we have a bug (`Bug`).

Each has a gRPC status number (`protocol.statuses.Status`), a short stable reason code (`x-bc-reason`), and a sentence
that names the subject, its value, the limit and the fix. Some have a finer `code`, and some say when to retry.
"""

from __future__ import annotations

from types import TracebackType

STATUS_UNAVAILABLE = 14
STATUS_INTERNAL = 13


class BetterComputeError(Exception):
    """The base class of all errors of this package."""

    def __init__(
        self, message: str, *, status: int, reason: str, pushback_ms: int | None = None, code: str = "", fix: str = ""
    ) -> None:
        super().__init__(message)
        self.message = message
        self.status = status
        self.reason = reason
        self.pushback_ms = pushback_ms
        self.code = code or reason
        """A `protocol.statuses.Code`, or the reason if no code is more exact."""
        self.fix = fix
        """The end of the message that says what to do. Empty: it was not given separately."""
        self.problem = message.removesuffix(f": {fix}") if fix else message
        self.for_customer = ""
        """What customers read instead of a message that names a host, as `PROBLEM: FIX`.

        See `services.customers.wording`.
        """
        self.customer_fix = ""
        """The fix in words for customers. It is set only if `problem` is safe to show to them."""


class Refused(BetterComputeError):
    """The request is rejected. The peer or the user must change something, or wait for `pushback_ms`."""


class StaleRead(Refused):
    """What the work had read was changed while it waited for a lock. `Database.retrying` repeats its transaction."""


class Unavailable(BetterComputeError):
    """A temporary fault: the same request may succeed later without any change."""

    def __init__(self, message: str, *, reason: str = "unavailable", pushback_ms: int | None = None) -> None:
        super().__init__(message, status=STATUS_UNAVAILABLE, reason=reason, pushback_ms=pushback_ms)


class Bug(BetterComputeError):
    """An invariant is broken. Catch it only to shut down the affected component, never to keep it running."""

    def __init__(self, message: str) -> None:
        super().__init__(message, status=STATUS_INTERNAL, reason="bug")


class ToldToCustomers:
    """Sets the customer-facing message of each `Refused` raised in a `with` block, unless it has one."""

    def __init__(self, sentence: str) -> None:
        self._sentence = sentence

    def __enter__(self) -> None:
        """Do nothing."""

    def __exit__(self, kind: object, error: BaseException | None, traceback: TracebackType | None) -> None:
        """Add the customer-facing message to a `Refused`, and let the exception propagate."""
        if isinstance(error, Refused) and not error.customer_fix:
            error.for_customer = error.for_customer or self._sentence
