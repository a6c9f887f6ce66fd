"""The answers of `/v1/networks`."""

from __future__ import annotations

from bettercompute.models.model import Model

__all__ = ["NetworkShape"]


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
