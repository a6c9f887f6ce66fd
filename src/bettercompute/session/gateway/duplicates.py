"""Detects several machines that use one certificate.

There are two signs. The boot id changes while the previous session is live: a clone, or a machine that crashed and came
back. Or the chain of nonces breaks: each Hello repeats the nonce of the one before, so a mismatch with the stored nonce
shows that the identity has *forked*. This also detects a clone of a running VM, which has the same boot and journal
ids. A takeover of a live session with either sign is an *alternation*. After too many, the certificate is quarantined
only with proof of two machines: a boot id that came back, or a fork. A machine in a crash loop has a new boot id each
time and proves nothing. See docs/internals/sessions.md, "Duplicate identities".
"""

from __future__ import annotations

from dataclasses import dataclass

from bettercompute.session.gateway.hello_records import GatewayFacts, KnownBoot, SessionRow
from bettercompute.session.liveness import live_window_ms

BOOTS_KEPT = 8
DUPLICATE_IDENTITY = "DuplicateIdentity"
REBOOT_LOOP = "RebootLoop"

CURE = (
    "find out which machine is the real one, stop the other, and re-join the real one with a new join token "
    "(`better-compute join-tokens create`, then `bcd rejoin`)"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class HelloIdentity:
    """The fields of a Hello that identify its machine."""

    boot_id: str
    hello_nonce: bytes
    previous_hello_nonce: bytes
    epoch_behind: bool = False
    """The daemon knows a later session than the database, as after a restore. The stored nonce is then stale."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DuplicateVerdict:
    """The result of comparing the machine that sent a Hello with the one in the node's session row."""

    forked: bool
    boot_changed: bool
    duplicate: bool
    """An alternation: this Hello supersedes a live session of another machine or boot."""
    alternations: int
    since_ms: int | None
    recent_boots: tuple[KnownBoot, ...]
    quarantine: bool
    reboot_loop: bool


def has_forked(row_nonce: bytes, claim: HelloIdentity) -> bool:
    """Return whether the stored nonce matches neither the current nor the previous nonce of the Hello.

    A missing nonce switches the check off. So does `epoch_behind`: otherwise the whole fleet would seem to have forked
    after a database restore.
    """
    if claim.epoch_behind or not (row_nonce and claim.hello_nonce and claim.previous_hello_nonce):
        return False
    return row_nonce not in (claim.hello_nonce, claim.previous_hello_nonce)


def was_live(row: SessionRow, *, now_ms: int) -> bool:
    """Return whether the previous session was still live, judging by its last-seen time and heartbeat interval."""
    return (
        bool(row.gateway_id)
        and row.disconnected_at_ms is None
        and row.last_seen_ms is not None
        and now_ms - row.last_seen_ms < live_window_ms(row.heartbeat_interval_ms)
    )


def detect_duplicate(row: SessionRow, claim: HelloIdentity, gateway: GatewayFacts, *, now_ms: int) -> DuplicateVerdict:
    """Compare a Hello with the previous session. A Hello that a proxy could have forged is never an alternation."""
    forked = has_forked(row.hello_nonce, claim)
    boot_changed = bool(row.boot_id) and claim.boot_id != row.boot_id
    duplicate = gateway.hello_proven and (boot_changed or forked) and was_live(row, now_ms=now_ms)
    window_start_ms = now_ms - gateway.duplicate_window_ms
    in_window = row.duplicate_since_ms is not None and row.duplicate_since_ms >= window_start_ms
    alternations = row.duplicate_hellos if in_window else 0
    since_ms = row.duplicate_since_ms if in_window else None
    if duplicate:
        alternations += 1
        since_ms = now_ms if since_ms is None else since_ms
    past_limit = duplicate and alternations > gateway.duplicate_hellos_max
    quarantine = past_limit and (forked or _proves_two_machines(row, claim, window_start_ms))
    return DuplicateVerdict(
        forked=forked,
        boot_changed=boot_changed,
        duplicate=duplicate,
        alternations=alternations,
        since_ms=since_ms,
        recent_boots=_with_boot(row, claim, forked=forked, now_ms=now_ms),
        quarantine=quarantine,
        reboot_loop=past_limit and not quarantine,
    )


def _proves_two_machines(row: SessionRow, claim: HelloIdentity, window_start_ms: int) -> bool:
    """Return whether the row proves two machines within the window: a boot id came back, or a Hello forked."""
    recent = [boot for boot in row.recent_boots if boot.seen_at_ms >= window_start_ms]
    if any(boot.forked for boot in recent):
        return True
    boots = [boot.boot_id for boot in recent]
    if claim.boot_id != row.boot_id:
        boots.append(claim.boot_id)
    return len(set(boots)) < len(boots)


def _with_boot(row: SessionRow, claim: HelloIdentity, *, forked: bool, now_ms: int) -> tuple[KnownBoot, ...]:
    """Return the row's recent boots, with this Hello's boot added if it is new or forked."""
    if claim.boot_id == row.boot_id and not forked:
        return row.recent_boots
    if claim.boot_id == row.boot_id and row.recent_boots and row.recent_boots[-1].boot_id == claim.boot_id:
        # A fork with the same boot id marks that boot's own entry: the list holds changes of boot only.
        forked_boot = KnownBoot(boot_id=claim.boot_id, seen_at_ms=now_ms, forked=True)
        return (*row.recent_boots[:-1], forked_boot)
    boot = KnownBoot(boot_id=claim.boot_id, seen_at_ms=now_ms, forked=forked)
    return (*row.recent_boots, boot)[-BOOTS_KEPT:]
