"""JSON schemas of the protocol's messages that the API carries: payloads, results, specs and the inventory.

They are derived from the descriptors and the comments of proto/, and follow protobuf's JSON with the field names of the
.proto files. Answers leave out every field that has its default value, so no field is required.

A model marks a field that carries such a message: `GIVES` in a response, `TAKES` in a request. This module replaces
each mark with a reference to the message's schema.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final, cast

from google.protobuf.descriptor import Descriptor, EnumDescriptor, FieldDescriptor

from bettercompute.errors import Bug
from bettercompute.models.messages import ANY_PAYLOAD, GIVES, TAKES
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import KINDS
from bettercompute.protocol.versions import RELEASE_KINDS
from bettercompute.text.quantities import parse_for_field

__all__ = ["BY_KIND", "with_message_schemas"]

# Our OpenAPI extension on a payload or result field. It maps each kind of command to a reference to its schema.
BY_KIND: Final = "x-schema-by-kind"

_Schema = dict[str, Any]

_UNSIGNED: Final = frozenset({FieldDescriptor.CPPTYPE_UINT32, FieldDescriptor.CPPTYPE_UINT64})
_64_BIT_TYPES: Final = frozenset({FieldDescriptor.CPPTYPE_INT64, FieldDescriptor.CPPTYPE_UINT64})
_PLAIN_TYPES: Final = {
    FieldDescriptor.CPPTYPE_STRING: "string",
    FieldDescriptor.CPPTYPE_BOOL: "boolean",
    FieldDescriptor.CPPTYPE_FLOAT: "number",
    FieldDescriptor.CPPTYPE_DOUBLE: "number",
}
# By the full name of a `google.protobuf.Any` field: the message that it holds.
_PACKED: Final = {"bettercompute.agent.v1.NodeSpec.site": messages.site.SiteSpec}
# String fields that hold JSON. A request may give the JSON object itself instead of the string.
_JSON_TEXTS: Final = frozenset({"bettercompute.agent.v1.DriverInvokePayload.input"})
_OTHER_SPELLINGS: Final = "Whatever else the field's description allows. The server checks it, and names any mistake."


def with_message_schemas(schemas: Mapping[str, _Schema]) -> dict[str, _Schema]:
    """Return the schemas of the models and those of the messages. Marked fields of models are changed in place."""
    payloads = {name: _descriptor(kind.payload) for name, kind in KINDS.items()}
    results = {name: _descriptor(kind.result) for name, kind in KINDS.items()}
    request_types = _reachable([*payloads.values(), _descriptor(messages.NodeSpec)])
    response_types = _reachable(
        [*results.values(), *map(_descriptor, (messages.NodeInventory, messages.CommandProgress))]
    )
    all_types = request_types | response_types
    derived: dict[str, _Schema] = {}
    for full_name, descriptor in all_types.items():
        if isinstance(descriptor, Descriptor):
            derived[_name(descriptor)] = _message_schema(descriptor, is_in_requests=full_name in request_types)
        else:
            derived[_name(descriptor)] = _enum_schema(descriptor)
    messages_share_a_name = len(derived) < len(all_types)
    if messages_share_a_name or derived.keys() & schemas.keys():
        raise Bug(f"messages and models need names of their own: {sorted(derived.keys() & schemas.keys())}")
    user_payloads = {
        name: payload for name, payload in payloads.items() if not KINDS[name].internal and name not in RELEASE_KINDS
    }
    for schema in schemas.values():
        for field in schema.get("properties", {}).values():
            _replace_mark(field, user_payloads)
    _describe_commands(schemas["CommandShape"], payloads=payloads, results=results)
    return {**schemas, **derived}


def _replace_mark(field: _Schema, user_payloads: Mapping[str, Descriptor]) -> None:
    """Replace a field's `GIVES` or `TAKES` mark, in place. `user_payloads` are those of the kinds that users may run.

    `{GIVES: "NodeSpec"}` becomes a reference to NodeSpec. `{TAKES: "NodeSpec"}` becomes a choice between that reference
    and an untyped object. `{TAKES: ANY_PAYLOAD}` adds a choice for each of `user_payloads` in place of the reference.
    """
    marked, *others = field.get("anyOf", [field])  # an optional field has null as its other choice
    if GIVES not in marked and TAKES not in marked:
        return
    untyped_object = {"type": marked.pop("type"), "additionalProperties": marked.pop("additionalProperties")}
    if GIVES in marked:
        marked.update(_reference(marked.pop(GIVES)))
        return
    accepted = marked.pop(TAKES)
    if accepted == ANY_PAYLOAD:
        names = sorted({payload.name for payload in user_payloads.values()})
        field[BY_KIND] = _by_kind(user_payloads)
    else:
        names = [accepted]
    # A request may use spellings that the message's schema lacks: null, `camelCase` names or `host.telemetry`. So an
    # untyped object stays one of the choices.
    untyped_object |= {"title": field["title"], "description": _OTHER_SPELLINGS}
    field["anyOf"] = [*map(_reference, names), untyped_object, *others]


def _describe_commands(
    command: _Schema, *, payloads: Mapping[str, Descriptor], results: Mapping[str, Descriptor]
) -> None:
    """Tie a command's payload and result to its kind.

    Both stay untyped objects for client generators. Given a union, a generator would take the first member that fits,
    and every member fits.
    A payload is shown as its creator spelled it, so only the result is bound to its schema.
    """
    command["properties"]["payload"][BY_KIND] = _by_kind(payloads)
    command["properties"]["result"][BY_KIND] = _by_kind(results)
    rules = [
        {
            "if": {"properties": {"kind": {"const": kind}}},
            "then": {"properties": {"result": {"anyOf": [_reference(result.name), {"type": "null"}]}}},
        }
        for kind, result in sorted(results.items())
    ]
    # The rules apply to every command, because each has a `kind`.
    command["dependentSchemas"] = {"kind": {"allOf": rules}}


def _by_kind(descriptors: Mapping[str, Descriptor]) -> dict[str, str]:
    return {kind: _reference(descriptor.name)["$ref"] for kind, descriptor in sorted(descriptors.items())}


def _name(descriptor: Descriptor | EnumDescriptor) -> str:
    # Prefix enums, because some models have an enum of the same name, with its values in lower case.
    return descriptor.name if isinstance(descriptor, Descriptor) else f"Proto{descriptor.name}"


def _reference(name: str) -> _Schema:
    return {"$ref": f"#/components/schemas/{name}"}


def _descriptor(message: type[messages.ProtoMessage]) -> Descriptor:
    return cast("Descriptor", message.DESCRIPTOR)  # or the C implementation, a separate type in the stubs


def _type_of(field: FieldDescriptor) -> Descriptor | EnumDescriptor | None:
    packed = _PACKED.get(field.full_name)
    return _descriptor(packed) if packed else field.message_type or field.enum_type


def _reachable(roots: Iterable[Descriptor]) -> dict[str, Descriptor | EnumDescriptor]:
    """Return these messages, and all messages and enums within them, by their full names."""

    def walk(descriptor: Descriptor | EnumDescriptor | None) -> Iterator[Descriptor | EnumDescriptor]:
        if descriptor is not None:
            yield descriptor
            for field in getattr(descriptor, "fields", ()):  # an enum has no fields
                yield from walk(_type_of(field))

    return {descriptor.full_name: descriptor for root in roots for descriptor in walk(root)}


def _message_schema(message: Descriptor, *, is_in_requests: bool) -> _Schema:
    comments = messages.comments()
    properties = {}
    for field in message.fields:
        value = _value_schema(field, is_in_requests=is_in_requests)
        schema = {"type": "array", "items": value} if field.is_repeated else value
        properties[field.name] = {**schema, "description": comments[field.full_name]}
    is_packed_in_any = message in map(_descriptor, _PACKED.values())
    if is_packed_in_any:  # protobuf's JSON names the type of an `Any` in an extra member
        url = f"type.googleapis.com/{message.full_name}"
        properties["@type"] = {"type": "string", "description": f"Always `{url}`. A request must have it too."}
    return {
        "type": "object",
        "title": message.name,
        "description": comments[message.full_name],
        "properties": properties,
    }


def _enum_schema(enum: EnumDescriptor) -> _Schema:
    comments = messages.comments()
    meanings = "\n".join(f"- `{value.name}`: {comments[f'{enum.full_name}.{value.name}']}" for value in enum.values)
    return {
        "type": "string",
        "title": _name(enum),
        "description": f"{comments[enum.full_name]}\n\n{meanings}",
        "enum": [value.name for value in enum.values],
    }


def _value_schema(field: FieldDescriptor, *, is_in_requests: bool) -> _Schema:
    """Return the schema of one value. A message that `is_in_requests` accepts more spellings."""
    if (inner := _type_of(field)) is not None:
        return _reference(_name(inner))
    if field.type == FieldDescriptor.TYPE_BYTES:
        return {"type": "string", "contentEncoding": "base64"}
    if field.full_name in _JSON_TEXTS:
        return {"anyOf": [{"type": "string"}, {"type": "object", "additionalProperties": True}]}
    if field.cpp_type in _PLAIN_TYPES:
        return {"type": _PLAIN_TYPES[field.cpp_type]}
    number = {"type": "integer", **({"minimum": 0} if field.cpp_type in _UNSIGNED else {})}
    # A JavaScript number cannot hold every 64-bit integer, so protobuf's JSON writes such integers as strings.
    digits = {"type": "string", "pattern": "^-?[0-9]+$"}
    # `parse_for_field` succeeds only if the field's name ends in a unit, such as `_ms`.
    if is_in_requests and field.cpp_type in _UNSIGNED and parse_for_field(field.name, "1") is not None:
        return {"anyOf": [number, {"type": "string", "description": "Digits, or with a unit: `10m`, `2GiB`."}]}
    if field.cpp_type in _64_BIT_TYPES:
        return {"anyOf": [number, digits]} if is_in_requests else digits
    return number
