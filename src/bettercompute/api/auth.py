"""Authentication and authorization: bearer tokens with a role and an optional label scope.

A label scope limits a token to the nodes that have certain labels. A customer's token is one whose scope has the owner
label. A shop is an external billing system that sells instances to the customers under its name prefix.
"""

# Annotations are evaluated here: FastAPI 0.115 cannot resolve postponed ones on a callable object such as `Access`.
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from enum import Enum, IntEnum, auto

from starlette.requests import HTTPConnection

from bettercompute.api import shop_access
from bettercompute.delivery.selectors import OWNER_LABEL
from bettercompute.errors import Bug, Refused
from bettercompute.models.times import rfc3339
from bettercompute.protocol import tokens
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.store import api_sessions, api_tokens, customers, users
from bettercompute.store.api_tokens import Login
from bettercompute.store.database import Queries

TOKEN_CHARACTERS_MAX = 512


class Role(IntEnum):
    """A token's permissions. Each role from `VIEWER` on includes the roles before it."""

    DETECTOR = -1
    """A DDoS detector gets only the routes that declare `detectors`."""
    SHOP = 0
    """A shop ranks below every role that a route may require, and gets only the routes that `shop_access` lists."""
    VIEWER = 1
    OPERATOR = 2
    ADMIN = 3


class LabelScope(Enum):
    """How a route treats a token that is limited to nodes with certain labels."""

    REFUSED = auto()
    """The route is about the whole installation."""
    BY_ID = auto()
    """The route acts on the resource in its path. The dependencies in `id_prefixes` refuse an id out of scope."""
    FILTERED = auto()
    """The route lists or selects nodes, and narrows them with `label_scopes`."""
    NO_NODES = auto()
    """The route neither shows nor changes anything of a node."""


class Customers(Enum):
    """Which customer tokens a route accepts. The route must show and change only that customer's resources."""

    REFUSED = auto()
    SELF_SERVICE = auto()
    """Only customers with self-service. The `self_service` module checks the fields of their requests."""
    ALL = auto()


@dataclass(frozen=True, slots=True)
class Principal:
    """The authenticated caller."""

    name: str
    role: Role
    labels: Mapping[str, str] | None = None
    """The labels that a node must have to be in scope, see `label_scopes`. None: every node."""
    login: Login = Login.NONE
    """The account on a node that the caller may run programs as, see `services.access.check_login`."""
    token_id: str = ""
    session_id: str | None = None
    """The caller's web console session. None: the request used an API token directly."""
    expires_at_ms: int | None = None
    self_service: bool = False
    """A customer who may place orders. No response to it may reveal a host."""
    suspended: bool = False
    """A customer who may only read, revoke its tokens and end its bookings."""
    customer_prefix: str | None = None
    """A shop reaches the customers whose names begin with this. None: the caller is not a shop."""
    person: str = ""
    """The person named in the sign-in link that started this customer session."""
    waits_by_state: bool = False
    """The client is 0.3.0 or earlier, and treats the state `running` as the host's confirmation of its change."""
    may_delete: bool = False
    """The customer is suspended only by its spending limit, so it may also delete billed resources."""

    @property
    def is_staff(self) -> bool:
        """Return whether the caller is staff (not a customer, shop or detector), and so may see fleet internals."""
        return self.owner is None and self.role >= Role.VIEWER

    @property
    def sees_no_host(self) -> bool:
        """Return whether even the name of an instance's host is hidden from the caller."""
        return self.self_service or self.role is Role.SHOP

    @property
    def owner(self) -> str | None:
        """Return the customer whose token this is. None: it is the provider's."""
        return (self.labels or {}).get(OWNER_LABEL)

    @property
    def scope_text(self) -> str:
        """Return the scope as a selector."""
        return ",".join(f"{key}={value}" for key, value in sorted((self.labels or {}).items()))


async def authenticate(queries: Queries, authorization: str) -> Principal:
    """Return the caller that an `authorization` header identifies. Raises `Refused` without a valid token."""
    scheme, _, token = authorization.partition(" ")
    if token.strip().startswith(tokens.JOIN_TOKEN):
        raise refuse(Reason.UNAUTHENTICATED, tokens.NOT_FOR_THE_API)
    if scheme.lower() != "bearer" or not token or len(token) > TOKEN_CHARACTERS_MAX:
        raise refuse(Reason.UNAUTHENTICATED, "a bearer token is needed")
    token = token.strip()
    sha256 = api_tokens.sha256_of(token)
    session = None
    if token.startswith(tokens.SESSION):
        signed_in = await api_sessions.find(queries, sha256=sha256)
        if signed_in is None:
            raise refuse(Reason.UNAUTHENTICATED, "this session has ended: sign in again")
        session, api_token = signed_in
    else:
        unrevoked, has_expired = await api_tokens.find_unrevoked(queries, sha256=sha256)
        if unrevoked is None:
            raise refuse(Reason.UNAUTHENTICATED, "this token is not known")
        if has_expired:
            problem = f"this token expired at {rfc3339(unrevoked.expires_at_ms)}"
            raise refuse(Reason.UNAUTHENTICATED, problem, fix="replace it with a new one")
        api_token = unrevoked
    # A customer's token also carries the present state of its account.
    self_service = suspended = may_delete = False
    if (owner := (api_token.label_scope or {}).get(OWNER_LABEL)) is not None:
        self_service, suspended = await customers.standing(queries, owner, token_id=api_token.token_id)
        if suspended and (customer := await customers.find(queries, owner)) is not None:
            may_delete = customer.is_suspended_by_limit
    return Principal(
        may_delete=may_delete,
        self_service=self_service,
        suspended=suspended,
        customer_prefix=api_token.customer_prefix,
        name=api_token.name,
        role=Role[api_token.role.upper()],
        labels=api_token.label_scope,
        login=api_token.login,
        token_id=api_token.token_id,
        person="" if session is None else session.person,
        session_id=None if session is None else session.session_id,
        expires_at_ms=api_token.expires_at_ms if session is None else session.expires_at_ms,
    )


