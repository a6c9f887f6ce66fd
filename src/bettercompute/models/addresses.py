"""The requests and answers of `/v1/addresses`, `/v1/address-history` and the ports of a host.

A floating address is a public IP address that belongs to a customer (its owner) and can be reassigned between that
customer's instances. A host has released an address when it has confirmed that it no longer routes it. The upstream
is the router or hosting provider that delivers the traffic to the hosts. The ledger is the record of what is billed.
"""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field

from bettercompute.models.address_blocks import BlockShape
from bettercompute.models.fields import Body, Id, LowerText, Text
from bettercompute.models.labels import LabelledRequest
from bettercompute.models.model import Model, OneOf, Time

__all__ = [
    "AddressPoolShape",
    "AddressRequest",
    "AddressShape",
    "AddressUseShape",
    "AssignRequest",
    "PortRangeRequest",
    "PortRangeShape",
]


class AddressRequest(LabelledRequest):
    """A new floating address."""

    name: LowerText
    """Up to 63 letters, digits and inner hyphens."""
    network: Text | None = None
    """The public network to take the address from. Null: the only one that there is. A customer can use the networks of
    its plans."""
    owner: Text | None = None
    """The customer whose instances can have it. Null: it is for instances without an owner."""
    version: Literal[4, 6] = 4
    """The IP version. For IPv6 you get a whole prefix, as an instance does."""
    address: Text | None = None
    """A specific address of the network, which then decides `version`. Null: any free one. Not for customers."""
    over_quota: bool = False
    """Do it even if the owner has no quota left. Not for customers."""
    nat: bool = False
    """Use one-to-one NAT to the guest's own address, so that the guest needs no configuration. Only for IPv4."""
    for_instance: Text | None = None
    """Choose an address that this instance's host can use. This matters if the upstream network binds addresses to
    hosts. It does not assign the address to the instance."""


class AddressPoolShape(Model):
    """A public network from which floating addresses can be added."""

    name: str
    """For `network` of a new address."""
    prefix: str
    """The smallest prefix that contains its addresses of the IP version, in CIDR form."""


class AssignRequest(Body):
    """Where a floating address goes."""

    instance: Id
    """An instance of the address's owner, by id or name."""
    force: bool = False
    """Do not wait until the previous instance's host has released the address. Use it if that host is dead."""
    nat: bool | None = None
    """Switch the address's one-to-one NAT on or off. Null: it stays as it is."""


class AddressShape(Model):
    """A public address that belongs to an owner, and outlives instances."""

    address_id: str
    """Its `resource_id` in the ledger."""
    name: str
    """The name is unique for its owner."""
    owner: str
    """The customer. Empty: none."""
    network: str
    """The network that it is from."""
    address: str
    """The address itself. For IPv6, the first address in `prefix`."""
    prefix: str
    """All that is routed to the guest, in CIDR form."""
    state: Annotated[str, OneOf(("unassigned", "waiting", "assigning", "assigned", "failed", "releasing", "removing"))]
    """`waiting`, `releasing`, `removing`: its previous host has not released it yet. `assigning`: its new host has not
    confirmed it yet."""
    message: str
    """What it waits for, or why its last request has failed. May be empty."""
    instance_id: str | None
    """The instance that has it, or is to get it."""
    instance_name: str | None
    """That instance's name."""
    guest_command: str
    """The command that configures it in a Linux guest. Empty with `nat`."""
    created_at: Time
    """When its owner got it."""
    block: BlockShape | None = None
    """Why the provider has null-routed it. Null: it has not."""
    # With BGP, the new host's higher priority is a shorter AS path.
    contested: bool = False
    """It was reassigned with `force`, and its previous host has not released it. Both hosts may announce it, so the new
    host announces it with a higher priority."""
    warnings: list[str] = Field(default_factory=list)
    """Why traffic to a `contested` address may still reach the previous host. Each is a sentence with the fix. Empty
    for customers."""
    operation_id: str | None = None
    """For `GET /v1/operations/{operation_id}`: its last request. Null: it has had none lately."""
    nat: bool = False
    """The host translates it to the guest's own address, and the guest's connections leave from it."""
    ordered: bool = False
    """It was ordered with an instance, as an extra IP address. It stays with that instance, and needs no quota."""
    title: str = ""
    """Its display name. May be empty."""
    labels: dict[str, str] = Field(default_factory=dict)
    """Its owner's labels."""


class AddressUseShape(Model):
    """The time in which an instance had a public address or port on one host."""

    prefix: str
    """The address, in CIDR form."""
    protocol: str
    """`tcp` or `udp` for a published port, and `nat` for a range of NAT source ports. Empty: the instance had the whole
    address."""
    port: int | None
    """The published port, or the first port of the NAT range."""
    instance_id: str
    """The instance."""
    instance_name: str
    """Its name."""
    owner: str
    """Its customer. Empty: none."""
    node_id: str
    """Its host."""
    since: Time
    """When the host was told to give the address to the instance."""
    until: Time | None
    """When the host released the address, or was declared lost. Null: neither has happened yet."""
    last_port: int | None = None
    """The last port of the NAT range."""
    is_host_address: bool = False
    """The NAT range is on the host's own address, so the host's own connections may have used these ports too."""


class PortRangeRequest(Body):
    """The ports that a host gives to guests behind NAT."""

    address: Text
    """The IPv4 address at which clients reach the host."""
    range: Text
    """As FIRST-LAST, such as `20000-29999`."""


class PortRangeShape(Model):
    """The ports that a host gives to guests behind NAT."""

    node_id: str
    """The host."""
    address: str | None
    """The IPv4 address at which clients reach it. Null: it gives out no ports."""
    range: str | None
    """As FIRST-LAST."""
    ports_total: int
    """How many ports the range has."""
    ports_used: int
    """How many of these ports are assigned to instances."""
