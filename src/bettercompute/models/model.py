"""What all models of the API have in common."""

from __future__ import annotations

from typing import Annotated

from pydantic import BaseModel, ConfigDict, WithJsonSchema

__all__ = ["Model", "Time"]

Time = Annotated[str, WithJsonSchema({"type": "string", "format": "date-time"})]
"""A time in RFC 3339 and UTC, as `datetime.fromisoformat` reads it."""


class Model(BaseModel):
    """A request or an answer. The docstring below a field is its description in the OpenAPI document."""

    # A client uses few of the models, and should not pay for building all of them when it starts.
    model_config = ConfigDict(use_attribute_docstrings=True, defer_build=True)
