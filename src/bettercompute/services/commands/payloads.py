"""Read a command's payload from JSON into its kind's message. A refusal names the field and the values it takes."""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Callable, Iterable, Mapping
from types import MappingProxyType
from typing import Any, cast

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.json_format import ParseDict, ParseError

from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.protocol.drivers import parse_json
from bettercompute.protocol.kinds import CommandKind
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.protocol.tunnel_requests import USER_NAME
from bettercompute.services.audit_content import may_be_secret
from bettercompute.text.quantities import parse_for_field
from bettercompute.text.quoting import shown
from bettercompute.text.spelling import nearest

# json_format lets some of Python's own errors through.
_PARSE_ERRORS = (ParseError, TypeError, ValueError, ArithmeticError)

_TYPE_DESCRIPTIONS: Mapping[int, str] = MappingProxyType(
    {
        FieldDescriptor.CPPTYPE_STRING: "text",
        FieldDescriptor.CPPTYPE_BOOL: "true or false",
        FieldDescriptor.CPPTYPE_INT32: "a whole number below 2^31",
        FieldDescriptor.CPPTYPE_INT64: "a whole number below 2^63",
        FieldDescriptor.CPPTYPE_UINT32: "a whole number from 0 to below 2^32",
        FieldDescriptor.CPPTYPE_UINT64: "a whole number from 0 to below 2^64",
        FieldDescriptor.CPPTYPE_FLOAT: "a number",
        FieldDescriptor.CPPTYPE_DOUBLE: "a number",
    }
)


_VARIABLE = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")

_UNSIGNED = frozenset({FieldDescriptor.CPPTYPE_UINT32, FieldDescriptor.CPPTYPE_UINT64})


def read(kind: CommandKind, value: Mapping[str, Any]) -> messages.ProtoMessage:
    """Return the payload. Raises `Refused` for an unknown field, a wrong type, or a value the kind forbids."""
    descriptor = _descriptor(kind)
    for name in value:
        if name not in descriptor.fields_by_name and name not in descriptor.fields_by_camelcase_name:
            raise _invalid_payload(
                kind,
                f"there is no field {shown(name)}; its fields are: "
                f"{list_with_suggestion(name, descriptor.fields_by_name)}",
            )
    value = with_quantities(descriptor, value)
    if kind.payload is messages.DriverInvokePayload and isinstance(value.get("input"), dict | list):
        # As text, because protobuf's own JSON type would turn whole numbers into floating-point ones.
        value = {**value, "input": json.dumps(value["input"], sort_keys=True, ensure_ascii=False)}
    try:
        payload = ParseDict(dict(value), kind.payload())
    except _PARSE_ERRORS:
        raise _invalid_payload(kind, _describe_invalid_field(kind, value)) from None
    check = _CHECKS.get(kind.payload)
    if check is not None:
        check(kind, payload)
    return payload


def list_with_suggestion(name: str, names: Iterable[str]) -> str:
    """List the valid names, with the likely correction of a misspelt one."""
    allowed = list(names)
    suggestion = nearest(name, allowed)
    return (", ".join(allowed) or "none") + (f"; did you mean {suggestion}?" if suggestion else "")


def _descriptor(kind: CommandKind) -> Descriptor:
    return cast("Descriptor", kind.payload.DESCRIPTOR)  # the stubs also allow the C implementation's own type


def _invalid_payload(kind: CommandKind, why: str) -> Refused:
    return refuse(Reason.BAD_REQUEST, f"payload of {kind.name}: {why}")


def _describe_invalid_field(kind: CommandKind, value: Mapping[str, Any]) -> str:
    """Describe the first field that also fails to parse on its own."""
    descriptor = _descriptor(kind)
    for name, item in value.items():
        try:
            ParseDict({name: item}, kind.payload())
        except _PARSE_ERRORS:
            field = next(entry for entry in descriptor.fields_by_name.values() if name in {entry.name, entry.json_name})
            must_not_quote = isinstance(item, str) and may_be_secret(field.name)
            found = "text of another form" if must_not_quote else shown(item)
            return f"{name} is {found}: it takes {describe_accepted_values(field)}"
    return "two of its fields exclude each other; give one of them"


