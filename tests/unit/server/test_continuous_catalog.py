"""Names, gaps, clocks, lineage and retention of a continuous backup, on made-up histories."""

import asyncio
import contextlib
import errno
import itertools
import json
import os
import random
from collections import Counter
from dataclasses import replace

import pytest

from bettercompute.errors import Refused, Unavailable
from bettercompute.server.continuous import heads, lineage, recorded_settings, retention, unreadable
from bettercompute.server.continuous.catalog import Chunk, ChunkKind, Head, Origin, Series, head_name, origin_name
from bettercompute.server.continuous.histories import describe, histories_of
from bettercompute.server.continuous.reading import describe_missing_files, read_catalog
from bettercompute.server.continuous.replaying import catalog_of
from bettercompute.server.continuous.restore_selection import RestoreOptions, select_restore
from bettercompute.server.continuous.settings import Settings
from bettercompute.server.continuous.target import open_target
from bettercompute.services.doctor.database import evaluate_archive
from bettercompute.services.doctor.finding import ArchiveStatus, Level
from tests.seeds import seeds

T0 = 1_800_000_000_000
HOUR_MS = 3_600_000


def made_up(dice, times_ms, *, after=None, server="0123abcd", position=None, **origin):
    """Return a series with a chunk of the log at each time. It continues the series `after`."""
    name, chunks, keys = f"{server}/{dice.randrange(2 * 10**12, 9 * 10**12)}", [], 0
    position = position or (after.end if after else 1 << 30)
    for step, at_ms in enumerate(times_ms):
        end = position + dice.randint(1, 1 << 24)
        log = Chunk(
            series=name,
            kind=ChunkKind.LOG,
            start=position,
            end=end,
            number=0,
            at_ms=at_ms,
            digest="0" * 16,
            is_encrypted=True,
        )
        if step == 0 or dice.random() < 0.2:
            base = replace(log, kind=ChunkKind.BASE, number=2, at_ms=at_ms - 5)
            chunks += [base, *(replace(log, kind=ChunkKind.PART, end=0, number=number) for number in range(2))]
        if step == 0 or dice.random() < 0.2:
            keys += 1
            chunks.append(replace(log, kind=ChunkKind.KEYS, start=0, end=0, number=keys))
        chunks.append(replace(log, number=keys))
        position = end
    contains = {**after.origin.contains, after.name: after.end} if after else {}
    origin = Origin(**{"installation": "0a", "signer": "0b", "contains": contains, **origin})
    return Series(name=name, chunks=chunks, head=Head(newest=(base, chunks[-1])), origin=origin, files=[name])


def steps(from_ms, count=5):
    return range(from_ms, from_ms + 10 * count, 10)


def without(every, names):
    kept = [series for series in every if series.name not in names]
    return [replace(series, chunks=[one for one in series.chunks if one.name not in names]) for series in kept]


def expired(every, *, before_ms, now_ms=2 * T0, spare=0):
    history = select_restore(every, RestoreOptions()).history
    anchor = retention.find_oldest_needed_base(history, before_ms=before_ms, now_ms=now_ms, spare=spare)
    ended = retention.expired_series(every, history, anchor, known=())
    return retention.list_files_in_deletion_order(ended) + retention.list_expired_chunks(every, history, anchor)


@pytest.fixture
def dice():
    return random.Random(1)


@pytest.mark.parametrize("seed", seeds(200, in_every_run=range(1, 21)))
def test_retention_keeps_what_later_restores_need_and_each_lost_piece_is_a_gap(seed):
    dice, every = random.Random(seed), []
    for number in range(3):
        every.append(made_up(dice, steps(T0 + 1000 * number, dice.randint(2, 19)), after=every and every[-1]))
    dice.shuffle(every)
    assert all(Chunk.named(one.name) == one and not Chunk.named(f"{one.name}.tmp") for one in every[0].chunks)
    assert all(heads.parse_head(heads._head_bytes(one.head)) == one.head for one in every)
    times_ms = [chunk.at_ms - 1 for series in every for chunk in series.log]
    before_ms = dice.choice(times_ms)
    kept = without(every, expired(every, before_ms=before_ms))
    assert sum(base.at_ms <= before_ms for series in kept for base in series.bases) == 1
    for wish in (RestoreOptions(until_ms=one) for one in (None, *(one for one in times_ms if one >= before_ms))):
        plan = select_restore(kept, wish).plans[0]
        assert plan == select_restore(every, wish).plans[0]
        assert not plan.gaps()
        lost = dice.choice([chunk for chunk in plan.chunks if all(chunk not in one.head.newest for one in kept)])
        assert select_restore(without(kept, [lost.name]), wish).plans[0].gaps()


