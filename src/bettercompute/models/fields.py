"""Field types for requests: bounded, storable as PostgreSQL text or jsonb, and without control characters in ids.

Every string in a request has one of these types. An unstorable value is thus refused early, while the error can still
name the field. `api.problems` catches any value that slips through.
"""

from __future__ import annotations

import math
from typing import Annotated, Any

from pydantic import AfterValidator, BeforeValidator, ConfigDict, StringConstraints
from pydantic_core import PydanticCustomError

from bettercompute.models.model import Model
from bettercompute.protocol.limits import MAX_NAME_CHARS

# The deepest nesting of objects and arrays. It is ample for payloads, and safe for recursive parsers.
JSON_DEPTH_MAX = 32

# `validation_errors` passes messages of this error type on unchanged. `inside` is the path within a nested value.
UNSTORABLE = "unstorable"

_NUL = "has a NUL character (U+0000), which cannot be stored: leave it out"
_SURROGATE = "has half of a surrogate pair: send valid Unicode"

# A path into a nested value, as a linked list of (parent, key). It is formatted only for an error.
_JsonPath = tuple["_JsonPath", str | int] | None


def _refuse(why: str, path: _JsonPath = None) -> PydanticCustomError:
    parts: list[str] = []
    while path is not None:
        path, part = path
        # `ascii` escapes a key that is itself unstorable, and `[1:-1]` drops the quotes that it adds.
        parts.append(f"[{part}]" if isinstance(part, int) else f".{ascii(part[:40])[1:-1]}")
    return PydanticCustomError(UNSTORABLE, "{why}", {"why": why, "inside": "".join(reversed(parts))})


def _check_storable(text: str, path: _JsonPath = None) -> str:
    if "\x00" in text:
        raise _refuse(_NUL, path)
    try:
        text.encode()
    except UnicodeEncodeError:
        raise _refuse(_SURROGATE, path) from None
    return text


def _check_id(text: str) -> str:
    if not text:
        raise _refuse("is empty")
    if not _check_storable(text).isprintable():
        raise _refuse("has a control character or a line break: an id is printable text on one line")
    return text


def _check_json(value: dict[str, Any]) -> dict[str, Any]:
    pending: list[tuple[Any, _JsonPath, int]] = [(value, None, 1)]
    while pending:
        item, path, depth = pending.pop()
        if isinstance(item, str):
            _check_storable(item, path)
        elif isinstance(item, float) and not math.isfinite(item):
            raise _refuse("is not a JSON number: send a finite one", path)
        elif isinstance(item, dict | list):
            if depth > JSON_DEPTH_MAX:
                raise _refuse(f"is nested deeper than {JSON_DEPTH_MAX} objects and lists: send a flatter value")
            members = item.items() if isinstance(item, dict) else enumerate(item)
            for key, child in members:
                if isinstance(key, str):
                    _check_storable(key, path)
                pending.append((child, (path, key), depth + 1))
    return value


class Body(Model):
    """A request body. Unknown fields are refused, so that a misspelled field is not silently ignored."""

    # Build the validator at once, unlike `Model`. Building a body triggers a needless pydantic warning, which FastAPI
    # suppresses only while it sets up the route. A deferred build would come later, and print the warning.
    model_config = ConfigDict(extra="forbid", defer_build=False)


Storable = AfterValidator(_check_storable)
"""Checks that PostgreSQL can store a string. Unlike `Text`, it sets no length limit."""

# Strip the whitespace that often surrounds a pasted name.
_Name = StringConstraints(max_length=MAX_NAME_CHARS, strip_whitespace=True)

Text = Annotated[str, _Name, Storable]
"""A name, a reason or a query value."""

Id = Annotated[str, _Name, AfterValidator(_check_id)]
"""An identifier in a path, a query, a header or a body."""

# These names are stored in lower case, but users may type a host name with capitals.
_LowerName = StringConstraints(max_length=MAX_NAME_CHARS, strip_whitespace=True, to_lower=True)

LowerText = Annotated[str, _LowerName, Storable]
"""A site, a role, a state, or the id of a new node."""

AnyCase = BeforeValidator(lambda value: value.lower() if isinstance(value, str) else value)
"""Makes a choice of lower-case words case-insensitive."""

NodeId = Annotated[str, _LowerName, AfterValidator(_check_id)]
"""The id of an existing node."""

JsonObject = Annotated[dict[str, Any], AfterValidator(_check_json)]
"""An object of any shape, all of whose texts and numbers can be stored as jsonb."""
