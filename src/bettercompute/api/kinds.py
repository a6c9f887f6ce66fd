"""`/v1/kinds`: the command kinds and their payload fields."""

from __future__ import annotations

from typing import Literal, cast

from fastapi import APIRouter
from google.protobuf.descriptor import Descriptor, FieldDescriptor

from bettercompute.api import callers
from bettercompute.models.model import Model
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import KINDS, CommandKind
from bettercompute.protocol.versions import RELEASE_KINDS
from bettercompute.services import scripts
from bettercompute.services.commands.payloads import describe_accepted_values

FieldType = Literal["text", "number", "boolean", "list", "json"]

router = APIRouter(prefix="/v1/kinds", tags=["commands"])


class FieldShape(Model):
    """A field of a payload."""

    name: str
    """Its key in the payload."""
    type: FieldType
    """`list`: a list of strings or numbers. `json`: an object, or a list of objects."""
    takes: str
    """A description of the accepted values."""
    choices: list[str]
    """The allowed values of an enum or a boolean."""


class KindShape(Model):
    """A kind of command."""

    kind: str
    """The name to give as `kind` in a run or a rollout."""
    destructive: bool
    """It interrupts a node, or destroys data."""
    roles: list[str]
    """The node roles that run it: node, site, ramdisk."""
    login: str
    """To run it, the caller's token needs access to this account on the node: none, user or root."""
    timeout_ms: int
    """How long a command may run on its node, unless the request says otherwise."""
    fields: list[FieldShape]
    """What its payload may contain."""


@router.get("")
async def list_kinds(
    _: callers.AnyViewerOrCustomer,
) -> list[KindShape]:
    """List the kinds of command that can be run."""
    # `RELEASE_KINDS` upgrade or downgrade the daemon.
    return [_shape(kind) for kind in KINDS.values() if kind.name not in RELEASE_KINDS and not kind.internal]


def _shape(kind: CommandKind) -> KindShape:
    payload = cast("Descriptor", kind.payload.DESCRIPTOR)
    return KindShape(
        kind=kind.name,
        destructive=kind.destructive,
        roles=sorted(messages.AgentRole.Name(role).removeprefix("AGENT_ROLE_").lower() for role in kind.roles),
        login=scripts.login_for(kind).name.lower(),
        timeout_ms=kind.timeout_ms,
        fields=[
            FieldShape(
                name=field.name, type=_type(field), takes=describe_accepted_values(field), choices=_choices(field)
            )
            for field in payload.fields
        ],
    )


def _type(field: FieldDescriptor) -> FieldType:
    if field.message_type is not None:
        return "json"
    if field.is_repeated:
        return "list"
    if field.cpp_type == FieldDescriptor.CPPTYPE_BOOL:
        return "boolean"
    return "text" if field.cpp_type in {FieldDescriptor.CPPTYPE_STRING, FieldDescriptor.CPPTYPE_ENUM} else "number"


def _choices(field: FieldDescriptor) -> list[str]:
    if field.is_repeated:
        return []
    if field.enum_type is not None:
        return [value.name for value in field.enum_type.values]
    return ["false", "true"] if field.cpp_type == FieldDescriptor.CPPTYPE_BOOL else []
