"""Decide how long the gateway trusts its lease. It must stop serving before the lease expires in the database.

A lease renewed at T holds in the database until T + 15 s. The gateway trusts it for 13 s only, counted from *before*
the renewal was sent, by a clock that counts suspended time. Every send and every write asks the fence first.

A **lease term** is an unbroken period of trust. Every session and every queued write belongs to the term in which it
began. When trust lapses, they are blocked for good, even if a later renewal succeeds, as after SIGSTOP and SIGCONT. The
gateway drops them before it admits sessions in the new term.

See docs/internals/gateway.md, "Lease and fence".
"""

from __future__ import annotations

import threading

from bettercompute.world import Clock

LEASE_MS = 15_000  # how long the row lives in the database
RENEW_EVERY_MS = 5_000  # two renewals may fail before the lease runs out
TRUST_MS = 13_000  # the part of the 15 s that we trust: 2 s are left for a statement already on its way
LEASE_STATEMENT_TIMEOUT_MS = 3_000  # PostgreSQL gives up before the next renewal is due
LOOP_SILENCE_MS = 10_000  # renewals stop when the main loop has been blocked for this long

assert TRUST_MS < LEASE_MS
assert RENEW_EVERY_MS + LEASE_STATEMENT_TIMEOUT_MS < TRUST_MS


class LeaseFence:
    """Whether the lease is trusted. The lease's thread updates it; the main loop checks it before a send or write."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self.lease_term = 0
        """The number of the current term; 0 before the first lease. Written by the lease's thread."""
        self.retired = False
        """The lease's row is gone: this gateway id never serves again."""
        self._admitting_term = 0
        self._trusted_until_ms = 0
        self._loop_ticked_ms = clock.monotonic_ms()

    def renewed(self, *, started_ms: int) -> None:
        """Trust the lease until `started_ms` + 13 s; a lapse since the last renewal starts a new term."""
        with self._lock:
            if self.lease_term == 0 or self._clock.monotonic_ms() >= self._trusted_until_ms:
                self.lease_term += 1
            self._trusted_until_ms = max(self._trusted_until_ms, started_ms + TRUST_MS)

    def retire(self) -> None:
        """Close the fence for good."""
        with self._lock:
            self.retired = True

    def trusted(self) -> bool:
        """Return whether the lease is trusted at this moment."""
        return self.holds(self.lease_term)

    def holds(self, lease_term: int) -> bool:
        """Return whether a session or a write of this term may still be served."""
        in_time = self._clock.monotonic_ms() < self._trusted_until_ms
        return in_time and not self.retired and lease_term == self.lease_term and lease_term != 0

    def admit(self, lease_term: int) -> None:
        """Let this term admit sessions: the sessions and writes of earlier terms have been dropped."""
        self._admitting_term = max(self._admitting_term, lease_term)

    def admitting(self) -> bool:
        """Return whether new work may begin: the lease is trusted and nothing of an earlier term is left."""
        return self.holds(self._admitting_term)

    def tick(self) -> None:
        """Record that the main loop is alive."""
        self._loop_ticked_ms = self._clock.monotonic_ms()

    def loop_silent_ms(self) -> int:
        """Return how long ago the main loop last ticked."""
        return self._clock.monotonic_ms() - self._loop_ticked_ms

    def trust_left_ms(self) -> int:
        """Return for how long the lease is still trusted without another renewal."""
        return max(0, self._trusted_until_ms - self._clock.monotonic_ms())
