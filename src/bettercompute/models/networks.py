"""The requests and answers of `/v1/networks`."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from bettercompute.capacity import addresses
from bettercompute.models.fields import Body, Text
from bettercompute.models.model import Model
from bettercompute.models.nodes import Selector
from bettercompute.protocol.limits import MAX_NAMESERVERS

__all__ = ["NetworkChange", "NetworkRequest", "NetworkShape"]


class NetworkRequest(Body):
    """A new network. With ranges of both families, each instance gets an IPv4 address and an IPv6 prefix."""

    name: Text
    """Up to 63 lower-case letters, digits and inner hyphens."""
    ranges: Annotated[list[Text], Field(min_length=1, max_length=addresses.RANGES_MAX)]
    """Each is CIDR, FIRST-LAST or one IPv4 address."""
    nat: bool = False
    """The addresses are private: guests leave by their host's address."""
    selector: Selector = ""
    """The labels of the hosts that may use it, such as `site=fra`. Empty: all hosts."""
    nameservers: list[Text] = Field(default_factory=list, max_length=MAX_NAMESERVERS)
    """The addresses of the DNS servers that guests use. Empty: the host's upstream ones."""


class NetworkChange(Body):
    """A change of a network, for the instances that are created after it."""

    add_ranges: list[Text] = Field(default_factory=list, max_length=addresses.RANGES_MAX)
    """Further ranges. Each is CIDR, FIRST-LAST or one IPv4 address."""
    nameservers: Annotated[list[Text], Field(max_length=MAX_NAMESERVERS)] | None = None
    """They replace the network's DNS servers. Empty: the host's upstream ones. Null: no change."""
    remove_ranges: list[Text] = Field(default_factory=list, max_length=addresses.RANGES_MAX)
    """Whole ranges of the network, of which no instance has an address."""


class NetworkShape(Model):
    """A network."""

    name: str
    """What an instance names as its `network`."""
    ranges: list[str]
    """Its addresses, each range in its standard form."""
    nat: bool
    """The addresses are private: guests leave by their host's address."""
    selector: str
    """The labels of the hosts that may use it. Empty: all hosts."""
    nameservers: list[str]
    """The addresses of the DNS servers that guests use. Empty: the host's upstream ones."""
    addresses_total: int
    """How many instances it has addresses for. With both families, the scarcer one counts."""
    addresses_used: int
    """How many of `addresses_total` instances have."""
