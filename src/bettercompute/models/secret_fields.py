"""The mark of a field that may hold a secret, as in `password: Secret[str | None] = None`.

No error message and no `repr` quotes such a field, and the OpenAPI document has `x-secret` for it. Also mark
any field into which people may paste a secret by mistake, such as one for a secret's reference, a URL or a public key.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, TypeVar, get_args

from pydantic import Field

__all__: list[str] = []

_Value = TypeVar("_Value")
_MARK: dict[str, Any] = {"x-secret": True}

Secret = Annotated[_Value, Field(repr=False, json_schema_extra=_MARK)]


def holds_secret(annotation: Any, path: Sequence[str | int] = ()) -> bool:
    """Return whether the value at a path in a type is a secret field, is a part of one, or has one inside."""
    fields = getattr(annotation, "model_fields", None)
    if fields is None:
        return any(holds_secret(inner, path) for inner in get_args(annotation))
    # Find the first part of the path that names a field of this model. Parts before it are list indexes or dict keys.
    # If no part names a field, the path means the whole model, so all fields are searched.
    field_index = next((index for index, part in enumerate(path) if part in fields), None)
    searched_fields = fields.values() if field_index is None else [fields[path[field_index]]]
    remaining_path = () if field_index is None else path[field_index + 1 :]
    return any(
        field.json_schema_extra == _MARK or holds_secret(field.annotation, remaining_path) for field in searched_fields
    )
