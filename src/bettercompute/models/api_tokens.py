"""The requests and responses for API tokens, and the description of the caller (`MeShape`). See docs/operate/access.md.

A token belongs to the provider's staff, to one customer (its `owner`), or to a shop: a billing system such as WHMCS
that manages its own customers. A session is a short-lived sign-in, such as one that a customer's portal link starts.
"""

from __future__ import annotations

import re
from typing import Annotated, Literal

from pydantic import AfterValidator, Field

from bettercompute.models.fields import AnyCase, Body, Text
from bettercompute.models.model import Model, OneOf, Time
from bettercompute.models.secret_fields import Secret

__all__ = [
    "LABELS_MAX",
    "NAME",
    "TTL_MS_MAX",
    "ApiTokenRequest",
    "ApiTokenShape",
    "CloudsYamlRequest",
    "CloudsYamlShape",
    "LoginName",
    "MeShape",
    "NewApiTokenShape",
    "RevokedToken",
    "RoleName",
]

TTL_MS_MAX = 3_660 * 24 * 3_600_000
LABELS_MAX = 16
NAME = r"^[A-Za-z0-9][A-Za-z0-9._@-]{0,62}$"

# `OneOf` lists the values in the OpenAPI document. Its text names them as `module:NAME`, to be imported only then.
RoleName = Annotated[str, OneOf("store.api_tokens:DEFAULT_LOGINS")]
LoginName = Annotated[str, OneOf("store.api_tokens:LOGIN_NAMES")]


def _check_name(text: str) -> str:
    name = text.strip()
    if re.fullmatch(NAME, name) is None:
        raise ValueError("write 1 to 63 letters, digits and any of . _ @ - that begin with a letter or digit")
    return name


_Name = Annotated[str, AfterValidator(_check_name), Field(json_schema_extra={"pattern": NAME})]
_TtlMs = Annotated[int | None, Field(ge=60_000, le=TTL_MS_MAX)]


class ApiTokenRequest(Body):
    """A token for a person or a program."""

    name: _Name
    """No other token may have it, unless that one is revoked."""
    role: Annotated[Literal["viewer", "operator", "admin", "shop", "detector"], AnyCase] = "viewer"
    """A viewer reads, an operator changes nodes and instances, and an admin also manages access and keys. A shop
    manages only its customers and their instances, see docs/customers/shop.md. A detector only blocks addresses."""
    ttl_ms: _TtlMs = None
    """How long it is valid. Null: until it is revoked."""
    labels: Annotated[dict[Text, Text], Field(max_length=LABELS_MAX, default_factory=dict)]
    """The token is valid only for nodes with all of these labels. Empty: every node."""
    login: Annotated[Literal["none", "user", "root"] | None, AnyCase] = None
    """The account on a node that it may run programs as. Null: the role's default, see docs/operate/access.md."""
    owner: Text | None = None
    """The token is valid only for the instances of this customer, see docs/vms/customers.md."""
    self_service: bool = False
    """With `owner`: the customer may also order, change and delete within its quotas. It sees its costs, but no
    hosts."""
    customer_prefix: Text | None = None
    """Required for the role `shop`. The token may manage the customers whose names begin with this, such as `whmcs-`.
    Empty: all customers."""


class ApiTokenShape(Model):
    """A token without its secret."""

    name: str
    """The name that it was created with. Revoked tokens may have had it before."""
    role: RoleName
    """What it may do. `operator` includes `viewer`, and `admin` includes both."""
    labels: dict[str, str] | None
    """It is valid only for nodes with all of these labels. Null: for every node."""
    created_at: Time | None
    """When it was created."""
    created_by: str
    """The token or user that created it."""
    expires_at: Time | None
    """It is refused from then on. Null: it does not expire."""
    revoked_at: Time | None
    """Null: it is not revoked."""
    login: LoginName
    """The account on a node that it may run programs as."""
    owner: str | None = None
    """The customer whose token it is. Null: it is the provider's."""
    actor: str = ""
    """Its name in the audit log and in `created_by`, which no other token has: `ci~2` for the second token `ci`."""
    self_service: bool = False
    """Its customer may order, change and delete within its quotas."""
    customer_prefix: str | None = None
    """A shop's token may manage the customers whose names begin with this. Null: it is not a shop's token."""
    ends_with: str | None = None
    """The `actor` of the token whose revocation also revokes this one. Null: there is none."""


class NewApiTokenShape(ApiTokenShape):
    """A token with its secret, which is shown only once."""

    token: Secret[str]
    """The secret, to be sent as `Authorization: Bearer TOKEN`."""


