"""No secret is in a sentence that is printed."""

import time

import pytest

from bettercompute.text.redaction import redacted

SECRET = "s3cr3t-Zq9_xYz"


@pytest.mark.parametrize(
    "text",
    [
        f"Illegal header value b'Bearer bct1_{SECRET} '",
        f"Illegal header value b'Bearer {SECRET}'",
        f"unrecognized arguments: bcj1_{SECRET}",
        f"database.dsn = 'postgresql://bc:{SECRET}@db:5432/bc'",
        f"postgresql://bc:p@ss/{SECRET}@db/bc",
        f"host=db password={SECRET} dbname=bc",
        f"host=db password='{SECRET} {SECRET}'",
        f"https://storage/logs?X-Amz-Signature={SECRET}&X-Amz-Date=1",
        f"proxy http://user:{SECRET}@proxy:3128 refused",
    ],
)
def test_a_secret_is_taken_out(text: str) -> None:
    assert "..." in redacted(text)
    assert SECRET not in redacted(text)


@pytest.mark.parametrize(
    "text",
    [
        "a bearer token is needed (set BETTER_COMPUTE_TOKEN)",
        "the API at http://127.0.0.1:8420 did not answer",
        "there is no node web-7; `better-compute join-tokens create` makes a token",
        "it begins with bcj1_, and an API token with bct1_",
    ],
)
def test_all_else_stays(text: str) -> None:
    assert redacted(text) == text


@pytest.mark.parametrize("piece", ["://", "a-", "a_", "bearer ", " ", "bct1_"])
def test_a_long_text_is_not_searched_again_from_each_place(piece, record_property):
    """At this length, a search in quadratic time would not end."""
    text = piece * (2_000_000 // len(piece))
    began = time.process_time()
    assert redacted(f"{text}, password={SECRET}").endswith(", password=...")
    record_property("redaction_cpu_s", time.process_time() - began)
