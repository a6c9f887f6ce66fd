"""Every type of event with the fields of its payload, from the models that the OpenAPI document has too."""

from __future__ import annotations

from typing import Any

from bettercompute.models.event_payloads import PAYLOADS
from docs.generators.markdown import anchor, code, generated, table

INTRODUCTION = """\
`better-compute events`, `GET /v1/events` and webhooks give these events. Each has `position`, `id`, `type`, `node_id`,
`at`, a sentence in `text`, and a `payload` whose fields depend on the type. Types and fields are stable, but a later
release may add some, and an event that an earlier release stored may lack one.

In the [OpenAPI document](openapi.json), `x-payloads` of `EventShape` names the schema of each type's payload."""


def page() -> str:
    """Return docs/reference/events.md."""
    schemas = {name: model.model_json_schema() for name, model in PAYLOADS.items()}
    overview = [(f"[{code(name)}](#{anchor(name)})", schema["description"]) for name, schema in schemas.items()]
    parts = [generated("src/bettercompute/models/event_payloads.py"), "# Events", INTRODUCTION]
    parts.append(table(("type", "when"), overview))
    for name, schema in schemas.items():
        fields = [
            (code(field), _type(of) + ("" if field in schema["required"] else ", optional"), of["description"])
            for field, of in schema["properties"].items()
        ]
        parts += [f"## {name}", table(("field", "type", "meaning"), fields)]
    return "\n\n".join(parts)


def _type(schema: dict[str, Any]) -> str:
    if "anyOf" in schema:
        return " or ".join(map(_type, schema["anyOf"]))
    if "enum" in schema:
        return ", ".join(map(code, schema["enum"]))
    return f"list of {_type(schema['items'])}s" if "items" in schema else str(schema["type"])
