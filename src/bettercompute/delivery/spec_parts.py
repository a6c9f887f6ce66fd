"""The parts of a spec that can be set alone: a section, a unit of `host`, or a setting of `daemon` or `access`.

Units and settings are independent and differ between nodes, so a rollout of one must leave the others unchanged.
"""

from __future__ import annotations

from typing import Final

from bettercompute.protocol import messages

UNITS: Final = tuple(f"host.{field.name}" for field in messages.HostSection.DESCRIPTOR.fields)
PARTS: Final = (
    *messages.NodeSpec.DESCRIPTOR.fields_by_name,
    *UNITS,
    *(f"daemon.{field.name}" for field in messages.DaemonSection.DESCRIPTOR.fields),
    *(f"access.{field.name}" for field in messages.AccessSection.DESCRIPTOR.fields),
)
HOSTED_SECTIONS: Final = ("devices", "instances")
"""On a host of instances, the controller composes these sections from its rows."""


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
    content = getattr(spec, section)
    if spec.HasField(section):  # type: ignore[arg-type]  # as above
        content.ClearField(unit)
    if source is not None:
        content.SetInParent()
        content.MergeFrom(type(content)(**{unit: getattr(getattr(source, section), unit)}))
