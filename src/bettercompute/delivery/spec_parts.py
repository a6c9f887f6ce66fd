"""The parts of a spec that can be set alone: a section, or one unit of `host`, such as `host.telemetry`.

The units are independent and differ from node to node, so a rollout of one must leave the others unchanged.
"""

from __future__ import annotations

from typing import Final

from bettercompute.protocol import messages

UNITS: Final = tuple(f"host.{field.name}" for field in messages.HostSection.DESCRIPTOR.fields)
PARTS: Final = (*messages.NodeSpec.DESCRIPTOR.fields_by_name, *UNITS)


def section_of(part: str) -> str:
    """Return the section under which a node reports a part."""
    return part.partition(".")[0]


def replace_part(spec: messages.NodeSpec, part: str, *, source: messages.NodeSpec | None) -> None:
    """Replace a part of `spec` by the same part of `source`. None removes it."""
    section, _, unit = part.partition(".")
    if not unit:
        spec.ClearField(section)  # type: ignore[arg-type]  # the caller has checked that it is one of `PARTS`
        if source is not None:
            getattr(spec, section).CopyFrom(getattr(source, section))
        return
    if spec.HasField("host"):
        spec.host.ClearField(unit)  # type: ignore[arg-type]  # as above
    if source is not None:
        spec.host.SetInParent()
        spec.host.MergeFrom(messages.HostSection(**{unit: getattr(source.host, unit)}))