def check_provider(caller: Principal, what: str) -> None:
    """Refuse a customer's token for something that only the provider may do, such as `delete instances`."""
    if caller.owner is not None:
        raise refuse(Reason.ACCESS_DENIED, f"the token of a customer may not {what}: contact support")


def refuse_customer(caller: Principal) -> Refused:
    """Return the refusal of a customer's token. The message reveals no details of the provider's setup."""
    verb = "use" if caller.role >= Role.OPERATOR else "look at"
    if caller.self_service:
        read_only_note = "" if caller.role >= Role.OPERATOR else ", and only looks"
        problem = f"this token is a customer's{read_only_note}"
        return refuse(Reason.ACCESS_DENIED, f"{problem}: contact support")
    return refuse(
        Reason.ACCESS_DENIED,
        f"this token is a customer's: it may only {verb} the instances of {caller.owner}, and look "
        "at its bookings. Contact support for anything else",
    )


def refuse_suspended(caller: Principal) -> Refused:
    """Return the refusal of a suspended customer."""
    if caller.may_delete:
        problem = "your account is suspended at its spending limit, so you can only look and delete"
        return refuse(Reason.ACCESS_DENIED, f"{problem}: contact support to raise it")
    return refuse(Reason.ACCESS_DENIED, "your account is suspended, so you can only look: contact support to learn why")


def authenticated(request: HTTPConnection) -> Principal:
    """Return the caller, as authenticated by the middleware."""
    caller = getattr(request.state, "principal", None)
    if not isinstance(caller, Principal):
        raise Bug(f"{request.url.path} asks for a role, and no caller was authenticated for it")
    return caller


@dataclass(frozen=True, slots=True)
class Access:
    """What a route needs of its caller. As a FastAPI dependency, it checks the caller and passes it to the route.

    `api.gate` refuses a route that declares no `Access`.
    """

    role: Role
    scope: LabelScope
    customers: Customers = Customers.REFUSED
    while_suspended: bool = False
    """A suspended customer may use the route too, because the route only revokes access or stops a charge."""
    detectors: bool = False
    """A DDoS detector's token may use the route too."""
    deletes: bool = False
    """A customer that is suspended only by its spending limit may use the route too."""

    def takes(self, caller: Principal) -> bool:
        """Return whether the route accepts this customer. Where staff need `ADMIN`, a customer needs `OPERATOR`."""
        accepts_kind = self.customers is Customers.ALL or (
            self.customers is Customers.SELF_SERVICE and caller.self_service
        )
        return accepts_kind and caller.role >= min(self.role, Role.OPERATOR)

    async def __call__(self, request: HTTPConnection) -> Principal:
        """Return the caller. Refuses a lower role, and a token with a label scope on a route about the whole fleet."""
        caller = authenticated(request)
        if caller.role is Role.DETECTOR:
            if not self.detectors:
                problem = "a detector's token only blocks addresses and lifts its own blocks"
                raise refuse(Reason.ACCESS_DENIED, problem, fix="use a token with another role")
            return caller
        if caller.customer_prefix is not None:  # a shop
            shop_access.grant_for(request)  # raises if the route is closed to shops
            return caller
        if caller.owner is not None:  # a customer
            if not self.takes(caller):
                raise refuse_customer(caller)
            is_allowed_while_suspended = self.while_suspended or (self.deletes and caller.may_delete)
            is_read_only_route = self.role <= Role.VIEWER
            if caller.suspended and not (is_read_only_route or is_allowed_while_suspended):
                raise refuse_suspended(caller)
            return caller
        if caller.role < self.role:  # from here on, the caller is staff
            needed = self.role.name.lower()
            uses_single_sign_on = caller.name.startswith(users.PREFIX)
            fix = (
                "add you to a group with this role; then sign in again"
                if uses_single_sign_on
                else f"create a token with `better-compute api-tokens create NAME --role {needed}`"
            )
            raise refuse(
                Reason.ACCESS_DENIED,
                f"{caller.name} is {caller.role.name.lower()}; this needs {needed}: an administrator can {fix}",
            )
        if caller.labels is not None and self.scope is LabelScope.REFUSED:
            raise refuse(
                Reason.ACCESS_DENIED,
                f"the token of {caller.name} is for nodes with {caller.scope_text} only, but this request covers all "
                "nodes: use one without a label scope",
            )
        return caller


def require(
    role: Role,
    scope: LabelScope = LabelScope.REFUSED,
    *,
    scoped: bool = False,
    customers: Customers = Customers.REFUSED,
    while_suspended: bool = False,
    detectors: bool = False,
    deletes: bool = False,
) -> Callable[[HTTPConnection], Awaitable[Principal]]:
    """Return the dependency by which a route declares its access. `scoped` is short for `LabelScope.BY_ID`."""
    return Access(role, LabelScope.BY_ID if scoped else scope, customers, while_suspended, detectors, deletes)