def test_a_wrong_clock_neither_empties_the_target_nor_stops_retention(dice):
    first = made_up(dice, [T0])
    ahead = made_up(dice, [T0 + 10**12], after=first)
    later = made_up(dice, [T0 + 20], after=ahead)
    every = [first, ahead, later, made_up(dice, [T0 + 30], after=later)]
    assert not expired(every, before_ms=3 * T0, now_ms=3 * T0, spare=3)
    assert {first.name, ahead.name} == set(expired(every, before_ms=T0 + 20, now_ms=T0 + 40)) & {
        one.name for one in every
    }


def test_the_lineage_orders_the_series_whatever_their_clocks_said(dice):
    fast = made_up(dice, steps(T0 + HOUR_MS))
    right = made_up(dice, steps(T0), after=fast)
    assert select_restore([right, fast], RestoreOptions()).series is right


def test_a_time_that_the_clock_showed_twice_needs_its_occurrence(dice):
    series = made_up(dice, [*steps(T0), *steps(T0 + 1)])
    with pytest.raises(Refused, match="--occurrence"):
        select_restore([series], RestoreOptions(until_ms=T0 + 25))
    found = [
        select_restore([series], RestoreOptions(until_ms=T0 + 25, occurrence=number)).plans[0].log[-1]
        for number in (1, 2)
    ]
    assert found == [series.log[3], series.log[8]]


def test_a_jump_of_the_clock_does_not_count_as_the_time(dice):
    series = made_up(dice, [*steps(T0), T0 + HOUR_MS, *steps(T0 + 100)])
    choice = select_restore([series], RestoreOptions(until_ms=T0 + 125))
    assert choice.plans[0].log[-1].at_ms == T0 + 130
    assert choice.plans[0].stops_after >= series.log[5].end
    assert choice.warnings
    with pytest.raises(Refused, match="the log ends at"):  # the jump is the only place that passes this time
        select_restore([series], RestoreOptions(until_ms=T0 + 1000))


def test_a_fork_needs_a_choice_unless_the_time_lies_before_it(dice):
    shared = made_up(dice, steps(T0))
    real, image = (made_up(dice, steps(T0 + since_ms), after=shared) for since_ms in (100, 200))
    restarted = made_up(dice, steps(T0 + 150), after=real)
    every = [shared, real, image, restarted]
    for wish in (
        RestoreOptions(),
        RestoreOptions(until_ms=T0 + 125),
        RestoreOptions(until_ms=T0 + 225),
        RestoreOptions(history=shared.name),
    ):
        with pytest.raises(Refused, match=f"(?=.*{image.name})(?=.*{restarted.name}).*--history"):
            select_restore(every, wish)
    assert select_restore(every, RestoreOptions(until_ms=T0 + 25)).series is shared
    assert select_restore(every, RestoreOptions(history=real.name)).series is restarted
    origin = {"contains": {shared.name: shared.log[2].end}, "abandons": {one.name: one.end for one in every}}
    restored = made_up(dice, steps(T0 + 300), **origin)
    assert select_restore([*every, restored], RestoreOptions(until_ms=T0 + 25)).series is shared


def test_an_abandoned_history_is_restored_only_by_its_name_or_time_and_expires_after_the_choice(dice):
    old = made_up(dice, steps(T0))
    origin = {"contains": {old.name: old.log[1].end}, "abandons": {old.name: old.end}}
    new = made_up(dice, steps(T0 + 100), position=old.log[1].end, **origin)
    assert [one["state"] for one in describe(histories_of([old, new]))] == ["current", "abandoned"]
    assert select_restore([old, new], RestoreOptions()).series is new
    assert select_restore([old, new], RestoreOptions(history=old.name)).series is old
    too_far_back = select_restore([old, new], RestoreOptions(until_ms=T0 + 35))
    assert too_far_back.series is old
    assert "abandoned" in too_far_back.warnings[0]
    assert old.log[-1].name not in expired([old, new], before_ms=T0 + 50)
    assert old.name in expired([old, new], before_ms=T0 + 100)


