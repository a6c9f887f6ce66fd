"""The OpenAPI document as a whole, and the page that shows it."""

import re
from collections import Counter
from html.parser import HTMLParser

import pytest

from bettercompute.api.app import create_app
from bettercompute.api.reference import render
from tests.released.history import RELEASES, record


@pytest.fixture(scope="module")
def document():
    return create_app(None).openapi()


def operations(document):
    return {
        f"{method.upper()} {path}": one
        for path, methods in document["paths"].items()
        for method, one in methods.items()
    }


class Page(HTMLParser):
    def __init__(self, text):
        super().__init__()
        self.tags, self.ids, self.links = set(), [], set()
        self.feed(text)

    def handle_starttag(self, tag, attrs):
        self.tags.add(tag)
        self.ids += [value for name, value in attrs if name == "id"]
        self.links |= {value for name, value in attrs if name in {"href", "src"}}


async def test_real_refusals_are_what_the_document_says(clients, document):
    admin = clients["admin"]
    for route, status, answer in (
        ("GET /v1/nodes", 401, await clients["nobody"].get("/v1/nodes")),
        ("GET /v1/nodes", 400, await admin.get("/v1/nodes?selecter=rack")),
        ("GET /v1/nodes/{node_id}", 404, await admin.get("/v1/nodes/nobody")),
        ("POST /v1/tokens", 403, await clients["viewer"].post("/v1/tokens", json={})),
        ("POST /v1/tokens", 413, await admin.post("/v1/tokens", content=b" " * 100_000)),
        ("POST /v1/tokens", 422, await admin.post("/v1/tokens", json={"uses": 0})),
    ):
        responses = operations(document)[route]["responses"]
        assert (answer.status_code, str(status) in responses) == (status, False)
        name = responses["default"]["content"][answer.headers["content-type"]]["schema"]["$ref"].rpartition("/")[2]
        fields = document["components"]["schemas"][name]["properties"]
        sent = {field: {str: "string", int: "integer"}[type(value)] for field, value in answer.json().items()}
        assert sent == {field: schema["type"] for field, schema in fields.items()}


async def test_the_bearer_scheme_stands_on_the_operations_that_refuse_a_stranger(clients, document):
    assert document["components"]["securitySchemes"]["bearer"]["scheme"] == "bearer"
    for route, operation in operations(document).items():
        answer = await clients["nobody"].request(*route.split())
        assert (answer.status_code == 401) == (operation["security"] == [{"bearer": []}]), route
        assert ("x-role" in operation) == bool(operation["security"]), route


def test_operations_since_the_last_release_have_plain_ids_of_their_own(document):
    ids = [one["operationId"] for one in operations(document).values()]
    assert [name for name, count in Counter(ids).items() if count > 1] == []
    released = {name for release in RELEASES for name in re.findall(r"operation id (\w+)", str(record(release)))}
    assert "create_instance" in ids
    assert [name for name in set(ids) - released if "_v1_" in name] == []


def described(document):
    """Yield the place, the name and the description's holder of every field and parameter."""
    for name, schema in document["components"]["schemas"].items():
        if not schema.get("deprecated"):
            yield from ((name, field, one) for field, one in schema.get("properties", {}).items())
    for route, operation in operations(document).items():
        yield route, "", operation
        yield from ((route, one["name"], one) for one in operation.get("parameters", ()))


def test_every_operation_parameter_and_field_has_a_description(document):
    assert [f"{place} {name}" for place, name, one in described(document) if not one.get("description")] == []


def test_times_are_date_times_and_states_are_enums(document):
    for pattern, marks in ((r".+_at", ("date-time",)), (r"state", ("'enum'", "'$ref'"))):
        named = {f"{place} {name}": str(one) for place, name, one in described(document) if re.fullmatch(pattern, name)}
        named.pop("BrowserSignIn state", None)  # OpenID Connect's word for a nonce
        named.pop("GET /v1/commands state", None)  # several, with commas
        assert named
        assert [name for name, schema in named.items() if not any(mark in schema for mark in marks)] == []


def test_no_two_models_share_a_name(document):
    """The framework would name both after their modules, and generators leave one out."""
    assert [name for name in document["components"]["schemas"] if "__" in name or "-" in name] == []


async def test_the_reference_needs_no_token_and_no_other_host_and_its_links_lead_somewhere(clients, document):
    answer = await clients["nobody"].get("/docs")
    assert answer.headers["content-security-policy"].startswith("default-src 'none'")
    page = Page(answer.text)
    assert len(page.ids) == len(set(page.ids))
    assert {one["operationId"] for one in operations(document).values()} <= set(page.ids)
    assert page.links - {f"#{name}" for name in page.ids} == {"openapi.json"}


def test_descriptions_stay_text_in_the_reference(document):
    schemas = {"Odd": {"description": "<img src=x> `<script>`", "enum": ["<video>"]}}
    page = Page(render(document | {"paths": {}, "components": {"schemas": schemas}}))
    assert "code" in page.tags
    assert not page.tags & {"img", "script", "video"}
