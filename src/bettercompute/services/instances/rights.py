"""The caller of a request, and what a customer may order or change. See docs/customers/self-service.md.

A field that is not in `_CUSTOMERS_FIELDS` is only for the provider, so a new field is safe by default. A *shop* is a
caller that acts for the customers whose names begin with its prefix.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, fields
from enum import Flag, auto
from typing import Any, Final

from bettercompute.delivery.selectors import Requirement
from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import ASK_PROVIDER, Code, Reason, refuse
from bettercompute.services.context import ServiceContext
from bettercompute.services.secrets.stored import SecretStore
from bettercompute.store.instances import Scope
from bettercompute.vms.guest.guest_options import OPTIONS

__all__: list[str] = []

# The fields that a customer may set, by the name of their dataclass.
_CUSTOMERS_FIELDS: Final = {
    "Settings": {
        "add_volumes",
        "grow_volumes",
        "remove_volumes",
        "allow",
        "firewalls",
        "add_firewalls",
        "remove_firewalls",
        "ssh_host_only",
        "dhcp",
        "freeze",
        "delete_protection",
        "backups",
    },
    "GuestOptions": {name for name, option in OPTIONS.items() if option.for_customers},
    "Placing": {"booking_id"},
    "Order": {"boot_disk_bytes", "attach", "plan", "hostname", "shadow_hash", "password", "ssh_password", "site"},
}


class Actor(Flag):
    """Who changes an instance."""

    CUSTOMER = auto()
    SHOP = auto()
    PROVIDER = auto()
    SYSTEM = auto()
    ANYBODY = CUSTOMER | SHOP | PROVIDER | SYSTEM


@dataclass(frozen=True, slots=True, kw_only=True)
class Asker:
    """The caller of a request with its rights, and the context that serves it."""

    context: ServiceContext
    name: str
    is_customer: bool = False
    secrets: SecretStore | None = None
    labels: Sequence[Requirement] = ()
    """The labels to which a token of the provider is limited."""
    why: str = ""
    """The reason, for the audit log."""
    over_quota: bool = False
    """The request may exceed the customer's quota."""
    owner: str | None = None
    """The customer who calls. None: the provider, or a controller."""
    only_deletes: bool = False
    """The customer is suspended by its spending limit, and the API has admitted a request that lowers its costs."""
    is_admin: bool = False
    owner_prefix: str | None = None
    """Set if the caller is a shop, which may access only customers whose names begin with this prefix."""
    overrules: Collection[Callable[..., object]] | None = None
    """The checks in `guards` that the system skips when it acts by itself. None: a user made the request."""

    def __post_init__(self) -> None:
        if self.owner is not None:
            object.__setattr__(self, "is_customer", True)
        if self.is_customer and self.over_quota:
            raise provider_only_error(["over_quota"])

    @property
    def actor(self) -> Actor:
        """Return who acts."""
        if self.acts_for_customer:
            return Actor.CUSTOMER if self.is_customer else Actor.SHOP
        return Actor.PROVIDER if self.overrules is None else Actor.SYSTEM

    @property
    def acts_for_customer(self) -> bool:
        """Return whether a customer can cause this request at will: with its own token, or through a shop."""
        return self.is_customer or self.owner_prefix is not None

    @property
    def scope(self) -> Scope:
        """Return which instances the caller may see."""
        return Scope(owner=self.owner, labels=self.labels, owner_prefix=self.owner_prefix)


def check_fields(*records: Any, **is_given: bool) -> None:
    """Refuse a customer's request that changes the default of a provider's field, in a dataclass or an argument.

    `records` are the request's dataclasses. `is_given` says for each provider-only argument whether it was given.
    """
    refused = [name for name, given in is_given.items() if given]
    for record in records:
        allowed = _CUSTOMERS_FIELDS[type(record).__name__]
        defaults = type(record)()
        provider_fields = (field.name for field in fields(record) if field.name not in allowed)
        refused += [name for name in provider_fields if getattr(record, name) != getattr(defaults, name)]
    if refused:
        raise provider_only_error(refused)


def provider_only_error(names: Sequence[str]) -> Refused:
    """Return the refusal of fields that a customer has set."""
    problem = f"only support may give {', '.join(names)}"
    return refuse(Reason.ACCESS_DENIED, problem, code=Code.PROVIDER_ONLY, fix="leave that out")


def check_has_plan(plan: str) -> None:
    """Refuse a customer's order that names no plan."""
    if not plan:
        fix = "`better-compute plans list` shows them"
        raise refuse(Reason.BAD_REQUEST, "the instance needs a plan", fix=fix, customer_fix="choose one")


def check_not_suspended(entry: messages.InstanceSpec, *, only_deletes: bool = False) -> None:
    """Refuse a customer's request about a suspended instance. See `Asker.only_deletes` for the exception."""
    if entry.suspended and not (only_deletes and entry.suspended_with_owner):
        problem = f"instance {entry.name} is suspended"
        raise refuse(Reason.ACCESS_DENIED, problem, code=Code.INSTANCE_SUSPENDED, fix=f"{ASK_PROVIDER} to learn why")