@pytest.mark.parametrize("restored_at", [-1, 2])
def test_a_time_of_a_rejected_old_image_needs_its_name(dice, restored_at):
    shared = made_up(dice, steps(T0))
    real, image = (made_up(dice, steps(T0 + since_ms), after=shared) for since_ms in (100, 200))
    contains = {shared.name: shared.end, real.name: real.log[restored_at].end}
    restored = made_up(dice, steps(T0 + 300), contains=contains, abandons={real.name: real.end, image.name: image.end})
    every = [shared, real, image, restored]
    with pytest.raises(Refused, match=f"lacks what {restored.name} had saved.*--history {image.name}"):
        select_restore(every, RestoreOptions(until_ms=T0 + 225))
    assert select_restore(every, RestoreOptions(until_ms=T0 + 225, history=image.name)).series is image
    assert select_restore(every, RestoreOptions(until_ms=real.log[restored_at].at_ms - 1)).series is real


def test_the_signer_chooses_among_installations_and_names_its_own_server(dice):
    old = made_up(dice, steps(T0), signer="01")
    replacement = made_up(dice, steps(T0 + 100), after=old, server="aaaaaaaa", signer="02")
    stranger = made_up(dice, steps(T0 + 200), server="bbbbbbbb", signer="03", installation="0c")
    stranger = replace(stranger, origin=replace(stranger.origin, abandons={replacement.name: replacement.end}))
    every = [old, replacement, stranger]
    with pytest.raises(Refused, match="of installation 0c"):
        select_restore(every, RestoreOptions())
    assert select_restore(every, RestoreOptions(signer=b"\2")).series is replacement
    with pytest.raises(Refused, match="is that of server aaaaaaaa, but server 0123abcd saved that time"):
        select_restore(every, RestoreOptions(signer=b"\2", until_ms=T0 + 25))


def test_the_log_of_a_rolled_back_process_is_left_out(dice):
    series = made_up(dice, steps(T0))
    strays = [replace(one, end=one.end + more, at_ms=T0 + 99) for one in series.log[1:3] for more in (-1, 0, 1)]
    assert replace(series, chunks=[*strays, *series.chunks]).log == series.log


def test_a_rolled_back_process_that_fills_a_segment_is_left_out_too(dice):
    series, end = made_up(dice, [T0]), 1 << 31
    first = series.log[0]
    bounds = [(first.end, end - 400, T0 + 10), (end - 400, end, T0 + 10), (end, end + 50, T0 + 20)]
    real = [replace(first, start=start, end=stop, at_ms=at_ms) for start, stop, at_ms in bounds]
    stray = replace(first, start=first.end, end=end, digest="f" * 16)
    series = replace(series, chunks=[*series.chunks, stray, *real], head=Head(newest=(series.bases[0], real[-1])))
    assert series.log == [first, *real]


def test_the_warning_about_a_repaired_fault_does_not_hide_lost_keys():
    status = ArchiveStatus(saved_ms=T0, fault="a chunk is missing", fault_ms=T0, lost_keys="signer.key")
    assert evaluate_archive(status, now_ms=T0).level is Level.FAILED


class VersionedBucket:
    """Counts the versions of each object, and refuses those past a limit."""

    def __init__(self, *, versions_max):
        self.files, self.versions, self.versions_max = {}, Counter(), versions_max

    async def names(self, folder):
        return [name for name in self.files if name.startswith(folder)]

    async def read(self, file, *, bytes_max):
        return self.files[file][:bytes_max] if file in self.files else None

    async def write(self, file, content):
        if self.versions[file] >= self.versions_max:
            raise Unavailable("MaxVersionsExceeded")
        self.versions[file] += 1
        self.files[file] = content

    async def delete(self, file):
        self.versions[file] += 1
        self.files.pop(file, None)


