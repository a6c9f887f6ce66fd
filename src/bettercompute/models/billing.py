"""Plans, prices and the ledger. See docs/customers/billing.md.

A plan is an instance size with a price. The ledger is the record of all costs, in lines that never change. A day is
closed once all its lines are written (booked). An owner is a customer. A shop is a billing system such as WHMCS, and a
service is one order in it. A traffic pool adds up the traffic that an owner's plans include.

A restore is a restore of the control plane's database from a backup, which loses the latest changes. A resource is
adopted if the database learned of it from its host's report. It is not billed until an admin accepts it.
"""

from __future__ import annotations

from datetime import date
from decimal import Decimal
from typing import Annotated, Final

from pydantic import AwareDatetime, BeforeValidator, Field, PlainSerializer, WithJsonSchema

from bettercompute.billing.amounts import format_amount, parse_amount
from bettercompute.models.fields import Body, Id, LowerText, Text
from bettercompute.models.model import Model, OneOf, Time
from bettercompute.models.nodes import Selector
from bettercompute.protocol.limits import MAX_BIGINT
from bettercompute.vms.defaults import DEFAULT_MEMORY_BYTES, DEFAULT_NETWORK

__all__ = [
    "AcceptRequest",
    "AdoptedShape",
    "CostShape",
    "CostsShape",
    "CreditRequest",
    "EndRequest",
    "EndedShape",
    "Exact",
    "LineShape",
    "PlanChange",
    "PlanRequest",
    "PlanShape",
    "PricesChange",
    "PricesShape",
    "TrafficPoolShape",
    "UninvoicedShape",
]

_LIST_MAX: Final = 500


def check_amount(value: object) -> str:
    """Return an amount of money from a request in canonical form. Raises `ValueError` with the fix."""
    if type(value) not in (str, int):
        raise ValueError(
            'it is not a text: send an amount in quotes, such as "1.50", because a JSON number may be rounded'
        )
    return format_amount(parse_amount(str(value)))


_Amount = Annotated[str, BeforeValidator(check_amount)]
_Count = Annotated[int, Field(ge=0, le=MAX_BIGINT, strict=True)]
_Gpus = Annotated[int, Field(ge=0, le=16, strict=True)]

Exact = Annotated[
    Decimal,
    PlainSerializer(lambda amount: f"{amount:f}", when_used="json"),
    WithJsonSchema({"type": "string", "pattern": r"^-?[0-9]+\.[0-9]{2,6}$"}),
]
"""An amount or a quantity with up to six decimals. In JSON it is a text."""


class PlanChange(Body):
    """The changes that make a new version of a plan. A limit of 0 means no limit."""

    vcpus: _Count = 1
    """The virtual CPUs of its instances."""
    memory_bytes: _Count = DEFAULT_MEMORY_BYTES
    """Their memory."""
    disk_bytes: _Count = 10 << 30
    """The size of their root disks."""
    network: Text = DEFAULT_NETWORK
    """The network that gives them their addresses."""
    selector: Selector = ""
    """The labels that their hosts must have, also after a migration. Empty: any host."""
    dedicated: bool = False
    """Give each vCPU a CPU that no other guest uses."""
    gpus: _Gpus = 0
    """Whole GPUs, which its price includes."""
    gpu_model: Text = ""
    """Words that the name of the GPU model must contain. Empty: any."""
    bandwidth_bits_per_second: _Count = 0
    """The limit of network traffic in each direction."""
    disk_iops: _Count = 0
    """The limit of I/O operations per second, for each disk."""
    disk_bytes_per_second: _Count = 0
    """The limit of bytes read and written per second, for each disk."""
    cpu_percent: _Count = 0
    """The limit of all vCPUs together, in percent of one CPU."""
    connections: _Count = 0
    """The limit of tracked connections. 0: the host's default."""
    deny_out: list[Text] = Field(default_factory=list)
    """Outbound traffic to block, such as `tcp/25`."""
    backup_plan: Text = ""
    """The backup plan that its instances get. Empty: none."""
    traffic_bytes: _Count | None = None
    """The outgoing traffic per month that its price includes. Null: unlimited."""
    throttle_bits_per_second: _Count = 0
    """The bandwidth limit of its instances while their owner's traffic pool is used up. 0: further traffic is
    billed."""
    hourly: _Amount | None = None
    """The price of an hour, as a text such as `"0.008"`."""
    monthly: _Amount | None = None
    """The price of a month. If `hourly` is set too, this is the monthly cap."""
    as_version: Annotated[int, Field(ge=1, lt=1 << 31)] | None = None
    """After a database restore: recreate a lost version of the plan under this number, with the terms in this request.
    It goes on sale only if it is the newest version."""
    sites: list[LowerText] = Field(default_factory=list, max_length=_LIST_MAX)
    """The sites in which it is sold. Empty: all."""
    optional_backup_plan: Text = ""
    """The backup plan that a customer can switch on with `backups`, in place of `backup_plan`. Empty: none."""
    backups_monthly: _Amount | None = None
    """The monthly price of `optional_backup_plan`. The space that the backups take is billed separately."""
    pool: LowerText = ""
    """The storage pool of their disks. Empty: the disks are on their hosts."""
    title: Text = ""
    """What customers see in place of its name, in up to 60 characters. Changing it makes no new version."""
    description: Text = ""
    """One line below the title, of up to 120 characters. Changing it makes no new version."""


