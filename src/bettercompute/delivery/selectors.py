"""Selectors choose nodes by their labels: `gpu=h100,site!=x`.

A selector is a list of requirements that must all hold: `key=value` (also `==`), `key!=value`, `key in (a,b)`,
`key notin (a,b)`, `key` (the node has the label) and `!key` (it does not). `!=` and `notin` also hold for a node
without the label. The keys in `NODE_FIELDS` match built-in fields, not labels. The control plane sets the labels that
begin with `bc.dev/`, and operators cannot.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from bettercompute.delivery.limits import SELECTOR_CHARACTERS_MAX
from bettercompute.errors import Refused
from bettercompute.pki.identity import check_role, check_site
from bettercompute.protocol.statuses import Reason, refuse

SYSTEM_PREFIX: Final = "bc.dev/"
# The label scope of a customer's token. It matches no node, so routes that know nothing of customers fail closed.
OWNER_LABEL: Final = SYSTEM_PREFIX + "owner"
NODE_STATES: Final = ("joined", "connected", "disconnected", "unreachable")
REQUIREMENTS_MAX: Final = 32
# A DNS name, a slash and a name: the width of the column.
KEY_CHARACTERS_MAX: Final = 317
VALUE_CHARACTERS_MAX: Final = 256

_KEY = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9._/-]*[A-Za-z0-9])?", re.ASCII)
# Without characters that separate requirements or that a shell would interpret.
_VALUE = re.compile(r"[A-Za-z0-9._:/@+~-]*", re.ASCII)
_SPACE = re.compile(r"\s*")
_LIST = re.compile(r"(in|notin)\s*\(", re.ASCII)


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeField:
    """A value of the node itself, by which selectors and `GET /v1/nodes` find nodes."""

    sql: str
    """The value as SQL, where `n` is the node's row in `nodes`. NULL: the node has none."""
    values: tuple[str, ...] = ()
    """All possible values, if there are only a few."""
    check: Callable[[str], str] = str
    """Normalizes a value. Raises `Refused` for a value that no node can have."""
    is_lower_case: bool = False
    """Every stored value is in lower case, so a selector may write it in any case."""


# To add a field, see docs/internals/extending.md, "A filter".
NODE_FIELDS: Final[Mapping[str, NodeField]] = {
    "site": NodeField(sql="n.site", check=lambda text: check_site(text.lower()), is_lower_case=True),
    "role": NodeField(sql="n.role", check=lambda text: check_role(text.lower()), is_lower_case=True),
    "state": NodeField(sql="n.state", values=NODE_STATES, is_lower_case=True),
}


class Source(StrEnum):
    """Where a key's value is stored."""

    FIELD = "field"
    SYSTEM = "system"
    OPERATOR = "operator"


@dataclass(frozen=True, slots=True, kw_only=True)
class Requirement:
    """One term: the node has `key` with one of `values` (None: any value). `negated` inverts it."""

    key: str
    values: tuple[str, ...] | None
    negated: bool = False

    @property
    def source(self) -> Source:
        """Return where this key's value is stored."""
        # No node has such a field, while a gateway could write such a label.
        if self.key in NODE_FIELDS or self.key == OWNER_LABEL:
            return Source.FIELD
        return Source.SYSTEM if self.key.startswith(SYSTEM_PREFIX) else Source.OPERATOR


def parse(text: str) -> tuple[Requirement, ...]:
    """Return the requirements of a selector. Raises `Refused` with the position of the error."""
    if len(text) > SELECTOR_CHARACTERS_MAX:
        raise refuse(
            Reason.BAD_REQUEST,
            f"the selector has {len(text)} characters: at most {SELECTOR_CHARACTERS_MAX} are allowed",
        )
    return _Parser(text).selector()