async def write_heads(bucket, series, count):
    writer, (base, tail) = heads.HeadWriter(series.name), series.head.newest
    for step in range(count):
        head = Head(newest=(base, replace(tail, end=tail.end + step)))
        try:
            await writer.write(bucket, head)
        except Unavailable:
            await writer.write(bucket, head)
    return writer


@pytest.mark.parametrize("versions_max", [20, 10**6])
def test_no_head_is_overwritten_without_bound_and_only_the_last_stays(dice, versions_max):
    bucket, series = VersionedBucket(versions_max=versions_max), made_up(dice, [T0])
    writer = asyncio.run(write_heads(bucket, series, 1500))
    assert max(bucket.versions.values()) <= 257
    assert [heads.parse_head(content) for content in bucket.files.values()] == [writer.confirmed]


@pytest.mark.parametrize("count", [3, 600])
def test_a_rolled_back_process_overwrites_no_head(dice, count):
    bucket, series = VersionedBucket(versions_max=1000), made_up(dice, [T0])
    snapshot = asyncio.run(write_heads(bucket, series, 2))
    asyncio.run(write_heads(bucket, series, count))
    before, (base, tail) = dict(bucket.files), snapshot.confirmed.newest
    with pytest.raises(heads.ConcurrentWriterError):
        asyncio.run(snapshot.write(bucket, Head(newest=(base, replace(tail, end=tail.end + 1, digest="1" * 16)))))
    assert bucket.files == before


@pytest.mark.parametrize("failures", [1, 3, 10**6])
def test_a_failed_read_hides_no_rollback_unless_the_target_stays_unreadable(dice, failures):
    bucket, series = VersionedBucket(versions_max=1000), made_up(dice, [T0])
    snapshot = asyncio.run(write_heads(bucket, series, 2))
    asyncio.run(write_heads(bucket, series, 9))
    before, read, reads = dict(bucket.files), bucket.read, itertools.count()

    async def failing_read(file, *, bytes_max):
        if next(reads) < failures:
            raise Unavailable("no answer")
        return await read(file, bytes_max=bytes_max)

    async def persist():
        for _ in range(10):
            with contextlib.suppress(Unavailable):
                return await snapshot.write(bucket, snapshot.confirmed)
        pytest.fail("it waits for ever")

    bucket.read = failing_read
    with pytest.raises(heads.ConcurrentWriterError) if failures < 10 else contextlib.nullcontext():
        asyncio.run(persist())
    assert (bucket.files == before) == (failures < 10)


def test_a_process_that_was_rolled_back_within_a_write_notices_the_later_head(dice):
    bucket, series = VersionedBucket(versions_max=1000), made_up(dice, [T0])
    snapshot = asyncio.run(write_heads(bucket, series, 2))
    asyncio.run(heads.write_origin(bucket, series.name, series.origin))
    interrupted_write = dict(bucket.files)
    real = asyncio.run(write_heads(bucket, series, 300))
    bucket.files |= interrupted_write
    listed = asyncio.run(heads.HeadReader().read(bucket))
    real.check_listing(listed)
    with pytest.raises(heads.ConcurrentWriterError):
        snapshot.check_listing(listed)


@pytest.mark.parametrize("head", [b"", None])
def test_a_series_without_a_readable_head_is_still_a_rival(dice, head):
    shared, bucket = made_up(dice, steps(T0)), VersionedBucket(versions_max=9)
    real, image = (made_up(dice, steps(T0 + since_ms), after=shared) for since_ms in (100, 200))
    bucket.files |= {chunk.name: b"" for chunk in real.chunks}
    bucket.files |= {} if head is None else {head_name(real.name, 1): head}
    asyncio.run(heads.write_origin(bucket, real.name, real.origin))
    listed = asyncio.run(heads.HeadReader().read(bucket))
    assert [(one.name, one.end) for one in lineage.find_conflicting_series(image, listed)] == [(real.name, real.end)]
    assert not lineage.find_conflicting_series(made_up(dice, [T0 + 300], after=real), listed)


