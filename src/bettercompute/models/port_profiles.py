"""The requests and answers of `/v1/port-profiles`."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field, StringConstraints

from bettercompute.metal.port_requests import REQUESTS_MAX
from bettercompute.models.fields import Body, LowerText, Storable, Text
from bettercompute.models.model import Model

__all__ = ["PortProfileRequest", "PortProfileShape", "SwitchHeader", "SwitchRequest"]

_Template = Annotated[str, StringConstraints(max_length=2048), Storable]


class SwitchHeader(Body):
    """A header of a request to a switch."""

    name: Text
    """Such as `Content-Type`."""
    value: Text = ""
    """Not a secret. It may have variables."""
    value_ref: Text = ""
    """The reference of the secret that is its value, such as `secret://switch-login`."""


class SwitchRequest(Body):
    """A request to a switch. `${KEY}` is a machine's variable, or its `name`, `mac` or `tenant`."""

    method: Text = "GET"
    """Such as `PATCH`."""
    url: _Template
    """The site agent must allow its host."""
    headers: list[SwitchHeader] = Field(default_factory=list, max_length=8)
    """Its headers."""
    body: _Template = ""
    """Its body, as text."""
    expect: Text = ""
    """The request has failed unless the body of its answer has this text."""


_Requests = Annotated[list[SwitchRequest], Field(min_length=1, max_length=REQUESTS_MAX)]


class PortProfileRequest(Body):
    """A new port profile."""

    name: LowerText
    """What machines name as their `port_profile`."""
    to_boot: _Requests
    """These put the port into the boot network, in this order. Each may be sent twice."""
    to_tenant: _Requests
    """These put it into the tenant's network."""
    replace: bool = False
    """Take the place of a profile with this name."""


class PortProfileShape(Model):
    """A port profile."""

    name: str
    """What machines name as their `port_profile`."""
    to_boot: list[SwitchRequest]
    """These put the port into the boot network."""
    to_tenant: list[SwitchRequest]
    """These put it into the tenant's network."""
    variables: list[str]
    """Those that its requests need."""
