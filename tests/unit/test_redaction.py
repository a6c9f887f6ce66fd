"""No secret is in a sentence that is printed."""

import time

import pytest
from hypothesis import given
from hypothesis import strategies as st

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
        f'password="{SECRET}"',
        f"PGPASSWORD={SECRET} psql",
        f"host=db sslpassword={SECRET}",
        f"postgresql://u:{SECRET}'{SECRET}@host/db",
        f"postgresql://host/db?password=ab@{SECRET}",
        f"postgresql://u:{SECRET}-token=x@host/db",
        f"host=db password='{SECRET}",
        f"password='a {SECRET}\\'",
        f'password="""a"b\n{SECRET}"""',
        f"AWS_SECRET_ACCESS_KEY={SECRET}",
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


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("'https://u:p@a/b' and 'https://c?token=d&e=f'.", "'https://...@a/b' and 'https://c?token=...&e=f'."),
        ("cannot get 'https://c?token=d': 404", "cannot get 'https://c?token=...': 404"),
        ('{"url":"https://a?token=b","to":"c@d"}', '{"url":"https://a?token=...","to":"c@d"}'),
        ('password="a b" user="c"', 'password=... user="c"'),
    ],
)
def test_the_text_around_a_secret_stays(text, expected):
    assert redacted(text) == expected


def passwords(*pieces):
    """Return passwords in which each of these pieces stands between two Z, a letter that no other text has."""
    return st.lists(st.sampled_from(pieces), max_size=6).map(lambda chosen: "Z".join(["", *chosen, "Z"]))


UNQUOTED = passwords(*"@'\"/:?#%\\,;", "://", "-token=", "é")
NAMES = st.sampled_from(["password", "PGPASSWORD", "sslpassword", "clientSecret", "X-Amz-Signature", "api_key"])
SENTENCES = st.sampled_from(["{}", "dsn = '{}' is wrong", '{{"dsn":"{}"}}', "host=db {} user=me@example.com"])


@given(UNQUOTED, UNQUOTED, NAMES, SENTENCES)
def test_no_part_of_a_password_in_a_url_is_left(first, second, name, sentence):
    for url in (f"u:{first}@host/db", f"host/db?{name}={second}&a=b", f"u:{first}@host/db?{name}={second}"):
        assert "Z" not in redacted(sentence.format(f"postgresql://{url}"))


@given(passwords(*"@'\"\\ &\n", "://", " token="), st.sampled_from("'\""), NAMES, SENTENCES)
def test_no_part_of_a_quoted_password_is_left(password, quote, name, sentence):
    escaped = password.replace("\\", "\\\\").replace(quote, f"\\{quote}")
    assert "Z" not in redacted(sentence.format(f"{name}={quote}{escaped}{quote}"))


@pytest.mark.parametrize(
    "piece", ["://", "a-", "a_", "bearer ", " ", "bct1_", "://'", '://"', "://a@ ", "token=", "token=\\'", 'token="a" ']
)
def test_a_long_text_is_not_searched_again_from_each_place(piece, record_property):
    """At this length, a search in quadratic time would not end."""
    text = piece * (2_000_000 // len(piece))
    began = time.process_time()
    assert redacted(f"{text} , password={SECRET}").endswith(", password=...")
    record_property("redaction_cpu_s", time.process_time() - began)