class FailingBucket(VersionedBucket):
    """Holds whole series. It fails the reads for which `fails` is true."""

    def __init__(self, *every, error):
        super().__init__(versions_max=9)
        self.error, self.fails, self.said = error, lambda _: False, []
        self.reader = unreadable.DamageDetectingTarget(self, note=self.said.append)
        for series in every:
            self.files |= {chunk.name: b"data" for chunk in series.chunks}
            asyncio.run(heads.HeadWriter(series.name).write(self, series.head))
            asyncio.run(heads.write_origin(self, series.name, series.origin))

    async def read(self, file, *, bytes_max):
        if self.fails(file):
            raise self.error
        return await super().read(file, bytes_max=bytes_max)

    def content(self, file):
        return asyncio.run(self.reader.read(file, bytes_max=9))


@pytest.fixture
def no_pauses(monkeypatch):
    monkeypatch.setattr(unreadable, "RETRY_DELAYS_S", (0,) * len(unreadable.RETRY_DELAYS_S))


@pytest.mark.usefixtures("no_pauses")
@pytest.mark.parametrize("error", [Unavailable("503"), OSError(errno.EIO, "bad sector"), PermissionError("archived")])
def test_a_file_is_damaged_only_while_others_of_its_kind_can_be_read(dice, error):
    series = made_up(dice, steps(T0))
    bucket, name = FailingBucket(series, error=error), series.log[2].name
    for bucket.fails in (lambda _: True, lambda file: "/log-" in file):
        with pytest.raises(type(error)):
            bucket.content(name)
    bucket.fails = lambda file: file == name
    assert bucket.content(name) == b""
    assert f"{name} counts as damaged" in bucket.said[-1]
    bucket.fails = lambda _: True
    with pytest.raises(type(error)):
        bucket.content(name)
    bucket.fails = lambda _: False
    assert bucket.content(name) == b"data"


@pytest.mark.usefixtures("no_pauses")
def test_a_passing_error_or_an_outage_that_begins_with_one_file_is_no_damage(dice):
    series = made_up(dice, steps(T0))
    bucket, name, tries = FailingBucket(series, error=Unavailable("503")), series.log[2].name, itertools.count()
    bucket.fails = lambda file: file == name and next(tries) < len(unreadable.RETRY_DELAYS_S)
    assert bucket.content(name) == b"data"
    reads = itertools.count()
    bucket.fails = lambda file: next(reads) > 6 or file == name
    with pytest.raises(Unavailable):
        bucket.content(name)


@pytest.mark.usefixtures("no_pauses")
@pytest.mark.parametrize("file_of", [origin_name, lambda name: head_name(name, 1)])
def test_an_unreadable_head_or_origin_hides_neither_a_rival_nor_later_data(dice, file_of):
    shared = made_up(dice, steps(T0))
    real, image = (made_up(dice, steps(T0 + since_ms), after=shared) for since_ms in (100, 200))
    bucket = FailingBucket(shared, real, error=Unavailable("503"))
    bucket.fails = lambda file: file == file_of(shared.name)
    assert select_restore(asyncio.run(read_catalog(bucket.reader)), RestoreOptions()).plans[0].log[-1] == real.log[-1]
    bucket.fails = lambda file: file == file_of(real.name)
    assert [
        one.name for one in lineage.find_conflicting_series(image, asyncio.run(heads.HeadReader().read(bucket.reader)))
    ] == [real.name]
    with pytest.raises(Refused):
        select_restore(asyncio.run(read_catalog(bucket.reader)), RestoreOptions())


@pytest.mark.usefixtures("no_pauses")
@pytest.mark.parametrize("error", [Unavailable("503"), OSError(errno.EIO, "bad sector"), PermissionError("archived")])
def test_unreadable_terms_count_as_damaged_but_not_during_an_outage(dice, error):
    series, chosen = made_up(dice, steps(T0)), Settings(target="/backup", enabled_ms=T0, keep_days=7, interval_s=10)
    bucket = FailingBucket(series, error=error)
    asyncio.run(recorded_settings.write(bucket, series.server, chosen))
    assert not asyncio.run(recorded_settings.read(bucket.reader, series.server)).describe_unsafe_change(chosen)
    bucket.fails = lambda file: file.endswith("terms.json")
    assert "damaged" in asyncio.run(recorded_settings.read(bucket.reader, series.server)).describe_unsafe_change(chosen)
    bucket.fails = lambda _: True
    with pytest.raises(type(error)):
        asyncio.run(recorded_settings.read(bucket.reader, series.server))


