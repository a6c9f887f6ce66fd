"""Compares JSON with the schemas that the API's document has for the protocol's messages."""

import base64
import re

TYPES = {"string": (str,), "integer": (int,), "number": (int, float), "boolean": (bool,), "null": (type(None),)}


def mismatches(value, schema, schemas, path="$"):
    """Return the places where `value` differs. Unlike a validator, this also objects to a field without a schema."""
    if "$ref" in schema:
        return mismatches(value, schemas[schema["$ref"].rpartition("/")[2]], schemas, path)
    if "anyOf" in schema:
        return min((mismatches(value, one, schemas, path) for one in schema["anyOf"]), key=len)
    if schema["type"] == "array" and isinstance(value, list):
        return [found for one in value for found in mismatches(one, schema["items"], schemas, f"{path}[]")]
    if schema["type"] == "object" and isinstance(value, dict):
        fields = schema.get("properties")
        return [
            found
            for name, one in ({} if fields is None else value).items()
            for found in (mismatches(one, fields[name], schemas, f"{path}.{name}") if name in fields else [name])
        ]
    fits = (
        type(value) in TYPES.get(schema["type"], ())
        and value in schema.get("enum", [value])
        and ("minimum" not in schema or value >= schema["minimum"])
        and ("pattern" not in schema or re.search(schema["pattern"], value))
        and ("contentEncoding" not in schema or base64.b64encode(base64.b64decode(value)).decode() == value)
    )
    return [] if fits else [f"{path} is {value!r}"]
