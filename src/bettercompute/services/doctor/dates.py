"""How close to a certificate's expiry `doctor` starts to warn."""

from __future__ import annotations

from bettercompute.services.doctor.finding import Finding, failed, ok, warning
from bettercompute.text.quantities import describe_time_left

DAY_MS = 86_400_000
# Warn when a sixth of the lifetime is left, fail when a thirtieth is. CAs live for years, so both thresholds are
# capped.
WARNS_SHARE, FAILS_SHARE = 6, 30
WARNS_MAX_MS = 90 * DAY_MS
FAILS_MAX_MS = 14 * DAY_MS


def evaluate_lifetime(what: str, *, left_ms: int, life_ms: int, cure: str) -> Finding:
    """Rate a certificate's remaining lifetime."""
    if left_ms <= 0:
        return failed(f"{what} has expired", cure=cure)
    sentence = f"{what} is valid for another {describe_time_left(left_ms)}"
    if left_ms < min(FAILS_MAX_MS, life_ms // FAILS_SHARE):
        return failed(sentence, cure=cure)
    if left_ms < min(WARNS_MAX_MS, life_ms // WARNS_SHARE):
        return warning(sentence, cure=cure)
    return ok(sentence)