class PlanRequest(PlanChange):
    """A new plan. A limit of 0 means no limit."""

    name: Text
    """Up to 63 letters, digits, dots, hyphens and underscores."""


class PlanShape(Model):
    """The version of a plan that is on sale. A limit of 0 means no limit."""

    name: str
    """For `plan` of an instance."""
    version: int
    """It rises with each change. Existing instances keep the version that they have."""
    vcpus: int
    """The virtual CPUs of its instances."""
    memory_bytes: int
    """Their memory."""
    disk_bytes: int
    """The size of their root disks."""
    network: str
    """The network that gives them their addresses."""
    selector: str
    """The labels that their hosts must have. Empty for a customer's token."""
    dedicated: bool
    """Each vCPU has a CPU that no other guest uses."""
    gpus: int
    """Whole GPUs, which its price includes."""
    gpu_model: str
    """Words that the name of the GPU model must contain. Empty: any."""
    bandwidth_bits_per_second: int
    """The limit of network traffic in each direction."""
    disk_iops: int
    """The limit of I/O operations per second, for each disk."""
    disk_bytes_per_second: int
    """The limit of bytes read and written per second, for each disk."""
    cpu_percent: int
    """The limit of all vCPUs together, in percent of one CPU."""
    connections: int
    """The limit of tracked connections. 0: the host's default."""
    deny_out: list[str]
    """The outbound traffic that is blocked."""
    backup_plan: str
    """The backup plan that its instances get. Empty: none."""
    traffic_bytes: int | None
    """The outgoing traffic per month that its price includes. Null: unlimited."""
    traffic_pooled: bool = False
    """True: `traffic_bytes` accrues by the second, into the owner's traffic pool. False: each instance has the whole
    allowance in each month."""
    throttle_bits_per_second: int = 0
    """The bandwidth limit of its instances while their owner's traffic pool is used up. 0: further traffic is
    billed."""
    hourly: Exact | None
    """The price of an hour."""
    monthly: Exact | None
    """The price of a month. If `hourly` is set too, this is the monthly cap."""
    currency: str
    """The currency of its prices."""
    sites: list[str] = Field(default_factory=list)
    """The sites in which it is sold. Empty: all."""
    optional_backup_plan: str = ""
    """The backup plan that a customer can switch on with `backups`. Empty: none."""
    backups_monthly: Exact | None = None
    """The monthly price of `optional_backup_plan`. The space that the backups take is billed separately."""
    pool: str = ""
    """The storage pool of their disks. Empty: they are on their hosts, or the token is a customer's."""
    takes_volumes: bool = False
    """Its instances can have the volumes of `/v1/volumes`, because their disks are in a pool."""
    nat: bool = False
    """Its instances are behind NAT, where the internet reaches only their published ports."""
    public_ip_versions: list[int] = Field(default_factory=list)
    """The versions of the public IP addresses that each instance gets: 4, 6, both or none."""
    volume_gib: Exact | None = None
    """Today's price of a GiB of its instances' volumes, for a month. It comes from the price list."""
    title: str = ""
    """What customers see in place of its name. May be empty."""
    description: str = ""
    """One line below the title. May be empty."""