def test_nothing_expires_while_an_abandoned_series_cannot_say_which_base_backup_it_needs(dice):
    shared = made_up(dice, steps(T0))
    left = made_up(dice, steps(T0 + 100), after=shared)
    left = replace(left, head=None, chunks=left.of(ChunkKind.LOG))
    tip = made_up(dice, steps(T0 + 200), after=shared, abandons={left.name: left.end})
    own = [shared, left, tip]
    history = histories_of(own)[0]
    assert retention.has_abandoned_without_head(own, history, shared.bases[-1])
    assert not retention.has_abandoned_without_head(own, history, tip.bases[0])


def test_forks_of_format_2_are_inferred_from_positions(dice):
    shared = made_up(dice, steps(T0))
    real = made_up(dice, steps(T0 + 100), after=shared)
    bucket, names = VersionedBucket(versions_max=1), []

    def add(series):
        names.append(f"{series.server}/{series.log[0].at_ms - 9}")
        newest = [replace(one, series=names[-1]).name for one in series.head.newest]
        bucket.files |= {replace(one, series=names[-1]).name: b"" for one in series.chunks}
        bucket.files[origin_name(names[-1])] = json.dumps({"format": 2, "newest": newest}).encode()
        return [history.tip.name for history in histories_of(asyncio.run(read_catalog(bucket)))]

    assert add(shared) == names[:1]
    assert add(real) == names[1:]
    assert add(made_up(dice, steps(T0 + 200), after=real, server="aaaaaaaa")) == names[2:]
    assert add(made_up(dice, steps(T0 + 300), after=shared)) == names[2:]


def following(series, last, *, has_own_base=True):
    """Return `series` as a plain restart after `last` writes it."""
    base, tail = last.head.newest
    follows = (base, tail) if base.series == tail.series else (*last.head.follows, tail)
    if has_own_base:
        return replace(series, head=replace(series.head, follows=follows))
    chunks = [chunk for chunk in series.chunks if chunk.kind in (ChunkKind.LOG, ChunkKind.KEYS)]
    return replace(series, chunks=chunks, head=Head(newest=(base, chunks[-1]), follows=follows))


async def prune_and_check(every, *, before_ms):
    """Prune as the server does, with a check after each deletion. Return the series that are left."""
    bucket = VersionedBucket(versions_max=9)
    for series in every:
        bucket.files |= {chunk.name: b"" for chunk in series.chunks}
        await heads.write_origin(bucket, series.name, series.origin)
        await heads.HeadWriter(series.name).write(bucket, series.head)
    own = await read_catalog(bucket)
    history = select_restore(own, RestoreOptions()).history
    anchor = retention.find_oldest_needed_base(history, before_ms=before_ms, now_ms=2 * T0, spare=0)
    ended = [
        await heads.write_empty_last_head(bucket, one)
        for one in retention.expired_series(own, history, anchor, known=())
    ]
    for name in retention.list_files_in_deletion_order(ended) + retention.list_expired_chunks(own, history, anchor):
        del bucket.files[name]
        assert describe_missing_files(await read_catalog(bucket)) == [], f"after the deletion of {name}"
    return {series.name for series in await read_catalog(bucket)}


@pytest.mark.parametrize("seed", range(8))
def test_pruning_may_end_after_any_file_when_series_follow_each_other(seed):
    dice = random.Random(seed)
    first = made_up(dice, steps(T0))
    short = following(made_up(dice, steps(T0 + 100), after=first), first, has_own_base=False)
    last = following(made_up(dice, steps(T0 + 200), after=short), short)
    assert asyncio.run(prune_and_check([first, short, last], before_ms=T0 + 200)) == {last.name}


def test_an_abandoned_series_keeps_the_base_backup_that_it_inherited_until_it_expires(dice):
    first = made_up(dice, steps(T0))
    copy = following(made_up(dice, steps(T0 + 100), after=first), first, has_own_base=False)
    real = following(made_up(dice, steps(T0 + 200), after=first), first)
    last = following(made_up(dice, steps(T0 + 300), after=real, abandons={copy.name: copy.end}), real)
    every = [first, copy, real, last]
    assert asyncio.run(prune_and_check(every, before_ms=T0 + 200)) == {series.name for series in every}
    assert asyncio.run(prune_and_check(every, before_ms=T0 + 300)) == {last.name}


