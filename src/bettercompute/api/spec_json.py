"""Parse a JSON spec strictly. Errors name the path, the value and the accepted values.

Field names follow the .proto files. Unknown sections, fields and values are refused here, because a daemon would
silently drop them.

A *spec* is the desired state of a node, and a *section* is one of its top-level fields. A *unit* is a field of a
section that can be set alone, such as `host.telemetry`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, cast

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.json_format import ParseDict, ParseError
from google.protobuf.message_factory import GetMessageClass

from bettercompute.api.schemas import message_json
from bettercompute.api.validation_errors import SENTENCES_MAX
from bettercompute.delivery.spec_generations import SECTIONS
from bettercompute.delivery.spec_parts import PARTS
from bettercompute.delivery.spec_values import faults
from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.commands.payloads import describe_accepted_values, list_with_suggestion, with_quantities
from bettercompute.text.quoting import shown

# Besides ParseError, protobuf's json_format raises built-in exceptions for some invalid input.
_PARSE_ERRORS = (ParseError, TypeError, ValueError, ArithmeticError, KeyError, AttributeError)
SITE_TYPE: Final = "type.googleapis.com/bettercompute.site.v1.SiteSpec"


def read_spec(value: Mapping[str, Any]) -> messages.NodeSpec:
    """Parse a whole spec. Raises `Refused` at the first unknown name, wrong type or value out of bounds."""
    spec = messages.NodeSpec()
    for name, section in value.items():
        require_known(name)
        if section is not None:
            spec.MergeFrom(read_section(name, section))
    return spec


def read_parts(given: Mapping[str, Any]) -> dict[str, messages.NodeSpec | None]:
    """Return a spec for each named section or unit (`host.telemetry`). None means "remove it". Raises `Refused`."""
    parts: dict[str, messages.NodeSpec | None] = {}
    for name, value in given.items():
        section, dot, unit = name.partition(".")
        require_known(section)
        if name not in PARTS:
            others = ", ".join(part for part in PARTS if part.startswith(f"{section}."))
            fix = f"set all of {section}" + (f", or one of {others}" if others else "")
            raise _invalid_spec(f"{shown(name)} cannot be set alone: {fix}")
        section_value = {unit: value} if dot else value
        parts[name] = None if value is None else read_section(section, section_value)
    return parts


def require_known(name: str) -> None:
    """Refuse the name of a section that this release does not know."""
    if name not in SECTIONS:
        raise _invalid_spec(
            f"there is no section {shown(name)}; the sections are: {list_with_suggestion(name, SECTIONS)}"
        )


def read_section(name: str, value: object) -> messages.NodeSpec:
    """Return a spec with one section, even if that section is empty. Raises `Refused`."""
    require_known(name)
    if not isinstance(value, Mapping):
        raise _invalid_spec(f"{name} is {shown(value)}: it takes an object")
    descriptor = messages.NodeSpec.DESCRIPTOR.fields_by_name[name].message_type
    assert descriptor is not None
    value = with_quantities(descriptor, value)  # turns texts such as `10m` or `2GiB` into numbers
    _check_fields(descriptor, value, path=name)
    spec = messages.NodeSpec()
    getattr(spec, name).SetInParent()
    try:
        ParseDict(dict(value), getattr(spec, name))
    except _PARSE_ERRORS as error:
        raise _invalid_spec(f"{name} cannot be read: {_escaped(str(error)[:200])}") from None
    if name == "daemon":
        spec.daemon.log_level = spec.daemon.log_level.strip().lower()
    # The types are valid by now. `faults` finds the values that are out of bounds.
    problems = faults(spec, name)
    if problems:
        sentences = [fault.sentence(shown) for fault in problems[:SENTENCES_MAX]]
        if len(problems) > SENTENCES_MAX:
            sentences.append(f"and {len(problems) - SENTENCES_MAX} more")
        raise _invalid_spec("; ".join(sentences))
    return spec


def spec_json(spec: messages.NodeSpec) -> dict[str, Any]:
    """Return a spec as JSON, keyed by section name. Fields unknown to this release are left out."""
    return message_json(spec)


def _invalid_spec(why: str) -> Refused:
    return refuse(Reason.BAD_REQUEST, f"spec: {why}")


def _escaped(text: str) -> str:
    return ascii(text)[1:-1]  # without the quotes that `ascii` adds


def _check_fields(descriptor: Descriptor, value: Mapping[str, Any], *, path: str) -> None:
    """Check recursively, and raise at the first unknown name or value of the wrong type."""
    # The section `site` is an `Any`, which must hold a `SiteSpec`.
    if descriptor.full_name == "google.protobuf.Any":
        if value.get("@type") != SITE_TYPE:
            raise _invalid_spec(f'{path}["@type"] is {shown(value.get("@type"))}: it must be {SITE_TYPE}')
        rest = {name: item for name, item in value.items() if name != "@type"}
        _check_fields(messages.site.SiteSpec.DESCRIPTOR, rest, path=path)
        return
    for name, item in value.items():
        field = descriptor.fields_by_name.get(name)
        field_path = f"{path}.{_escaped(name[:40])}"
        if field is None:
            raise _invalid_spec(
                f"{field_path}: there is no such field; the fields of {path} are: "
                f"{list_with_suggestion(name, descriptor.fields_by_name)}"
            )
        if item is None:
            continue
        if not field.is_repeated:
            _check_value(field, item, path=field_path)
        elif isinstance(item, list):
            for index, element in enumerate(item):
                _check_value(field, element, path=f"{field_path}[{index}]")
        else:
            raise _invalid_spec(f"{field_path} is {shown(item)}: it takes {describe_accepted_values(field)}")


def _check_value(field: FieldDescriptor, value: object, *, path: str) -> None:
    inner = field.message_type
    if inner is not None:
        if not isinstance(value, Mapping):
            raise _invalid_spec(f"{path} is {shown(value)}: it takes an object of {', '.join(inner.fields_by_name)}")
        _check_fields(inner, value, path=path)
        return
    # Parse this value alone into a throwaway message, so that an error can name its exact path.
    scratch_message = GetMessageClass(cast("Descriptor", field.containing_type))()
    try:
        ParseDict({field.name: [value] if field.is_repeated else value}, scratch_message)
    except _PARSE_ERRORS:
        # For a repeated field, `value` is one entry, so describe only that.
        expected = describe_accepted_values(field).removeprefix("a list, each entry ")
        raise _invalid_spec(f"{path} is {shown(value)}: it takes {expected}") from None
