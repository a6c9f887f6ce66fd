"""The life of the keys that sign workload tokens."""

from cryptography.hazmat.primitives.asymmetric import ec

from bettercompute.pki.token_keys import (
    HOUR_S,
    KEPT_S,
    PUBLISHED_BEFORE_USE_S,
    ROTATION_PERIOD_S,
    read_keys,
    renewed,
    signing_key,
    write_keys,
)

START_S = 1_800_000_000


def test_every_token_can_be_verified_by_the_key_set_of_an_hour_ago_and_of_an_hour_later():
    """Hour by hour for 200 days, as verifiers see it who keep a key set for up to an hour."""
    made = iter(range(1, 100))
    keys, published, signed = (), {}, {}
    for now_s in range(START_S, START_S + 200 * 24 * HOUR_S, HOUR_S):
        keys = renewed(keys, now_s=now_s, make=lambda: ec.derive_private_key(next(made), ec.SECP256R1()))
        published[now_s] = {one.made_at_s for one in keys}
        signed[now_s] = signing_key(keys, now_s=now_s).made_at_s
    for now_s, key in list(signed.items())[1:-1]:
        assert key in published[now_s - HOUR_S] & published[now_s] & published[now_s + HOUR_S]
    assert len(set(signed.values())) == 3
    assert all(len(found) <= 2 for found in published.values())
    assert PUBLISHED_BEFORE_USE_S + KEPT_S < ROTATION_PERIOD_S


def test_keys_are_read_as_they_were_written():
    keys = renewed((), now_s=START_S, make=lambda: ec.derive_private_key(7, ec.SECP256R1()))
    [read] = read_keys(write_keys(keys))
    assert (read.made_at_s, read.key.private_numbers()) == (START_S, keys[0].key.private_numbers())
