"""`secrets set` stores what the person meant, or says why not."""

import base64
import io
import os
import select
import sys
import threading
from types import SimpleNamespace

import pytest
import typer
from hypothesis import given
from hypothesis import strategies as st
from typer.testing import CliRunner

from bettercompute.cli import secret_input, secrets

KEY = b"-----BEGIN KEY-----\nAAAA\n-----END KEY-----\n"


@pytest.fixture
def store(monkeypatch):
    """Run the command, and return what it sent to the API, and its messages."""

    def run(*arguments, piped=None):
        sent = []

        def put(_, body):
            sent.append(base64.b64decode(body["value"]))
            return {"name": "k", "labels": {}}

        monkeypatch.setattr(secrets.ApiClient, "from_environment", lambda _: SimpleNamespace(put=put))
        ended = CliRunner().invoke(secrets.app, ["set", "k", *arguments], input=piped)
        assert ended.exit_code == (0 if sent else 2)
        return sent[0] if sent else None, " ".join(ended.output.split())

    return run


@pytest.mark.parametrize(
    ("piped", "stored", "says"),
    [
        (b"word\n", b"word", ""),
        (b"word\r\n\r\n", b"word", ""),
        (b"word \r\n", b"word ", "ends with a space"),
        (b"word\n  \n", b"word\n  \n", "blank lines"),
        (KEY, KEY, ""),
        (KEY.replace(b"\n", b"\r\n"), KEY, "Unix line endings"),
        ("w\xf6rd\r\n".encode("utf-8-sig"), "w\xf6rd".encode(), "byte-order mark"),
        ("w\xf6rd\r\n".encode("utf-16"), "w\xf6rd".encode(), "as UTF-8"),
        (b"w\xf6rd\n", b"w\xf6rd", "is not UTF-8"),
        (b"one two\0three", None, "NUL"),
        (b"\r\n", None, "is empty"),
        pytest.param(b"a" * 65536 + b"\n\n\nb", None, "exceeds the limit", id="long"),
    ],
)
def test_a_pipe(store, piped, stored, says):
    value, said = store(piped=piped)
    assert value == stored
    assert says in said
    assert says or said.startswith("k is set")


@pytest.mark.parametrize(
    ("content", "says"),
    [(KEY, "k is set"), (b"word\n", "line break"), (b"a\r\nb", "Windows"), (b"\xef\xbb\xbfword", "byte-order mark")],
)
def test_a_file_is_stored_unchanged(store, tmp_path, content, says):
    (tmp_path / "value").write_bytes(content)
    value, said = store("--file", str(tmp_path / "value"))
    assert (value, says in said) == (content, True)


def test_a_file_in_utf16_is_refused(store, tmp_path):
    (tmp_path / "value").write_text("word", encoding="utf-16")
    value, said = store("--file", str(tmp_path / "value"))
    assert (value, "pipe UTF-16 text in" in said) == (None, True)


@given(
    lines=st.lists(st.text("ab \xf6'", min_size=1), min_size=2, max_size=4),
    end=st.sampled_from(["\n", "\r\n"]),
    encoding=st.sampled_from(["utf-8", "utf-8-sig", "utf-16", "utf-32"]),
)
def test_piped_lines_are_the_same_however_they_were_saved(lines, end, encoding):
    saved = "".join(line + end for line in lines).encode(encoding)
    assert secret_input._from_pipe(saved).decode() == "\n".join(lines) + "\n"


@pytest.mark.parametrize(
    ("typed", "stored"),
    [
        ("wrong\x15w\xf6\x7ford\r".encode(), b"word"),
        pytest.param(b"a" * 9000 + b"\r", b"a" * 9000, id="long"),
        (KEY.replace(b"\n", b"\r"), None),
        (b"one\rtwo", None),
        (b"word\x1b[D\r", None),
        (b"\x04", None),
    ],
)
def test_the_prompt(monkeypatch, typed, stored):
    keyboard, terminal = os.openpty()
    typist = threading.Thread(target=os.write, args=(keyboard, typed))

    class Screen(io.StringIO):
        def write(self, text):
            if text == "value of k: ":
                typist.start()
            return len(text)

    with os.fdopen(terminal, encoding="utf-8") as stdin, os.fdopen(keyboard, "rb"):
        monkeypatch.setattr(sys, "stdin", stdin)
        monkeypatch.setattr(sys, "stderr", Screen())
        try:
            value = secret_input.read_value("k", None, limit_bytes=65536)
        except typer.Exit:
            value = None
        typist.join()
        assert value == stored
        assert not select.select([terminal, keyboard], [], [], 0)[0], "nothing is echoed, or left for the shell"
