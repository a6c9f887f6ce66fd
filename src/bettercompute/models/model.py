"""What all models of the API have in common."""

from __future__ import annotations

import pkgutil
from collections.abc import Iterable
from functools import cached_property
from typing import Annotated, Any

from pydantic import BaseModel, ConfigDict, WithJsonSchema

__all__ = ["Model", "OneOf", "Time"]

Time = Annotated[str, WithJsonSchema({"type": "string", "format": "date-time"})]
"""A time in RFC 3339 and UTC, as `datetime.fromisoformat` reads it."""


class OneOf:
    """Makes a string an enum in the OpenAPI document: `Annotated[str, OneOf(RolloutState)]`.

    Validation takes any string, so a client survives a state that a newer server has added. Values whose module is
    slow to import are given by name, as in `OneOf("pki.attestation:Attestation")`. That module is imported only
    when the document is built. `also` adds further values to the enum.
    """

    def __init__(self, values: Iterable[str] | str, *, also: Iterable[str] = ()) -> None:
        self._values = values if isinstance(values, str) else tuple(values)
        self._also = tuple(also)

    def __get_pydantic_json_schema__(self, *_: object) -> dict[str, Any]:
        values = self._values
        if isinstance(values, str):
            values = pkgutil.resolve_name(f"bettercompute.{values}")
        return {"type": "string", "enum": [*map(str, values), *self._also]}


class Model(BaseModel):
    """A request or an answer. The docstring below a field is its description in the OpenAPI document."""

    # A client uses few of the models, and should not pay for building all of them when it starts.
    # Pydantic's own errors would quote the input, secret fields included.
    model_config = ConfigDict(use_attribute_docstrings=True, defer_build=True, hide_input_in_errors=True)

    # This is a `cached_property` so that the client can overwrite it on a model, without it becoming a field.
    @cached_property
    def replayed(self) -> bool:
        """Whether the client got this as the stored answer to an earlier request with the same idempotency key."""
        return False
