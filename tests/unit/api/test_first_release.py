"""Clients that were generated from the first release's OpenAPI document find every name that they use."""

import json
from pathlib import Path

ROOT = Path(__file__).parents[3]


def names_in(document):
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            route = f"{method.upper()} {path}"
            yield f"{route} {operation['operationId']}"
            yield from (f"{route} {one['in']}:{one['name']}" for one in operation.get("parameters", ()))
    for name, schema in document["components"]["schemas"].items():
        yield name
        yield from (f"{name}.{field}" for field in schema.get("properties", ()))


def test_its_operations_parameters_schemas_and_fields_remain():
    # `make check` keeps this file equal to what the API serves.
    present = json.loads((ROOT / "docs/reference/openapi.json").read_text("utf-8"))
    released = (ROOT / "tests/vectors/first_release_api.txt").read_text("utf-8").splitlines()
    assert set(released) - set(names_in(present)) == set()
