"""Windows against plain wall time, minute by minute, also on the days on which clocks change."""

from datetime import UTC, datetime, timedelta
from itertools import pairwise
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from bettercompute.errors import Refused
from bettercompute.rollouts.windows import DAYS, Window, closes_at, earliest_start, opens_at, parse_window

MINUTE_MS = 60_000
# Around both changes of clocks, midnight in between.
STARTS = [
    datetime(2026, 3, 28, 20, tzinfo=UTC),
    datetime(2026, 10, 24, 20, tzinfo=UTC),
    datetime(2026, 12, 31, 12, tzinfo=UTC),
]
ZONES = ["Europe/Berlin", "America/New_York", "Australia/Lord_Howe", "Asia/Kolkata", "UTC"]

WINDOWS = st.builds(
    lambda days, start, length, zone: Window(days=days, start=start, end=(start + length) % 1440 or 1440, zone=zone),
    st.frozensets(st.integers(0, 6), min_size=1),
    st.integers(0, 1439),
    st.integers(1, 1439),
    st.sampled_from(ZONES),
)


def wall_time_says_open(window, moment):
    """The rule as people say it, for one minute."""
    local = moment.astimezone(ZoneInfo(window.zone))
    clock = local.hour * 60 + local.minute
    if window.start < window.end:
        return local.weekday() in window.days and window.start <= clock < window.end
    return (local.weekday() in window.days and clock >= window.start) or (
        (local.weekday() - 1) % 7 in window.days and clock < window.end
    )


@given(window=WINDOWS, start=st.sampled_from(STARTS), offset=st.integers(0, 1440))
@settings(max_examples=60)
def test_opening_and_closing_agree_with_wall_time(window, start, offset):
    moment = start + timedelta(minutes=offset)
    now_ms = int(moment.timestamp() * 1000)
    is_open = wall_time_says_open(window, moment)
    closes_ms, opens_ms = closes_at(window, now_ms), opens_at(window, now_ms)
    assert (closes_ms is not None, opens_ms == now_ms) == (is_open, is_open)
    change_ms = closes_ms if is_open else opens_ms
    minutes = min((change_ms - now_ms) // MINUTE_MS, 1_500)
    assert all(wall_time_says_open(window, moment + timedelta(minutes=minute)) == is_open for minute in range(minutes))
    if minutes < 1_500:
        assert wall_time_says_open(window, datetime.fromtimestamp(change_ms / 1000, UTC)) != is_open


@given(WINDOWS)
def test_a_window_reads_itself(window):
    assert parse_window(str(window)) == window


@pytest.mark.parametrize(
    ("text", "same"),
    [
        (" mon - fri 22:00-05:00 europe/berlin ", "Mon,Tue,Wed,Thu,Fri 22:00-05:00 Europe/Berlin"),
        ("Saturday,SUN 2:00 - 5:00", "Sat,Sun 02:00-05:00 UTC"),
        ("Fri-Mon 00:00-24:00", "Mon,Fri,Sat,Sun 00:00-24:00 UTC"),
        ("22:00-05:00", "22:00-05:00 UTC"),
    ],
)
def test_as_people_write_it(text, same):
    assert str(parse_window(text)) == same


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("", "write days, hours and a time zone"),
        ("night", "write days, hours and a time zone"),
        ("Mon 25:00-26:00", "not a time of day"),
        ("Mon 02:60-03:00", "not a time of day"),
        ("Mon 02:00-02:00", "a whole day is 00:00-24:00"),
        ("Mo 02:00-03:00", "not a day"),
        ("02:00-03:00 Berlin", "not a time zone"),
        ("02:00-03:00 ../../etc/passwd", "not a time zone"),
    ],
)
def test_what_is_no_window(text, why):
    with pytest.raises(Refused, match=why):
        parse_window(text)


def test_work_starts_only_where_it_fits():
    window = parse_window("Sat 02:00-05:00 Europe/Berlin")
    friday = int(datetime(2026, 12, 25, 12, tzinfo=UTC).timestamp() * 1000)
    assert earliest_start(window, friday, duration_ms=180 * MINUTE_MS) == opens_at(window, friday)
    assert earliest_start(window, friday, duration_ms=181 * MINUTE_MS) is None
    late = opens_at(window, friday) + 120 * MINUTE_MS
    assert earliest_start(window, late, duration_ms=60 * MINUTE_MS) == late
    assert earliest_start(window, late, duration_ms=61 * MINUTE_MS) == opens_at(window, friday) + 7 * 1440 * MINUTE_MS


def test_a_skipped_hour_does_not_open_and_a_repeated_one_opens_twice():
    window = parse_window("02:00-03:00 Europe/Berlin")
    before_spring = int(datetime(2026, 3, 28, 12, tzinfo=UTC).timestamp() * 1000)
    assert opens_at(window, before_spring) == int(datetime(2026, 3, 30, 0, tzinfo=UTC).timestamp() * 1000)
    before_autumn = int(datetime(2026, 10, 24, 12, tzinfo=UTC).timestamp() * 1000)
    first = opens_at(window, before_autumn)
    assert closes_at(window, first) == first + 120 * MINUTE_MS
    assert len(DAYS) == 7


@pytest.mark.parametrize("start", STARTS[:2], ids=["spring", "autumn"])
@given(opens=st.integers(-120, 240), length=st.integers(1, 300))
@settings(max_examples=25)
def test_every_opening_in_a_night_in_which_clocks_change(start, opens, length):
    end = (opens + length) % 1440 or 1440
    window = Window(days=frozenset({5, 6}), start=opens % 1440, end=end, zone="Europe/Berlin")
    is_open = [wall_time_says_open(window, start + timedelta(minutes=minute)) for minute in range(720)]
    start_ms = int(start.timestamp() * 1000)
    changes = [minute for minute in range(1, 720) if is_open[minute] != is_open[minute - 1]]
    for before, minute in pairwise([0, *changes]):
        next_change = opens_at if is_open[minute] else closes_at
        assert next_change(window, start_ms + before * MINUTE_MS) == start_ms + minute * MINUTE_MS


def test_a_weekly_window_that_the_clocks_skip_opens_a_week_later():
    monday, sunday_after_next = datetime(2027, 3, 22, tzinfo=UTC), datetime(2027, 4, 4, tzinfo=UTC)
    window = parse_window("Sun 02:00-03:00 Europe/Berlin")
    assert (
        earliest_start(window, int(monday.timestamp() * 1000), duration_ms=MINUTE_MS)
        == sunday_after_next.timestamp() * 1000
    )
