"""The OpenAPI document, and `/docs`, which renders it as HTML without scripts or external resources."""

from __future__ import annotations

import asyncio
import base64
import hashlib
import html
import json
import re
from collections.abc import Iterable, Iterator, Mapping
from itertools import starmap
from typing import Any

from fastapi import APIRouter, FastAPI, Request, Response
from fastapi.responses import HTMLResponse, JSONResponse

__all__ = ["render", "router"]

_Json = Mapping[str, Any]

_STYLE = """
:root { color-scheme: light dark; font: 14px/21px Inter, system-ui, sans-serif;
  --quiet: light-dark(#646a70, #989fa6); --line: light-dark(#e3e5e8, #2b3035); --act: light-dark(#2563c9, #7fb0ff); }
body { margin: 0; color: light-dark(#1d2023, #e4e6e8); background: light-dark(#fff, #121416); }
nav { display: flex; flex-wrap: wrap; gap: 4px 16px; padding: 24px; box-sizing: border-box; }
main { max-width: 920px; padding: 8px 24px 50vh; }
@media (min-width: 900px) {
  nav { position: fixed; flex-flow: column; width: 200px; height: 100vh; overflow: auto; }
  main { margin-left: 200px; }
}
h1, h2 { font-weight: 400; line-height: 32px; }
h2 { margin-top: 56px; font-size: 22px; }
h3 { margin: 0; font: 600 15px/24px ui-monospace, monospace; overflow-wrap: anywhere; }
section { margin-top: 24px; padding-top: 20px; border-top: 1px solid var(--line); }
p { margin: 6px 0; }
a { color: var(--act); text-decoration: none; }
a:hover { text-decoration: underline; }
h3 a, nav a { color: inherit; }
code { font: 13px ui-monospace, monospace; }
small, caption { color: var(--quiet); font-size: 13px; }
table { width: 100%; margin-top: 12px; border-collapse: collapse; table-layout: fixed; }
caption { text-align: left; }
td { padding: 3px 16px 3px 0; vertical-align: baseline; overflow-wrap: anywhere; }
td:not(:last-child) { width: 24%; }
td p { margin: 0; }
"""
_STYLE_HASH = base64.b64encode(hashlib.sha256(_STYLE.encode()).digest()).decode()
_HEADERS = {"content-security-policy": f"default-src 'none'; style-src 'sha256-{_STYLE_HASH}'; frame-ancestors 'none'"}
_LIMITS = {
    "minimum": "at least {}",
    "maximum": "at most {}",
    "maxLength": "up to {} characters",
    "maxItems": "up to {} entries",
    "default": "default {}",
}
# Limits that are not shown, because they only say that the value is a 64-bit integer. Some are rounded as floats.
_ANY_INTEGER = (-(2**63), 1 - 2**63, 2**63 - 1, 2**63)

router = APIRouter()


@router.api_route("/openapi.json", methods=["GET", "HEAD"], include_in_schema=False)
async def openapi(request: Request) -> Response:
    """Return the document."""
    document, _ = await _document_and_page(request.app)
    return Response(document, media_type="application/json")


@router.get("/docs", include_in_schema=False)
async def reference(request: Request) -> HTMLResponse:
    """Return the page."""
    _, page = await _document_and_page(request.app)
    return HTMLResponse(page, headers=_HEADERS)


async def _document_and_page(app: FastAPI) -> tuple[bytes, bytes]:
    """Return the document and the page.

    Building them takes seconds, and anyone may request them without a token. So they are built only once, in a thread.
    """

    def build() -> tuple[bytes, bytes]:
        document = app.openapi()
        return bytes(JSONResponse(document).body), render(document).encode()

    if not hasattr(app.state, "reference"):
        app.state.reference = asyncio.get_running_loop().run_in_executor(None, build)
    building: asyncio.Future[tuple[bytes, bytes]] = app.state.reference
    return await asyncio.shield(building)  # a request that is cancelled must not cancel the build for all later ones


def render(document: _Json) -> str:
    """Return the page of an OpenAPI document: the operations by their tags, then the schemas."""
    schemas = document["components"]["schemas"]
    by_tag: dict[str, dict[str, _Json]] = {}
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            by_tag.setdefault(operation["tags"][0], {})[f"{method.upper()} {path}"] = operation
    for methods in document["webhooks"].values():
        by_tag.setdefault("webhooks", {})["POST to your receiver"] = methods["post"]
    chapters = {tag: _chapter(by_tag[tag], schemas) for tag in sorted(by_tag)}
    chapters["schemas"] = (_schema(name, schema) for name, schema in schemas.items() if not schema.get("deprecated"))
    info = document["info"]
    title = html.escape(f"{info['title']} {info['version']}: HTTP API")
    links = "".join(_link(f"tag-{name}", name) for name in chapters)
    body = "\n".join(
        f'<h2 id="tag-{html.escape(name)}">{html.escape(name)}</h2>{"".join(parts)}' for name, parts in chapters.items()
    )
    return (
        '<!doctype html><html lang="en"><meta charset="utf-8"><meta name="viewport" content="width=device-width">'
        f"<title>{title}</title><style>{_STYLE}</style><nav>{links}</nav><main><h1>{title}</h1>"
        f'{_prose(info)}<p>Generate a client from <a href="openapi.json">openapi.json</a>.</p>{body}</main></html>'
    )