class CloudsYamlRequest(Body):
    """The token that a customer wants in a `clouds.yaml`."""

    name: _Name | None = None
    """Null: `openstack-` and some random characters."""
    role: Annotated[Literal["viewer", "operator"], AnyCase] = "operator"
    """A viewer only reads, which is enough for an inventory."""
    ttl_ms: _TtlMs = None
    """How long the token is valid. Null: the longest time that the caller may grant."""
    address: Annotated[Text, Field(max_length=2048)] | None = None
    """The URL at which the caller has reached the API, such as `https://cloud.example.com`. If a proxy hides that URL
    from the server, the request is refused, because the file would not work. Null: this is not checked."""


class CloudsYamlShape(Model):
    """The file with which OpenStack's clients sign in."""

    text: Secret[str]
    """Its content. The token's secret is shown only here."""
    cloud: str
    """The name of its only cloud, for the variable `OS_CLOUD`."""
    api_token: ApiTokenShape
    """The new token in it."""


class RevokedToken(Model):
    """What the revocation of a token has stopped, and what remains."""

    commands_cancelled: int
    """How many of its commands were cancelled before they were sent."""
    join_tokens_revoked: int
    """How many of its join tokens were still usable, and are now revoked."""
    api_tokens_left: list[str]
    """The names of the API tokens that it has created and that are not revoked. They belong to other people."""
    actor: str = ""
    """The name that its entries in the audit log have."""
    webhooks_paused: list[str] = Field(default_factory=list)
    """The webhooks that it has added or changed. Their events wait until an admin resumes them."""
    workflows_cancelled: int = 0
    """How many of its backups and migrations were asked to stop. Each instance's `workflow` gives the outcome."""
    drains_ended: list[str] = Field(default_factory=list)
    """The hosts that it was draining. These drains have stopped, and the hosts stay disabled."""
    rollouts_paused: list[str] = Field(default_factory=list)
    """The rollouts that it last started or resumed. They wait until somebody resumes or cancels them."""
    was_last_admin: bool = False
    """No API token with the role `admin` is left."""


class MeShape(Model):
    """The caller's token."""

    name: str
    """The caller's name in the audit log: a token's `actor`, or `user/NAME`."""
    role: RoleName
    """What the caller may do. `operator` includes `viewer`, and `admin` includes both."""
    login: LoginName
    """The account on a node that the token may run programs as."""
    labels: dict[str, str] | None
    """The caller reaches only nodes with all of these labels. Null: every node."""
    session_id: str | None
    """The id of the caller's session. Null: the caller uses an API token."""
    expires_at: Time | None
    """The token is refused from then on. Null: it does not expire."""
    node_link: str
    """The address of a node's dashboard, with `{node}` for its id. Empty: there is none."""
    owner: str | None = None
    """The customer whose token this is. Null: it is the provider's."""
    self_service: bool = False
    """That customer may order, and sees its account and cost."""
    suspended: bool = False
    """That customer is suspended. It can only read, revoke its tokens and end its bookings."""
    terminated: bool = False
    """That customer is suspended because its account was terminated."""
    may_delete: bool = False
    """That customer is suspended only because of its spending limit, so it can also delete what it pays for."""
    person: str = ""
    """The person named in the sign-in link that started this session. Empty: the link named nobody."""
    display_name: str = ""
    """The name to show for the caller: `person`, the name that its token was given, or the customer's name."""
    owner_title: str = ""
    """The title of the customer. May be empty."""
    customer_prefix: str | None = None
    """A shop's token may manage the customers whose names begin with this. Null: it is not a shop's token."""
    openstack: bool = False
    """The API for OpenStack's clients is switched on."""
    portal_token_days: int = 0
    """The longest lifetime of a token that a customer creates in a session. 0: it expires with the session."""
    public_url: str = ""
    """Where customers reach the portal and the API. Empty: it is not configured."""
    # This field and the next two warn that lists may be incomplete after the database was restored from a backup.
    incomplete: bool = False
    """The database was restored from a backup, so some of the customer's resources may be missing. This stays true
    until the provider has confirmed the recovery."""
    hosts_unreported: bool = False
    """A host has not reported since the database was restored, so some of the customer's instances may be unlisted."""
    volumes_incomplete: bool = False
    """The restored database may lack some of the customer's volumes, until the provider has scanned its storage
    pools."""
    # `check_hosts` here, and `check_backups` below, are query parameters of the request.
    older_hosts: bool | None = None
    """Some hosts are too old to filter private networks, or to apply rules that name another firewall. Null unless the
    query has `check_hosts`."""
    lists_region: bool = False
    """OpenStack's API lists the region among the customer's zones, as release 0.4.0 did."""
    backups_incomplete: bool | None = None
    """A restored database may lack backups, until the provider has scanned for them. Null without `check_backups`."""
    kept_region: str = ""
    """The region name that the customer keeps in OpenStack's API, if the provider has since configured another."""