@pytest.mark.parametrize("seed", seeds(200, in_every_run=range(1, 21)))
def test_pruning_breaks_no_restore_after_restarts_with_and_without_a_base_backup(seed):
    dice = random.Random(seed)
    every = [made_up(dice, steps(T0, 60))]  # a long run has counted many keys
    for number, has_own_base in enumerate([*dice.choices([False, True], k=3), True], 1):
        series = made_up(dice, steps(T0 + 1000 * number, dice.randint(2, 30)), after=every[-1])
        every.append(following(series, every[-1], has_own_base=has_own_base))
    before_ms = dice.choice([chunk.at_ms for series in every for chunk in series.log])
    assert every[-1].name in asyncio.run(prune_and_check(every, before_ms=before_ms))


def test_a_listing_names_missing_keys_that_only_an_earlier_time_needs(dice):
    series = made_up(dice, steps(T0, 60))
    for keys in series.of(ChunkKind.KEYS):
        sentence = f"{series.name}/keys-*-{keys.number:08}-*, which holds the keys, is missing"
        assert describe_missing_files(without([series], [keys.name])) == [sentence]


def test_the_record_objects_to_settings_that_redirect_the_backup_or_keep_less():
    bucket, latest = VersionedBucket(versions_max=9), Settings(target="/a", enabled_ms=2, keep_days=7, interval_s=1)
    assert asyncio.run(recorded_settings.read(bucket, "0123abcd")) is None
    asyncio.run(recorded_settings.write(bucket, "0123abcd", latest))
    recorded = asyncio.run(recorded_settings.read(bucket, "0123abcd"))
    assert not recorded.describe_unsafe_change(
        replace(latest, enabled_ms=1, keep_days=8, interval_s=2, login="new:keys")
    )
    for change in ({"target": "/b"}, {"recovery_key": "age1old"}, {"keep_days": 6}):
        assert recorded.describe_unsafe_change(replace(latest, **change))
    for content in (b"", b"[]", b"{}", bucket.files["0123abcd/terms.json"].replace(b": 7", b": -7")):
        bucket.files["0123abcd/terms.json"] = content
        assert "damaged" in asyncio.run(recorded_settings.read(bucket, "0123abcd")).describe_unsafe_change(latest)


@pytest.mark.parametrize("closed", ["heads", "0123abcd", "0123abcd/2000000000000", "lost+found"])
def test_a_folder_of_the_backup_that_cannot_be_listed_is_not_empty(tmp_path, monkeypatch, closed):
    def scandir(path, real=os.scandir):  # root may list any folder, whatever its mode
        if str(path) == str(tmp_path / closed):
            raise PermissionError(errno.EACCES, "Permission denied", str(path))
        return real(path)

    (tmp_path / closed).mkdir(parents=True)
    monkeypatch.setattr(os, "scandir", scandir)
    with contextlib.nullcontext() if closed == "lost+found" else pytest.raises(PermissionError, match=closed):
        assert catalog_of(open_target(str(tmp_path))) == []


@pytest.mark.parametrize("is_live", [True, False])
def test_a_head_is_stale_only_if_it_has_not_moved_during_the_listing(dice, is_live):
    bucket, series = VersionedBucket(versions_max=9), made_up(dice, steps(T0))
    bucket.files = dict.fromkeys((chunk.name for chunk in series.chunks), b"")
    writer, names = heads.HeadWriter(series.name), bucket.names
    asyncio.run(heads.write_origin(bucket, series.name, series.origin))
    asyncio.run(writer.write(bucket, Head(newest=(series.bases[0], series.log[1]))))

    async def slow_names(folder):
        if is_live and not folder:
            await writer.write(bucket, series.head)
        return await names(folder)

    bucket.names = slow_names
    choice = select_restore(catalog_of(bucket), RestoreOptions())
    assert choice.plans[0].log[-1] == series.log[1]
    assert any("its head ends earlier" in warning for warning in choice.warnings) != is_live
