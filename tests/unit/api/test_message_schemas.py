"""The document's schemas of payloads, results, specs and the inventory, against what the API writes and takes."""

import pytest
from google.protobuf.descriptor import FieldDescriptor

from bettercompute.api.app import create_app
from bettercompute.api.message_schemas import BY_KIND
from bettercompute.api.schemas import message_json
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import KINDS
from tests.message_schemas import mismatches

VALUES = {
    FieldDescriptor.CPPTYPE_STRING: "text",
    FieldDescriptor.CPPTYPE_BOOL: True,
    FieldDescriptor.CPPTYPE_DOUBLE: 0.5,
    FieldDescriptor.CPPTYPE_INT32: -(2**31),
    FieldDescriptor.CPPTYPE_INT64: -(2**63),
    FieldDescriptor.CPPTYPE_UINT32: 2**32 - 1,
    FieldDescriptor.CPPTYPE_UINT64: 2**64 - 1,
}


@pytest.fixture(scope="module")
def schemas():
    return create_app(None).openapi()["components"]["schemas"]


def filled(message):
    """Set every field, so that protobuf's JSON leaves none out."""
    for field in message.DESCRIPTOR.fields:
        place = getattr(message, field.name)
        if isinstance(place, messages.PackedMessage):
            place.Pack(filled(messages.site.SiteSpec()))
        elif field.message_type is not None:
            filled(place.add() if field.is_repeated else place)
        else:
            value = field.enum_type.values[-1].number if field.enum_type else VALUES[field.cpp_type]
            value = b"\xff\xfe" if field.type == FieldDescriptor.TYPE_BYTES else value
            place.append(value) if field.is_repeated else setattr(message, field.name, value)
    return message


def test_every_field_of_every_message_is_written_as_its_schema_says(schemas):
    command = schemas["CommandShape"]["properties"]
    pairs = [
        (messages.NodeInventory, schemas["NodeDetail"]["properties"]["inventory"]),
        (messages.NodeSpec, schemas["SpecShape"]["properties"]["spec"]),
        (messages.CommandProgress, command["progress"]),
        *((kind.payload, {"$ref": command["payload"][BY_KIND][name]}) for name, kind in KINDS.items()),
        *((kind.result, {"$ref": command["result"][BY_KIND][name]}) for name, kind in KINDS.items()),
    ]
    for message, schema in pairs:
        assert mismatches(message_json(filled(message())), schema, schemas) == [], message


def test_the_comparison_sees_a_wrong_type_and_an_unknown_field(schemas):
    found = mismatches({"exit_code": "1", "colour": 1}, schemas["ScriptResult"], schemas)
    assert found == ["$.exit_code is '1'", "colour"]


async def test_the_kinds_that_a_request_may_name_are_those_that_the_api_lists(clients, schemas):
    listed = {kind["kind"] for kind in (await clients["viewer"].get("/v1/kinds")).json()}
    for request in ("RunRequest", "NewRollout"):
        assert set(schemas[request]["properties"]["payload"][BY_KIND]) == listed


@pytest.mark.parametrize(
    ("payload", "is_in_its_schema"),
    [
        ({"delay_ms": 5000}, True),
        ({"delay_ms": "5000"}, True),
        ({"delay_ms": "5s"}, True),
        ({"delayMs": 5000}, False),
        ({"delay_ms": None}, False),
    ],
)
async def test_no_spelling_that_the_api_takes_is_invalid(clients, two_nodes, schemas, payload, is_in_its_schema):
    answer = await clients["admin"].post("/v1/commands", json={"kind": "node.reboot", "all": True, "payload": payload})
    assert answer.status_code == 201, answer.text
    field = schemas["RunRequest"]["properties"]["payload"]
    assert mismatches(payload, field, schemas) == []
    assert (mismatches(payload, {"$ref": field[BY_KIND]["node.reboot"]}, schemas) == []) == is_in_its_schema