class PricesChange(Body):
    """The prices to change, each as a string such as `"1.50"`. Null removes a price, and omitted ones are kept."""

    currency: Text | None = None
    """Three letters. It cannot be changed once the ledger has an amount."""
    vcpu: _Amount | None = None
    """A vCPU of an instance without a plan, for a month."""
    memory_gib: _Amount | None = None
    """A GiB of memory of an instance without a plan, for a month."""
    disk_gib: _Amount | None = None
    """A GiB of the root disk of an instance without a plan, for a month."""
    volume_gib: _Amount | None = None
    """A GiB of volumes, for a month."""
    snapshot_gib: _Amount | None = None
    """A GiB that snapshots reserve, for a month."""
    backup_gib: _Amount | None = None
    """A GiB of backups in backup storage, for a month."""
    address: _Amount | None = None
    """A public IPv4 address, for a month."""
    ipv6_prefix: _Amount | None = None
    """A floating IPv6 prefix, for a month."""
    port: _Amount | None = None
    """A published port, for a month."""
    private_network: _Amount | None = None
    """A private network, for a month."""
    traffic_tb: _Amount | None = None
    """A TB of outgoing traffic beyond the plan."""
    gpus: Annotated[dict[Id, _Amount | None], Field(max_length=_LIST_MAX, default_factory=dict)]
    """The hourly price of a GPU. The key is words of its model's name, such as `H100`, or `*` for all other models."""
    machines: Annotated[dict[Id, _Amount | None], Field(max_length=_LIST_MAX, default_factory=dict)]
    """The monthly price of a rented machine. The key is the value of its label `plan`, or `*` for all others."""
    since: AwareDatetime | None = None
    """After a database restore: when this change was first made, within the period that the restore lost. Null: now."""
    licences: Annotated[dict[Id, _Amount | None], Field(max_length=_LIST_MAX, default_factory=dict)]
    """The monthly price of a licence for one instance. The key is the licence's name in the `licences` of images."""
    pool_volume_gib: Annotated[dict[Id, _Amount | None], Field(max_length=_LIST_MAX, default_factory=dict)]
    """A GiB of volumes for a month, by storage pool. Other pools have `volume_gib`."""


class PricesShape(Model):
    """The prices of what plans do not cover. A resource without a price is metered, but costs nothing."""

    currency: str
    """The currency of all prices and amounts."""
    vcpu: Exact | None = None
    """A vCPU of an instance without a plan, for a month."""
    memory_gib: Exact | None = None
    """A GiB of memory of an instance without a plan, for a month."""
    disk_gib: Exact | None = None
    """A GiB of the root disk of an instance without a plan, for a month."""
    volume_gib: Exact | None = None
    """A GiB of volumes, for a month."""
    snapshot_gib: Exact | None = None
    """A GiB that snapshots reserve, for a month."""
    backup_gib: Exact | None = None
    """A GiB of backups in backup storage, for a month."""
    address: Exact | None = None
    """A public IPv4 address, for a month."""
    ipv6_prefix: Exact | None = None
    """A floating IPv6 prefix, for a month."""
    port: Exact | None = None
    """A published port, for a month."""
    private_network: Exact | None = None
    """A private network, for a month."""
    traffic_tb: Exact | None = None
    """A TB of outgoing traffic beyond the plan."""
    gpus: dict[str, Exact]
    """The hourly price of a GPU. The key is words of its model's name, or `*` for all other models."""
    machines: dict[str, Exact]
    """The monthly price of a rented machine, by the value of its label `plan`. Empty for a customer's token."""
    licences: dict[str, Exact] = Field(default_factory=dict)
    """The monthly price of a licence for one instance. The key is the licence's name in the `licences` of images."""
    pool_volume_gib: dict[str, Exact] = Field(default_factory=dict)
    """A GiB of volumes for a month, by storage pool. Empty for a customer, who reads a plan's `volume_gib` instead."""


class CostShape(Model):
    """One billed item of a resource, at one price."""

    owner: str
    """The customer to bill. Empty: none."""
    resource_id: str
    """The id of an instance or a booking, or the name of a machine. Backups have the id of their instance."""
    name: str
    """The name of the instance or the machine."""
    reference: str
    """The id of the instance's order in the shop (the billing system). May be empty."""
    kind: Annotated[str, OneOf("billing.meters:Kind")]
    """What it is for."""
    item: str
    """Depending on `kind`: the plan, the GPU model, or the reason of a credit. For traffic, `pool` (the customer's
    traffic pool) or `own-month` (the instance's own allowance). For a volume, `root-disk` is the part of the root disk
    beyond the plan's size."""
    plan_version: int
    """The version of the instance's plan. 0: it has no plan."""
    vcpus: int
    """The instance's vCPUs if `kind` is `instance`, and otherwise 0."""
    memory_bytes: int
    """The instance's memory if `kind` is `instance`, and otherwise 0."""
    disk_bytes: int
    """The size of the instance's root disk if `kind` is `instance`, and otherwise 0."""
    quantity: Exact
    """How much was held or used, in `unit`."""
    unit: str
    """`hours`, `GiB-hours`, `GPU-hours` or `GB`. A credit has none."""
    price: Exact | None
    """The price of one item, or of one GiB. Null: no price was set, or the plan includes it."""
    per: str
    """What the price is for: `hour`, `month` or `TB`. Empty without a price."""
    cap: Exact | None
    """The most that it costs in a month."""
    amount: Exact
    """What it costs. Credits and corrections are negative."""
    currency: str
    """The currency of `price`, `cap` and `amount`."""
    covered: bool = False
    """Whether the price of the shop's order includes it. If not, the shop invoices it as an extra of `service`."""
    service: str = ""
    """The service in the shop that invoices it: the `reference` of its order, or of its cloud account. Empty: none."""


