"""Base models and validation messages for request bodies."""

from __future__ import annotations

from collections.abc import Mapping
from http import HTTPStatus
from typing import Any, ClassVar, Final, Self

from pydantic import BaseModel, ConfigDict, model_validator

from bettercompute.openstack import refusals
from bettercompute.openstack.cloud import Cloud
from bettercompute.text.quoting import shown

__all__: list[str] = []

NOT_JSON: Final = "the body cannot be read: send JSON in UTF-8, with `content-type: application/json`"
# The types of pydantic's errors for a value that should have been a JSON object.
_NO_OBJECT: Final = frozenset({"model_type", "model_attributes_type", "dict_type"})


def describe_validation_error(error: Mapping[str, Any]) -> str:
    """Return a sentence for one of pydantic's errors. It never quotes the value, which may be a password."""
    # Pydantic's location also names the member of a union that it tried, as in `list[Nic]`. Keep only field names.
    names = [part for part in error["loc"][1:] if isinstance(part, str) and "[" not in part]
    if error["type"] == "json_invalid" or isinstance(error["input"], bytes):
        return NOT_JSON
    field = f"the field {shown('.'.join(names))}" if names else "the body"
    if error["type"] == "missing":
        return f"{field} is missing: give it"
    requirement = "Input should be an object" if error["type"] in _NO_OBJECT else error["msg"]
    return f"{field} is not valid: {requirement[0].lower()}{requirement[1:]}"


class RequestBody(BaseModel):
    """The base model of a request body, or of a part of one.

    An unsupported field is refused, not silently ignored. Empty and false values pass, because clients send many.
    """

    model_config = ConfigDict(extra="allow", hide_input_in_errors=True)

    fixed: ClassVar[dict[str, tuple[Any, ...]]] = {}
    """Fields that cannot be changed in this cloud, with the only values that are accepted."""

    @model_validator(mode="after")
    def _has_nothing_ignored(self) -> Self:
        self._check_extras({})
        return self

    def _check_extras(self, current_values: Mapping[str, Any]) -> None:
        """Refuse undeclared fields, except empty ones and those that repeat a `fixed` or a current value."""
        for name, value in (self.model_extra or {}).items():
            if name in self.fixed and value not in (None, *self.fixed[name]):
                raise refusals.unsupported(f"{name} = {shown(value)}", "leave it out")
            if name not in self.fixed and value and value != current_values.get(name):
                raise refusals.unsupported(f"the field {shown(name)}", "leave it out")


class Resource(RequestBody):
    """The fields of one of Neutron's resources.

    Clients may send back the current values of fields that cannot be changed. Validation does not know those values,
    so the route must call `check`.
    """

    @model_validator(mode="after")
    def _has_nothing_ignored(self) -> Self:
        # This disables the inherited validator. `check` does its work later, when the current values are known.
        return self

    def check(self, cloud: Cloud, view: Mapping[str, Any] | None = None) -> None:
        """Refuse a body that names another project, or that would change an unsupported field.

        `view` is the resource as Neutron shows it now. It is None for a new resource.
        """
        # `owner_fields` maps `tenant_id` and `project_id` to the caller's project.
        extras = self.model_extra or {}
        if any(extras.get(name) not in (None, "", own_project) for name, own_project in cloud.owner_fields.items()):
            raise refusals.Refusal(HTTPStatus.FORBIDDEN, "a token reaches only its own project: leave the project out")
        self._check_extras({**cloud.owner_fields, **(view or {})})
