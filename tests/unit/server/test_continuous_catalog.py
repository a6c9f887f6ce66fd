"""Names, gaps and retention of a continuous backup, on made-up histories."""

import random
from dataclasses import replace

import pytest

from bettercompute.server.continuous.catalog import Kind, Piece, Series, choose, expired, head_name
from tests.seeds import seeds


def made_up(dice, *, began_ms):
    name, pieces, position, keys = f"0123abcd/{began_ms}", [], dice.getrandbits(60), 0
    for step in range(1, dice.randint(3, 20)):
        end, at_ms = position + dice.randint(1, 1 << 24), began_ms + 10 * step
        log = Piece(
            series=name,
            kind=Kind.LOG,
            start=position,
            end=end,
            number=0,
            at_ms=at_ms,
            digest="0" * 16,
            is_encrypted=True,
        )
        if step == 1 or dice.random() < 0.2:
            base = replace(log, kind=Kind.BASE, number=2, at_ms=at_ms - 5)
            pieces += [base, *(replace(log, kind=Kind.PART, end=0, number=number) for number in range(2))]
        if step == 1 or dice.random() < 0.2:
            keys += 1
            pieces.append(replace(log, kind=Kind.KEYS, start=0, end=0, number=keys))
        pieces.append(replace(log, number=keys))
        position = end
    return Series(name=name, pieces=pieces, head=[base, pieces[-1]])


def without(every, names):
    kept = [series for series in every if head_name(series.name) not in names]
    return [replace(series, pieces=[one for one in series.pieces if one.name not in names]) for series in kept]


@pytest.mark.parametrize("seed", seeds(200, in_every_run=range(1, 21)))
def test_retention_keeps_what_later_restores_need_and_each_lost_piece_is_a_gap(seed):
    dice = random.Random(seed)
    every = [made_up(dice, began_ms=1_800_000_000_000 + 1000 * number) for number in range(3)]
    assert all(Piece.named(one.name) == one and not Piece.named(f"{one.name}.tmp") for one in every[0].pieces)
    times_ms = [piece.at_ms - 1 for series in every for piece in series.log]
    before_ms = dice.choice(times_ms)
    kept = without(every, expired(every, before_ms=before_ms))
    assert sum(base.at_ms <= before_ms for series in kept for base in series.bases) == 1
    for until_ms in (None, *(one for one in times_ms if one >= before_ms)):
        plan = choose(kept, until_ms=until_ms)[0]
        assert plan == choose(every, until_ms=until_ms)[0]
        assert not plan.gaps()
        lost = dice.choice([piece for piece in plan.pieces if all(piece not in one.head for one in kept)])
        assert choose(without(kept, [lost.name]), until_ms=until_ms)[0].gaps()
