"""Customers, their links for signing in, and their rented servers. See docs/customers/accounts.md.

A customer is the `owner` of instances and the `tenant` of rented bare-metal machines. In the field descriptions, "it"
is usually the customer. A shop is a billing system such as WHMCS that manages its own customers.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal

from pydantic import BeforeValidator, Field

from bettercompute.models.billing import Exact, check_amount
from bettercompute.models.commands import OutputShape
from bettercompute.models.fields import AnyCase, Body, Storable, Text
from bettercompute.models.model import Model, OneOf, Time
from bettercompute.models.nodes import Why
from bettercompute.models.secret_fields import Secret
from bettercompute.protocol.limits import MAX_BIGINT

__all__ = [
    "CustomerChange",
    "CustomerRequest",
    "CustomerShape",
    "LinkRequest",
    "LinkShape",
    "ServerPowerRequest",
    "ServerRequestShape",
    "ServerShape",
    "SuspensionRequest",
    "TerminationRequest",
]

_Plans = Annotated[list[Text], Field(max_length=500)]
_Quotas = dict[Text, Annotated[int, Field(ge=-MAX_BIGINT, le=MAX_BIGINT, strict=True)] | None]
_SpendingLimit = Annotated[str, BeforeValidator(lambda value: value if value == "unlimited" else check_amount(value))]
_LINK_MS_MAX: Final = 3_600_000


class CustomerChange(Body):
    """What to change. Omitted fields keep their values."""

    plans: _Plans | None = None
    """The plans that the customer may order itself. This replaces the whole list."""
    quotas: _Quotas = Field(default_factory=dict)
    """The quotas to change, of `instances`, `vcpus`, `memory_bytes`, `disk_bytes`, `addresses`, `gpus`, `snapshots` and
    `backups`. Null means no limit. By default `gpus`, `snapshots` and `backups` are 0, and the others have no limit."""
    booking_limits: dict[Text, Annotated[int, Field(ge=0, le=MAX_BIGINT, strict=True)] | None] = Field(
        default_factory=dict
    )
    """The limits to change for bookings that the customer makes itself. `ahead_ms` is how far ahead a booking may start
    (default: 31 days), and `length_ms` how much future time it may hold (default: 92 days). Null means no limit."""
    title: Text | None = None
    """The customer's display name, such as its company's name. Web pages show it."""
    spending_limit: _SpendingLimit | None = None
    """The most that a month may cost, as a string such as `"250"`, or `"unlimited"`. A customer who has reached the
    limit can order nothing more."""
    suspend_at_limit: bool | None = None
    """Whether the customer is also suspended when it reaches `spending_limit`. Initially false."""
    shop_client: Annotated[str, Field(min_length=1, max_length=100), Storable] | None = None
    """For an account with a `reference`: the shop's id of the client who has it. Replacing it with another revokes
    all tokens, sessions and sign-in links of the account."""


class CustomerRequest(CustomerChange):
    """A new customer."""

    name: Text
    """The `owner` of its instances, bookings and tokens, and the `tenant` of its machines."""
    reference: Text = ""
    """The id of the order in the shop (the billing system), if the shop sells this account as a whole. The shop may
    then suspend and resume it."""


class SuspensionRequest(Body):
    """Why a customer is suspended or resumed."""

    why: Why = ""
    """For the audit log and for events. The customer does not see it."""


class TerminationRequest(Body):
    """How an account is terminated."""

    why: Why = ""
    """For the audit log and for events. The customer does not see it."""
    keep_backups_days: Annotated[int, Field(ge=0, le=365, strict=True)] = 7
    """Its backups are removed after this many days, unless the account is resumed before then."""


class CustomerShape(Model):
    """A customer, and what it holds."""

    name: str
    """The `owner` of its instances, bookings and tokens, and the `tenant` of its machines."""
    state: Annotated[str, OneOf(("active", "suspended"))]
    """A suspended customer has read-only access, and its instances are stopped."""
    state_since: Time
    """When `state` last changed."""
    why: str
    """The reason of its suspension. Empty for a customer's token."""
    plans: list[str]
    """The plans that it may order itself."""
    quotas: dict[str, int | None]
    """How much it may hold. Null: no limit."""
    held: dict[str, int]
    """How much of each quota is in use."""
    bookings: int
    """How many of its bookings have not ended."""
    machines: int
    """How many machines may hold its data."""
    reference: str = ""
    """The id of the order in the shop (the billing system), if the shop sells this account as a whole."""
    volumes_offered: bool = False
    """It has standalone volumes (`/v1/volumes`), or a plan whose instances can have them."""
    settled: bool
    """Its last suspension or resumption has been recorded on all its instances."""
    not_off: list[str]
    """While it is suspended: up to 100 instances whose hosts have not confirmed that they are off."""
    # A day is closed once its costs are written to the billing ledger.
    booked_amount: Exact
    """This month's total in the billing ledger: the closed days and the credits. The current day is not included."""
    currency: str
    """The currency of `booked_amount`."""
    created_at: Time
    """When the customer was added."""
    booking_limits: dict[str, int | None] = Field(default_factory=dict)
    """How far ahead (`ahead_ms`) and how long (`length_ms`) it may book GPUs itself. Null: no limit."""
    warnings: list[str] = Field(default_factory=list)
    """Warnings about resources that it could order by self-service with neither a quota nor a price, and about the
    effects of a suspension or termination by its shop. Empty for a customer's token."""
    operation_id: str | None = None
    """For `GET /v1/operations/{operation_id}`: the last change of its `state`."""
    title: str = ""
    """The name by which people know it. May be empty."""
    spending_limit: Exact | None = None
    """The most that a month may cost. Null: no limit."""
    suspend_at_limit: bool = False
    """It is suspended when it reaches `spending_limit`."""
    spending_percent: int = 0
    """The threshold of `spending_limit` that this month has reached: 0, 80 or 100. At 100 it can order nothing more."""
    terminated: bool = False
    """It was terminated, and has not been reopened. Its `state` is `suspended`."""
    terminating: bool = False
    """It was terminated, and still holds something besides backups."""
    termination_message: str = ""
    """What that termination waits for. Only the provider's tokens get it."""
    has_shop: bool = False
    """A shop has sold this account, or a shop's token reaches it."""
    shop_client: str = ""
    """The shop's id of the client who has this account. May be empty."""
    shop_terminated: bool = False
    """Its shop has terminated it, and has not opened it again."""
    backups_expire_at: Time | None = None
    """When the next backups of its terminated VMs expire. Null: none do, or the provider's suspension holds them.

    Only the provider's tokens get it.
    """


