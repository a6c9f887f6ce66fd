"""Turn pydantic's validation errors into sentences that name the field, its value and what is allowed.

The value is left out if it may hold a secret, see `models.secret_fields`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType
from typing import Any

from bettercompute.models.fields import UNSTORABLE
from bettercompute.models.secret_fields import holds_secret
from bettercompute.text.quantities import SECOND_MS, format_duration
from bettercompute.text.quoting import shown
from bettercompute.text.spelling import nearest

# How many errors are reported. Later ones are mostly repetitions.
SENTENCES_MAX = 5
# The longest duration that is also shown with a unit. A larger value is simply a wrong number.
DURATION_MS_MAX = 1_000 * 86_400_000

NOT_JSON = "send a JSON object in UTF-8 with `content-type: application/json`"

_REQUIREMENTS: Mapping[str, str] = MappingProxyType(
    {
        "string_type": "must be text",
        "string_unicode": "has half of a surrogate pair: send valid Unicode",
        "string_sub_type": "must be text",
        "int_type": "must be a whole number",
        "int_parsing": "must be a whole number",
        "int_parsing_size": "must be a whole number of fewer digits",
        "int_from_float": "must be a whole number",
        "finite_number": "must be a finite number",
        "bool_type": "must be true or false",
        "bool_parsing": "must be true or false",
        "date_from_datetime_parsing": "must be a day such as 2026-03-01",
        "date_from_datetime_inexact": "must be a day without a time, such as 2026-03-01",
        "datetime_from_date_parsing": "must be a time such as 2026-03-01T12:00:00Z",
        "timezone_aware": "must have a time zone, as in 2026-03-01T12:00:00Z",
        "list_type": "must be a list",
        "dict_type": "must be an object",
    }
)

_REQUIREMENTS_WITH_LIMITS: Mapping[str, Callable[[Mapping[str, Any]], str]] = MappingProxyType(
    {
        "greater_than_equal": lambda limits: f"must be at least {limits['ge']}",
        "less_than_equal": lambda limits: f"must be at most {limits['le']}",
        "string_too_long": lambda limits: f"must be at most {limits['max_length']} characters long",
        "too_long": lambda limits: f"must have at most {limits['max_length']} entries",
        "too_short": lambda limits: (
            "must not be empty" if limits["min_length"] == 1 else f"must have at least {limits['min_length']} entries"
        ),
        "literal_error": lambda limits: f"must be {limits['expected']}",
        "enum": lambda limits: f"must be {limits['expected']}",
    }
)


def in_body(errors: Sequence[Mapping[str, Any]]) -> bool:
    """Return whether all errors are in the request body."""
    return all(error["loc"][:1] == ("body",) for error in errors)


def sentences(errors: Sequence[Mapping[str, Any]], *, fields: Sequence[str] = (), body: Any = None) -> str:
    """Convert pydantic's errors into readable sentences.

    `fields` are the valid field names of the body, used to suggest one after a typo. `body` is the body's model class,
    which says which fields are secret.
    """
    parts = [_sentence(error, fields, body) for error in errors[:SENTENCES_MAX]]
    if len(errors) > SENTENCES_MAX:
        parts.append(f"and {len(errors) - SENTENCES_MAX} more")
    return "; ".join(parts)


def _field(location: Sequence[str | int]) -> str:
    """Return the name of an error's location: `("body", "nics", 0, "mac")` becomes `nics[0].mac`."""
    source, *parts = location
    if not parts:
        return f"the {source}"
    # A key comes from the caller, so it is cut and escaped. `[1:-1]` drops the quotes that `ascii` adds.
    name = "".join(f"[{part}]" if isinstance(part, int) else f".{ascii(part[:40])[1:-1]}" for part in parts)
    return f"header {name[1:]}" if source == "header" else name.removeprefix(".")


def _with_duration(value: Any) -> str:
    """Return a number of milliseconds, followed by the readable duration: `604800000 (7d)`."""
    if isinstance(value, str) or not SECOND_MS <= value <= DURATION_MS_MAX:  # query values arrive as text
        return shown(value)
    return f"{shown(value)} ({format_duration(value)})"


def _sentence(error: Mapping[str, Any], fields: Sequence[str], body: Any) -> str:
    kind = error["type"]
    value = error.get("input")
    details = error.get("ctx", {})  # its keys depend on the kind: a limit such as `ge`, or a nested `error`
    if kind == "json_invalid":
        return (
            f"the body is not JSON ({details['error'].removesuffix(' at')} at character {error['loc'][-1]}): {NOT_JSON}"
        )
    field = _field(error["loc"])
    if kind == "missing":
        return f"{field} is missing" + (f": {NOT_JSON}" if field == "the body" else "")
    if kind == "extra_forbidden":
        # Suggest a name only for a top-level field, whose location is ("body", name).
        meant = nearest(field, fields) if len(error["loc"]) == 2 else None
        fix = f"write {meant} if you mean that" if meant else "correct it or leave it out"
        return f"{field} is not a field of this request: {fix}; /openapi.json lists the valid fields"
    # For null, a list or an object, `shown` prints only the type. Any other value is quoted, and may be a secret.
    is_quoted = not (value is None or isinstance(value, list | dict))
    is_hidden = is_quoted and error["loc"][0] == "body" and holds_secret(body, error["loc"][1:])
    if kind in {"model_attributes_type", "model_type"}:  # an object was expected
        if isinstance(value, bytes):  # FastAPI passes the raw body if its content type is not JSON
            return f"{field} is not JSON: {NOT_JSON}"
        return f"{field} is {'not an object' if is_hidden else shown(value)}: {NOT_JSON}"
    # Text that the database cannot store. `inside` is its path within the field's value.
    if kind == UNSTORABLE:
        return f"{field}{details['inside']} {details['why']}"
    if kind == "value_error":
        return f"{field} {details['error']}" if is_hidden else f"{field} is {shown(value)}: {details['error']}"
    if kind in _REQUIREMENTS_WITH_LIMITS:
        requirement = _REQUIREMENTS_WITH_LIMITS[kind](details)
    else:  # for a kind that we have no words for, use pydantic's: "Input should be ..."
        requirement = _REQUIREMENTS.get(kind, str(error["msg"]).removeprefix("Input ")[:200])
    is_invalid_unicode = requirement.startswith("has ")  # see "string_unicode" in `_REQUIREMENTS`
    if is_hidden or is_invalid_unicode:
        return f"{field} {requirement}"
    if field.endswith("_ms") and kind in {"greater_than_equal", "less_than_equal"}:
        limit = details.get("ge", details.get("le"))
        words_before_limit = requirement.partition(str(limit))[0]  # such as "must be at least "
        return f"{field} is {_with_duration(value)}: it {words_before_limit}{_with_duration(limit)}"
    return f"{field} is {shown(value)}: it {requirement}"
