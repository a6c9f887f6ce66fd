"""Secrets in output."""

from hypothesis import given, settings
from hypothesis import strategies as st

from bettercompute.text.secret_mask import SecretMask

SMALL = st.text("ab", max_size=30).map(str.encode)


def masked(secrets, pieces):
    mask = SecretMask(secrets)
    return b"".join([*map(mask.feed, pieces), mask.finish()])


@given(secrets=st.lists(SMALL, max_size=3), output=st.lists(SMALL, max_size=6))
@settings(max_examples=500)
def test_no_secret_comes_out_however_the_output_was_cut(secrets, output):
    found = masked(secrets, output)
    assert not any(secret in found for secret in secrets if len(secret) >= 8)
    if not any(secret in b"".join(output) for secret in secrets if len(secret) >= 8):
        assert found == b"".join(output)


def test_a_secret_of_many_lines_is_found_with_other_line_ends():
    key = b"-----BEGIN KEY-----\nMIIEvQIBADANBg\nkqhkiG9w0BAQ\n-----END KEY-----\n"
    shown = masked([key], [b"KEY=" + key.replace(b"\n", b"\r\n"), b"done\n"])
    assert shown == b"KEY=***\r\n***\r\n***\r\n***\r\ndone\n"


def test_a_long_line_is_masked_whole():
    for secret in (bytes(range(33, 127)) * 600, b"a" * 60_000):
        assert masked([secret], [b"x" + secret[:100], secret[100:], b"y"]) == b"x***y"


def test_a_prompt_is_not_held_back():
    mask = SecretMask([b"correct horse"])
    assert mask.feed(b"Continue? [y/N] ") == b"Continue? [y/N] "
    assert mask.feed(b"it is correct ") == b"it is "
    assert mask.feed(b"so far\n") == b"correct so far\n"


def test_a_secret_that_overlaps_itself_does_not_hold_the_output_back():
    mask = SecretMask([b"00000000"])
    shown = mask.feed(b"0" * 8_000)
    assert shown.count(b"***") > 990
    assert b"00000000" not in shown + mask.finish()
