"""Text files in the forms in which editors, Windows and shells save them."""

import json
from contextlib import suppress
from functools import reduce

import pytest
from hypothesis import given, seed, settings
from hypothesis import strategies as st

from bettercompute.text import files

TEXT = '[log]\nlevel = "debug"  # größer\n'
FORMS = {
    "plain": TEXT.encode(),
    "byte-order mark": TEXT.encode("utf-8-sig"),
    "Notepad's Unicode": b"\xff\xfe" + TEXT.encode("utf-16-le"),
    "big endian": b"\xfe\xff" + TEXT.encode("utf-16-be"),
    "UTF-16 without a mark": TEXT.encode("utf-16-le"),
    "UTF-32": TEXT.encode("utf-32"),
    "Windows' line ends": TEXT.replace("\n", "\r\n").encode(),
    "old Mac line ends": TEXT.replace("\n", "\r").encode(),
}


@pytest.mark.parametrize("form", FORMS)
def test_each_form_is_the_same_text(form: str) -> None:
    assert files.decode(FORMS[form]) == TEXT
    assert files.parse_toml(files.decode(FORMS[form])) == {"log": {"level": "debug"}}


@pytest.mark.parametrize(
    ("data", "says"),
    [
        ("a = 1\r\nb = 'größer'".encode("latin-1"), "line 2 is not UTF-8: byte 0xf6, which is 'ö' in Windows-1252"),
        (b"\xff\xfea", "save it as UTF-8"),
        (b"PK\3\4\0\0ab", "it is not a text file"),
    ],
)
def test_what_is_no_such_text_is_named(data: bytes, says: str) -> None:
    with pytest.raises(ValueError, match=says):
        files.decode(data)


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("{a:1}", 'line 1, character 2: names need double quotes, as in {"name": 1}'),
        ("{'a':1}", "names and strings need double quotes, not single quotes"),
        ('{"a":\n1,\n}', "there is a comma before the closing }: remove it"),
        ("[1, 2, ]", "there is a comma before the closing ]: remove it"),
        ("{\u201ca\u201d:1}", "\u201c is a typographic quote: write a plain one"),
        ('{\u00a0"a":1}', "U+00A0 is a non-breaking or invisible space: write a plain one"),
        ('{"a":None}', "write null, true and false in lower case"),
        ('{"a":1} // one', "JSON has no comments"),
        ('```json\n{"a":1}\n```', "line 1, character 1: this is a Markdown code fence"),
        ('{"a":NaN}', "JSON has no number NaN"),
        ('{"a":1e999}', "1e999, which is too large"),
        ('{"a":' + "9" * 5_000 + "}", "a number of 5000 digits"),
        ('{"a":1,"a":2}', "it gives 'a' twice, with two values"),
        (" \n", "it is empty"),
        ("[" * 100_000, "nested too deeply"),
    ],
)
def test_a_mistake_in_json_is_named_with_its_place_and_cause(text: str, says: str) -> None:
    with pytest.raises(ValueError) as caught:
        files.parse_json(text)
    assert says in str(caught.value)


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("a = 1\nb = \u201cx\u201d", "line 2, character 5: \u201c is a typographic quote"),
        ("a\u00a0= 1", "line 1, character 2: U+00A0 is a non-breaking"),
        ("state_dir = /srv", "strings need quotes"),
        ("```toml\na = 1\n```", "this is a Markdown code fence"),
        ("a = True", "true and false are lower case"),
        ('a = "C:\\x"', "write the text in single quotes"),
        ("a = " + "9" * 5_000, "it is not valid TOML"),
    ],
)
def test_a_mistake_in_toml_is_named_with_its_place_and_cause(text: str, says: str) -> None:
    with pytest.raises(ValueError) as caught:
        files.parse_toml(text)
    assert says in str(caught.value)


def test_a_block_that_is_pasted_at_the_end_joins_its_table() -> None:
    text = '[a]\nx = 1\n[[a.list]]\nn = 1\n[a.b]\n[c]\n\n[a]\ny = """\n[a]\n"""\n[[a.list]]\nn = 2\n[a.b]\nz = 3\n[c]'
    assert files.parse_toml(text) == {"a": {"x": 1, "y": "[a]\n", "list": [{"n": 1}, {"n": 2}], "b": {"z": 3}}, "c": {}}
    with pytest.raises(ValueError, match=r"'a\.x' is set twice"):
        files.parse_toml("[a]\nx = 1\n[a]\nx = 2\n")
    with pytest.raises(ValueError, match="line 4"):
        files.parse_toml("[a]\nx = 1\n[a]\ny = no\n")
    with pytest.raises(ValueError, match="repeats more than 99 headers"):
        files.parse_toml("[a]\n" * 1000)


@seed(1)
@settings(max_examples=50)
@given(st.lists(st.sampled_from(["a", "b", "a.c", "a.c.d"]), max_size=12))
def test_tables_may_come_in_any_order_and_again(tables: list[str]) -> None:
    values = files.parse_toml("".join(f"[{table}]\nk{number} = {number}\n" for number, table in enumerate(tables)))
    for number, table in enumerate(tables):
        assert reduce(dict.get, [*table.split("."), f"k{number}"], values) == number


def test_the_name_that_windows_gave_is_told(tmp_path) -> None:
    (tmp_path / "config.toml.txt").write_text("")
    assert "config.toml.txt exists: rename it" in files.missing(tmp_path / "config.toml")
    assert files.missing(tmp_path / "other.toml") == "there is no such file"


VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=8), inner, max_size=3),
    max_leaves=8,
)


@seed(22)
@settings(max_examples=100, deadline=None, database=None)
@given(VALUES, st.sampled_from(["utf-8", "utf-8-sig", "utf-16", "utf-32"]))
def test_json_is_the_same_in_every_encoding(value: object, encoding: str) -> None:
    # Escaped: letters that no file can hold, such as half a surrogate pair, are not what this is about.
    data = json.dumps(value, indent=1).encode(encoding)
    assert files.parse_json(files.decode(data)) == value


@seed(23)
@settings(max_examples=300, deadline=None, database=None)
@given(st.binary(max_size=40))
def test_any_bytes_are_a_text_or_a_value_error(data: bytes) -> None:
    for parse in (files.parse_json, files.parse_toml):
        with suppress(ValueError):
            parse(files.decode(data))