class LineShape(CostShape):
    """A line of the billing ledger: the cost that one day has added. A line never changes."""

    line_id: str
    """It is derived from the day and from what the line bills, so it is the same after a database restore."""
    day: date
    """The day (UTC) on which it is booked."""


class TrafficPoolShape(Model):
    """The outgoing traffic that an owner's plans include in a month, all together."""

    allowance_bytes: int
    """What the month includes, if the present instances are kept to its end."""
    earned_bytes: int
    """How much of `allowance_bytes` has accrued so far. This part remains if the instances are deleted."""
    sent_bytes: int
    """What was sent under those plans."""


class CostsShape(Model):
    """An owner's costs in one month, up to now."""

    owner: str
    """The customer. Empty: these are the costs of resources without an owner."""
    month: str
    """Such as `2027-01`."""
    currency: str
    """The currency of all amounts."""
    amount: Exact
    """The sum of `items`."""
    booked_amount: Exact
    """How much of `amount` is already written to the billing ledger."""
    closed: bool
    """All days of the month are closed, so `amount` is final."""
    items: list[CostShape]
    """By resource. Traffic beyond the pool is an estimate until the month is closed."""
    traffic_pool: TrafficPoolShape | None = None
    """Null: the owner has had no plan with pooled traffic in this month."""


class CreditRequest(Body):
    """A credit or a charge that an admin adds to the billing ledger."""

    owner: Text
    """The customer, which must exist in `/v1/customers`."""
    amount: _Amount
    """What is given back, as a text such as `"2.50"`."""
    why: Text
    """The line's text, which the customer reads."""
    charge: bool = False
    """The customer owes the amount instead, as for a setup fee or a credit that was too high."""


class UninvoicedShape(Model):
    """Something that a shop's customer holds, and that none of the shop's services invoices."""

    resource_id: str
    """Its id in the ledger. Backups have that of their instance."""
    kind: Annotated[str, OneOf("billing.meters:Kind")]
    """What it is. The entry of an instance covers all its parts."""
    owner: str
    """The customer."""
    name: str
    """Its name. Backups have that of their instance."""
    reference: str
    """The service that it belonged to, which has no instance any more. May be empty."""
    priced: bool
    """Whether it costs money in the ledger."""
    expires_at: Time | None
    """When the backups of a terminated service are removed. Null: it stays."""
    fix: str
    """What the provider can do about it."""


class AdoptedShape(Model):
    """A resource that is not billed yet, because the database knows of it only from its host's report."""

    resource_id: str
    """Its id."""
    kind: Annotated[str, OneOf(("instance", "booking", "address", "volume"))]
    """What it is."""
    owner: str
    """The customer who would be billed."""
    name: str
    """Its name, if it is an instance."""
    node_id: str
    """The host that has reported it."""
    since: Time
    """The start of the time that is not billed."""


class AcceptRequest(Body):
    """The adopted instances and bookings to bill. Adopted means that only their host's report told of them."""

    resource_ids: Annotated[list[Id], Field(min_length=1, max_length=_LIST_MAX)]
    """Their full ids."""
    waive: bool = False
    """Bill nothing for the time until now. Use it, for example, for an instance that a host reported falsely and that
    you have deleted."""
    since: AwareDatetime | None = None
    """When these instances or addresses were really ordered or changed, if that was before their listed `since`."""


class EndRequest(Body):
    """A deleted resource that a database restore has brought back, and that you have deleted again."""

    id: Id
    """As in `GET /v1/recovery`, or the id of an instance or the name of a machine."""
    at: AwareDatetime
    """When its customer first deleted it, within the period that the restore lost. Its billing stops at this time."""


class EndedShape(Model):
    """A resource that is not billed after the request's `at`."""

    kind: str
    """The same as in the resource's lines in the billing ledger."""
    owner: str
    """The customer."""
    name: str
    """The same as in the resource's lines in the billing ledger."""