def with_quantities(descriptor: Descriptor, value: Mapping[str, Any]) -> dict[str, Any]:
    """Return `value` with `"10m"` and `"2MiB"` converted to numbers in each field's unit.

    Only unsigned fields are durations and sizes: timestamps are signed, and a duration there would mean the year 1970.
    """
    fields = {**descriptor.fields_by_camelcase_name, **descriptor.fields_by_name}
    return {name: _quantity(fields.get(name), item) for name, item in value.items()}


def _quantity(field: FieldDescriptor | None, value: object) -> object:
    if field is None:
        return value
    if isinstance(value, list):
        return [_quantity(field, entry) for entry in value]
    if isinstance(value, dict) and field.message_type is not None:
        return with_quantities(field.message_type, value)
    if isinstance(value, str) and field.cpp_type in _UNSIGNED:
        number = parse_for_field(field.name, value)
        return value if number is None else number
    return value


def describe_accepted_values(field: FieldDescriptor) -> str:
    """Describe the JSON values that a field takes."""
    if field.enum_type is not None:
        description = f"one of {', '.join(value.name for value in field.enum_type.values)}"
    elif field.message_type is not None:
        description = f"an object of {', '.join(field.message_type.fields_by_name)}"
    elif field.type == FieldDescriptor.TYPE_BYTES:
        description = "bytes in base64"
    elif field.cpp_type in _UNSIGNED and field.name.endswith(("_ms", "_bytes")):
        example = "10m" if field.name.endswith("_ms") else "10MiB"
        description = f"{_TYPE_DESCRIPTIONS[field.cpp_type]}, or a text such as {example}"
    else:
        description = _TYPE_DESCRIPTIONS[field.cpp_type]
    return f"a list, each entry {description}" if field.is_repeated else description


def _check_sections(kind: CommandKind, payload: messages.ProtoMessage) -> None:
    assert isinstance(payload, messages.InventoryRefreshPayload)
    allowed = [field.name for field in messages.NodeInventory.DESCRIPTOR.fields]
    for name in payload.sections:
        if name not in allowed:
            raise _invalid_payload(kind, f"there is no section {shown(name)}; the sections are: {', '.join(allowed)}")


def _check_script(kind: CommandKind, payload: messages.ProtoMessage) -> None:
    assert isinstance(payload, messages.ScriptPayload)
    if not payload.script and not (payload.argv and payload.argv[0]):
        raise _invalid_payload(kind, "there is nothing to run: name a program in argv, or give the text of a script")
    if payload.directory and not payload.directory.startswith("/"):
        raise _invalid_payload(
            kind, f"directory {shown(payload.directory)} does not begin with /: use an absolute path"
        )
    if kind.name == "script.user" and not USER_NAME.fullmatch(payload.user):
        raise _invalid_payload(kind, f"user is {shown(payload.user)}: it takes the name of an account, as in postgres")
    if kind.name != "script.user" and payload.user:
        raise _invalid_payload(kind, "it takes no user: leave that out, or use the kind script.user")
    seen = set()
    for variable in payload.variables:
        if not _VARIABLE.fullmatch(variable.name):
            raise _invalid_payload(
                kind, f"a variable is named {shown(variable.name)}: a name has letters, digits and _"
            )
        if variable.name in seen:
            raise _invalid_payload(kind, f"variable {variable.name} is given twice: remove one")
        seen.add(variable.name)


def _check_invocation(kind: CommandKind, payload: messages.ProtoMessage) -> None:
    assert isinstance(payload, messages.DriverInvokePayload)
    if not payload.driver or not payload.method:
        raise _invalid_payload(kind, 'name a driver and its method, as in {"driver": "pdu", "method": "status"}')
    with contextlib.suppress(ValueError):
        if isinstance(parse_json(payload.input), dict):
            return
    raise _invalid_payload(kind, 'input is not valid: it takes a JSON object, as in {"outlet": 3}')


# Checks beyond the field types. They refuse values that a node would ignore or fail on.
_CHECKS: Mapping[type[messages.ProtoMessage], Callable[[CommandKind, messages.ProtoMessage], None]] = MappingProxyType(
    {
        messages.InventoryRefreshPayload: _check_sections,
        messages.ScriptPayload: _check_script,
        messages.DriverInvokePayload: _check_invocation,
    }
)