def _chapter(operations: Mapping[str, _Json], schemas: _Json) -> Iterator[str]:
    """Yield the HTML for one tag: links to its routes, and then a section for each."""
    yield "<br>".join(f"<code>{_link(endpoint['operationId'], route)}</code>" for route, endpoint in operations.items())
    for route, operation in operations.items():
        yield _section(operation["operationId"], route, _operation(operation, schemas))


def _operation(operation: _Json, schemas: _Json) -> Iterator[str]:
    needs = f"needs the role {operation['x-role']}" if "x-role" in operation else "needs no token"
    yield f"<small>{html.escape(operation['operationId'])} · {needs}</small>{_prose(operation)}"
    for place, caption in (("path", "Path"), ("query", "Query"), ("header", "Headers")):
        parameters = [parameter for parameter in operation.get("parameters", ()) if parameter["in"] == place]
        yield _table(caption, map(_parameter, parameters))
    if body := operation.get("requestBody"):
        model_ref = body["content"].get("application/json", {}).get("schema", {}).get("$ref", "")
        model = schemas.get(model_ref.rpartition("/")[2], {})  # empty if the body is no model, as for an upload
        yield _table(f"Body: {_content(body)}", _fields(model) or [_row(_prose(body))])
    answers = {status.replace("default", "error"): response for status, response in operation["responses"].items()}
    yield _table(
        "Answers", (_row(status, _content(response), _prose(response)) for status, response in answers.items())
    )


def _schema(name: str, schema: _Json) -> str:
    # A schema without fields, such as an enum, shows its type instead of a table.
    parts = [_prose(schema), _table("", _fields(schema)) or f"<p>{_type(schema)}</p>"]
    # Two OpenAPI extensions of ours list the schema of a command's field by kind, and of an event's payload by type.
    for field, field_schema in schema.get("properties", {}).items():
        by_kind = field_schema.get("x-schema-by-kind", {}).items()
        parts.append(_table(f"{field}, by kind", (_choice(kind, {"$ref": target}) for kind, target in by_kind)))
    parts.append(_table("payload, by type", starmap(_choice, schema.get("x-payloads", {}).items())))
    return _section(name, name, parts)


def _choice(value: str, schema: _Json) -> str:
    return _row(f"<code>{html.escape(value)}</code>", _type(schema))


def _fields(schema: _Json) -> list[str]:
    required = schema.get("required", ())
    # Required fields come first.
    fields = sorted(schema.get("properties", {}).items(), key=lambda field: field[0] not in required)
    return [_field(name, field_schema, required=name in required) for name, field_schema in fields]


def _parameter(parameter: _Json) -> str:
    schema = parameter["schema"] | parameter  # the description may stand on either
    if "anyOf" in schema:  # null stands for a parameter that is left out
        schema["anyOf"] = [alternative for alternative in schema["anyOf"] if alternative != {"type": "null"}]
    return _field(parameter["name"], schema, required=parameter["required"])


def _field(name: str, schema: _Json, *, required: bool) -> str:
    # An optional field has its limits inside `anyOf`, and its default beside that.
    facts = {key: value for part in (*schema.get("anyOf", ()), schema) for key, value in part.items()}
    notes = [
        template.format(_json_text(value))
        for key, template in _LIMITS.items()
        if (value := facts.get(key)) is not None and value not in _ANY_INTEGER
    ]
    label = f"<code>{html.escape(name)}</code>" + ("" if required else " <small>optional</small>")
    return _row(label, _type(schema), f"{_prose(schema)}<small>{html.escape(', '.join(notes))}</small>")


def _json_text(value: object) -> str:
    return json.dumps(int(value) if isinstance(value, float) and value.is_integer() else value)  # 1, not 1.0


def _content(message: _Json) -> str:
    """Return the types that a request body or a response may have, one line for each media type."""
    return "<br>".join(
        _type(content.get("schema", {})) if media_type.endswith("json") else html.escape(media_type)
        for media_type, content in message.get("content", {}).items()
    )


def _type(schema: _Json) -> str:
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        return _link(name, name)
    if alternatives := schema.get("anyOf") or schema.get("oneOf"):
        return " or ".join(map(_type, alternatives))
    values = [schema["const"]] if "const" in schema else schema.get("enum")
    if values:
        return ", ".join(f"<code>{html.escape(json.dumps(value))}</code>" for value in values)
    if "items" in schema:
        return f"list of {_type(schema['items'])}"
    if isinstance(schema.get("additionalProperties"), dict):
        return f"map of {_type(schema['additionalProperties'])}"
    return html.escape(schema.get("format") or schema.get("type") or "any")


def _prose(described: _Json) -> str:
    """Return the description as HTML. It converts the only Markdown that docstrings use: paragraphs, lists and code."""
    text = re.sub(r"`([^`]+)`", r"<code>\1</code>", html.escape(described.get("description", "")))
    # Split at blank lines, and before each list item.
    return "".join(f"<p>{paragraph}</p>" for paragraph in re.split(r"\n\n|\n(?=- )", text) if paragraph)


def _section(anchor: str, heading: str, parts: Iterable[str]) -> str:
    return f'<section id="{html.escape(anchor)}"><h3>{_link(anchor, heading)}</h3>{"".join(parts)}</section>'


def _link(anchor: str, text: str) -> str:
    return f'<a href="#{html.escape(anchor)}">{html.escape(text)}</a>'


def _table(caption: str, rows: Iterable[str]) -> str:
    body = "".join(rows)
    return f"<table><caption>{caption}</caption>{body}</table>" if body else ""


def _row(*cells: str) -> str:
    return "<tr>" + "".join(f"<td>{cell}</td>" for cell in cells) + "</tr>"
