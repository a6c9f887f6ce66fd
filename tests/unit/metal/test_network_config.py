"""Values are filled into YAML as text, wherever their variable stands."""

import json
import random

import pytest

from bettercompute.errors import Refused
from bettercompute.metal.network_config import CHARACTERS_MAX, check_cloud_config, parse

VALUES = {"mac": "52:54:00:12:34:56", "ip": "10.0.0.7", "vlan": "100", "word": "no", "odd": "a: 'b', \"c\" #\\"}
FILLED = {
    "macaddress: ${mac}": 'macaddress: "52:54:00:12:34:56"',
    "match: {macaddress: ${MAC}, name: ${word}}": 'match: {macaddress: "52:54:00:12:34:56", name: "no"}',
    "addresses: [${ip}/24, 10.1.0.1/8]": 'addresses: ["10.0.0.7/24", 10.1.0.1/8]',
    "- ${ip}/24  # was ${gone}, isn't\n- b": '- "10.0.0.7/24"  # was ${gone}, isn\'t\n- b',
    "bond0.${vlan}:\n  id: ${vlan}\n  link: bond0": '"bond0.100":\n  id: 100\n  link: bond0',
    "id: 0${vlan}": 'id: "0100"',
    "a: ${odd}": r'''a: "a: 'b', \"c\" #\\"''',
    'a: "\\"${odd}"': r'''a: "\"a: 'b', \"c\" #\\"''',
    "a: 'it''s ${odd}'": "a: 'it''s a: ''b'', \"c\" #\\'",
    "a: it's x#${word} y\nb: '${vlan}'": "a: \"it's x#no y\"\nb: '100'",
    '{"id":${vlan},"a":[${word}]}': '{"id":100,"a":["no"]}',
    "\ufeffa: |\r\n  it's [\r\nb: &b ${ip}\r\n": 'a: |\n  it\'s [\nb: &b "10.0.0.7"\n',
    "": "",
}


@pytest.mark.parametrize(("text", "filled"), FILLED.items())
def test_a_value_stays_one_scalar(text, filled):
    template = parse(text)
    assert template.fill({name: VALUES[name] for name in template.variables}) == filled


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("a: b\nc: ${ ip }", "'\\${' in line 2"),
        ("a: ${ip", "write a variable as"),
        ("a: ${ip:-x}", "write a variable as"),
        ("a: |\n  ${ip}", "on one line, in quotes"),
        ("- a: >\n    ${ip}", "on one line, in quotes"),
        ("a: b\n  ${ip}\nc: d", "on one line, in quotes"),
        ("a: &${ip} b", "an anchor"),
        ("a: b\nc: '${ip}", "line 2 that nothing closes"),
        ("#" * (CHARACTERS_MAX + 1), "the limit is 16,384"),
    ],
)
def test_what_cannot_be_filled_in_safely_is_refused(text, said):
    with pytest.raises(Refused, match=said):
        parse(text)


def test_any_value_reads_back_as_it_was_given():
    """JSON is YAML, and the standard library reads it."""
    dice = random.Random(1)
    template = parse('{"${a}": [${a}, "<${b}>", x ${a}${b}], "k": {"k": ${b}}}')
    for _ in range(300):
        a, b = ("".join(dice.choices("\"'\\:,#[]{}$&*!|>- 01aé", k=dice.randrange(6))) for _ in "ab")
        read = json.loads(template.fill({"a": a, "b": b}), parse_int=str)
        assert read == {a: [a, f"<{b}>", f"x {a}{b}"], "k": {"k": b}}


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("ethernets: [", "a [ in line 2 that nothing closes"),
        ("a: {b: [c}\nd: e]", "a [ in line 2 that nothing closes"),
        ("a: [b]]", "a ] in line 2 that closes nothing"),
        ('a: "b', 'a " in line 2 that nothing closes'),
        ("a:\r\n\tb: c", "a tab in line 3"),
    ],
)
def test_plainly_broken_yaml_is_refused_but_not_in_a_script(text, said):
    for check in (parse, lambda text: check_cloud_config(text.encode())):
        with pytest.raises(Refused) as refused:
            check(f"#cloud-config\n{text}")
        assert said in refused.value.message
    for first_line in ("#!/bin/sh", "## template: jinja\n#cloud-config"):
        check_cloud_config(f"{first_line}\n{text}".encode())


def test_brackets_quotes_and_tabs_in_text_are_no_faults():
    check_cloud_config(
        """#cloud-config
write_files:
- content: |
    all: [
    \techo "it's
  path: /Makefile  # it's [
runcmd:
  - test -f x && [ -d y
    ] || echo it's }
  - [sh, -c, "echo ]",
     'it''s {']
  - echo\u00a0'x
""".encode()
    )