class LinkRequest(Body):
    """A sign-in link, and what the session that it starts may do."""

    role: Annotated[Literal["viewer", "operator"], AnyCase] = "operator"
    """The session's role, which allows the same as that role of a customer's token."""
    self_service: bool = False
    """It may also order, change and delete, and sees the account and its cost."""
    ttl_ms: Annotated[int, Field(ge=10_000, le=_LINK_MS_MAX)] = 300_000
    """How long the link is good. The session lasts 12 hours."""
    person: Annotated[str, Field(max_length=100), Storable] = ""
    """The person who signs in, for the audit log and the activity of instances."""


class LinkShape(Model):
    """A link that signs a customer in to the portal, once."""

    url: Secret[str]
    """The link. It begins with the setting `api.public_url`, or else with the URL at which this request arrived."""
    path: Secret[str]
    """The link without that base URL, for customers who reach the API at another URL."""
    expires_at: Time
    """It is refused from then on."""


class ServerShape(Model):
    """A rented machine, as its customer sees it."""

    name: str
    """Its host name."""
    owner: str
    """The customer."""
    site: str
    """The site (data center) that it is in."""
    plan: str
    """The machine's label `plan`, which decides its price. May be empty."""
    image: str
    """The system that it was handed over with."""
    power: str
    """`on` or `off`, as its BMC said at `power_at`. Empty: it was never asked."""
    power_at: Time | None
    """When its BMC last said whether it is on."""
    since: Time
    """Since when it is billed with this plan."""


class ServerPowerRequest(Body):
    """What to do with a server's power."""

    action: Literal["status", "on", "off", "soft-off", "cycle"]
    """`status` only reads. `soft-off` asks the system to shut down, and `off` and `cycle` cut the power."""


class ServerRequestShape(Model):
    """A request for a server's power or console."""

    request_id: str
    """For `GET /v1/servers/NAME/requests/ID`."""
    state: Annotated[str, OneOf(("waiting", "running", "succeeded", "failed"))]
    """It may be `waiting` for the provider's approval. A console is `running` for 10 minutes."""
    output: list[OutputShape]
    """What the console has shown since the requested offset."""
    next_offset: int
    """The offset to ask for next."""