def check_label(key: str, value: str) -> None:
    """Refuse a label that an operator may not set."""
    check_label_key(key)
    if len(value) > VALUE_CHARACTERS_MAX or _VALUE.fullmatch(value) is None:
        raise refuse(
            Reason.BAD_REQUEST,
            f"label {key}: {value[:60]!a} is not a valid value: use at most {VALUE_CHARACTERS_MAX} letters, digits "
            "and any of . _ : / @ + ~ -",
        )


def check_label_key(key: str) -> None:
    """Refuse a key that an operator may not set or remove."""
    if len(key) > KEY_CHARACTERS_MAX or _KEY.fullmatch(key) is None:
        raise refuse(
            Reason.BAD_REQUEST,
            f"{key[:60]!a} is not a valid label key: use at most {KEY_CHARACTERS_MAX} letters, digits and any of . _ "
            "/ -, beginning and ending with a letter or digit",
        )
    if key.startswith(SYSTEM_PREFIX):
        raise refuse(
            Reason.BAD_REQUEST, f"label {key}: {SYSTEM_PREFIX} is reserved for the control plane: choose another prefix"
        )
    if key in NODE_FIELDS:
        raise refuse(Reason.BAD_REQUEST, f"label {key}: {key} is a built-in field of every node: choose another key")


class _Parser:
    """Parses a selector from left to right."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._position = 0

    def selector(self) -> tuple[Requirement, ...]:
        self._skip_spaces()
        requirements = [self._requirement()]
        while self._take(","):
            if len(requirements) == REQUIREMENTS_MAX:
                raise self._refuse(f"more than {REQUIREMENTS_MAX} requirements")
            requirements.append(self._requirement())
        if self._position < len(self._text):
            is_colon = self._text[self._position] == ":"
            raise self._refuse("= is expected, as in gpu=h100" if is_colon else "a comma or the end is expected")
        return tuple(requirements)

    def _requirement(self) -> Requirement:
        if self._take("!"):
            return Requirement(key=self._key(), values=None, negated=True)
        key = self._key()
        if self._take("!="):
            return Requirement(key=key, values=(self._value(key),), negated=True)
        if self._take("==") or self._take("="):
            return Requirement(key=key, values=(self._value(key),))
        list_match = _LIST.match(self._text, self._position)
        if list_match is None:
            return Requirement(key=key, values=None)
        self._position = list_match.end()
        values = {self._value(key)}
        while self._take(","):
            values.add(self._value(key))
        if not self._take(")"):
            raise self._refuse("a comma or ) is expected")
        return Requirement(key=key, values=tuple(sorted(values)), negated=list_match[1] == "notin")

    def _key(self) -> str:
        self._skip_spaces()
        match = _KEY.match(self._text, self._position)
        if match is None or len(match[0]) > KEY_CHARACTERS_MAX:
            raise self._refuse("a label key is expected, as in gpu=h100 or site!=x")
        self._position = match.end()
        self._skip_spaces()
        return match[0]

    def _value(self, key: str) -> str:
        self._skip_spaces()
        match = _VALUE.match(self._text, self._position)
        assert match is not None, "the pattern also matches an empty string"
        if len(match[0]) > VALUE_CHARACTERS_MAX:
            raise self._refuse(f"a value has at most {VALUE_CHARACTERS_MAX} characters")
        self._position = match.end()
        self._skip_spaces()
        return match[0].lower() if key in NODE_FIELDS and NODE_FIELDS[key].is_lower_case else match[0]

    def _take(self, token: str) -> bool:
        if not self._text.startswith(token, self._position):
            return False
        self._position += len(token)
        self._skip_spaces()
        return True

    def _skip_spaces(self) -> None:
        match = _SPACE.match(self._text, self._position)
        assert match is not None, "the pattern also matches an empty string"
        self._position = match.end()

    def _refuse(self, expected: str) -> Refused:
        rest = self._text[self._position : self._position + 20]
        found = ascii(rest) if rest else "the end of the selector"
        return refuse(Reason.BAD_REQUEST, f"selector, character {self._position + 1}: {expected}; found {found}")
