"""An address of a database is read in each form that libpq takes, and no refusal quotes it."""

from __future__ import annotations

import re
from urllib.parse import quote

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bettercompute.errors import Refused
from bettercompute.store import dsn

WORDS = st.text(st.characters(blacklist_categories=["Cs", "Cc"]), min_size=1, max_size=20)


def server(text: str) -> dict:
    [one] = dsn.read(text).servers
    return {name: value for name, value in one.items() if name != "dsn"}


@pytest.mark.parametrize(
    "text",
    [
        "postgresql://app:one@db.internal:5433/fleet",
        "postgres://app:one@db.internal:5433/fleet",
        "postgresql+asyncpg://app:one@db.internal:5433/fleet",
        " postgresql://app:one@db.internal:5433/fleet\n",
        "postgresql://db.internal:5433/fleet?user=app&password=one",
        "postgresql:///fleet?host=db.internal&port=5433&user=app&password=one",
        "host=db.internal port=5433 dbname=fleet user=app password=one",
        "host = 'db.internal'  port='5433' dbname=fleet user=app\npassword='one'",
    ],
)
def test_each_way_of_writing_it_means_the_same(text):
    assert server(text) == {"host": "db.internal", "port": 5433, "database": "fleet", "user": "app", "password": "one"}


def test_what_is_not_said_is_left_to_the_environment():
    """PGHOST, PGUSER and the like: the driver reads them where it is given nothing."""
    assert server("postgresql://") == {}
    assert server("dbname=fleet") == {"database": "fleet"}


def test_hosts_have_a_port_each_or_one_for_all():
    def places(text: str) -> list[tuple]:
        return [(one["host"], one["port"]) for one in dsn.read(text).servers]

    assert places("postgresql://a,b:5433/x") == [("a", 5432), ("b", 5433)]
    assert places("host=a,b port=5433") == [("a", 5433), ("b", 5433)]
    assert places("postgresql://[::1]:1,[fe80::2]:2/x") == [("::1", 1), ("fe80::2", 2)]
    with pytest.raises(Refused, match="names 3 hosts and 2 ports"):
        dsn.read("host=a,b,c port=1,2")


@pytest.mark.parametrize(
    "name",
    [
        "keepalives=1",
        "keepalives_idle=30",
        "connect_timeout=5",
        "channel_binding=prefer",
        "gssencmode=disable",
        "sslcompression=0",
        "target_session_attrs=read-write",
        "application_name=mine",
        "client_encoding=UTF8",
    ],
)
def test_names_of_libpq_that_change_nothing_are_taken(name):
    found = dsn.read(f"postgresql://app@db/fleet?{name}")
    assert found.settings == {}


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("postgresql://app@db/x?channel_binding=require", "channel_binding is not supported.*sslmode=verify-full"),
        ("postgresql://app@db/x?target_session_attrs=standby", "target_session_attrs.*remove it"),
        ("host=db hostaddr=10.0.0.1", "write the address as host"),
        ("postgresql://app:hid/den@db/x", "%2F"),
        ("postgresql://app:hid:den@db:port/x", "host:port"),
        ("postgresql://app@db:99999/x", "from 1 to 65535"),
        ("mysql://app:hidden@db/x", "neither postgresql://"),
        ("host=db password=hidden words", "single quotes"),
        ("postgresql://app@db/x?hidden", "name=value"),
        ("postgresql://app@db/x?sslrootcert=system&sslmode=require", "sslmode=verify-full"),
    ],
)
def test_what_cannot_be_kept_is_named_with_its_fix(text, named):
    with pytest.raises(Refused, match=named) as error:
        dsn.read(text)
    assert "hidden" not in error.value.message


@given(user=WORDS, password=WORDS, database=WORDS)
def test_any_name_and_password_can_be_written_in_both_forms(user, password, database):
    url = f"postgresql://{quote(user, safe='')}:{quote(password, safe='')}@db/{quote(database, safe='')}"

    def quoted(value: str) -> str:
        return "'" + re.sub(r"(['\\])", r"\\\1", value) + "'"

    pairs = f"host=db user={quoted(user)} password={quoted(password)} dbname={quoted(database)}"
    expected = {"host": "db", "user": user, "password": password, "database": database}
    assert server(url) == server(pairs) == expected


@given(st.text(max_size=60) | st.text("postgresql:/@?=&'\\ ,[]%h1", max_size=60).map("postgresql://".__add__))
def test_any_text_is_read_or_refused(text):
    try:
        dsn.read(text)
    except Refused:
        return


@given(WORDS, WORDS)
def test_a_client_program_is_led_to_one_server_with_everything_else_that_the_address_says(user, value):
    here = dsn.ServerInfo(host="b", port=5433, ip="192.0.2.2")
    url = f"postgresql://{quote(user, safe='')}:hidden@a,b/fleet?sslmode=require&search_path={quote(value, safe='')}"
    password, text = dsn.for_client_program(url, here)
    assert password == "hidden"
    assert "hidden" not in text
    [there] = dsn.read(text.replace("hostaddr='192.0.2.2' ", "")).servers
    assert (there["host"], there["port"], there["user"], there["ssl"]) == ("b", 5433, user, "require")
    escaped = there["server_settings"]["options"].removeprefix("-c search_path=")
    assert re.sub(r"\\(.)", r"\1", escaped, flags=re.DOTALL) == value
