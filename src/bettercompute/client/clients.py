"""`Client` and `AsyncClient`, which differ only in their transport."""

from __future__ import annotations

import base64
import json as json_module
import weakref
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from bettercompute.api_access import profile
from bettercompute.api_access.http_client import HttpClient
from bettercompute.api_access.requests import client_for
from bettercompute.client.api_error import ApiError
from bettercompute.client.area import Area, call, listing
from bettercompute.client.script_result import ScriptResult
from bettercompute.client.session import Session, Transport, given, target_of
from bettercompute.client.transports import TIMEOUT_S, Asyncio, Blocking
from bettercompute.client.units import Duration, in_ms
from bettercompute.errors import Refused
from bettercompute.protocol import tokens
from bettercompute.system import environment

if TYPE_CHECKING:
    from bettercompute.client.addresses import Addresses
    from bettercompute.client.api_tokens import ApiTokens
    from bettercompute.client.backups import BackupPlans, Stores
    from bettercompute.client.billing import Ledger, Plans, Prices
    from bettercompute.client.bookings import Bookings
    from bettercompute.client.capacity import Capacity
    from bettercompute.client.clusters import Clusters
    from bettercompute.client.customers import Customers, Servers
    from bettercompute.client.events import Events
    from bettercompute.client.firewalls import Firewalls
    from bettercompute.client.images import Images
    from bettercompute.client.imports import Imports
    from bettercompute.client.instances import Instances
    from bettercompute.client.locations import Locations
    from bettercompute.client.mac_addresses import MacAddresses
    from bettercompute.client.machines import Machines
    from bettercompute.client.networks import Networks
    from bettercompute.client.nodes import Nodes
    from bettercompute.client.operations import Operations
    from bettercompute.client.pools import Pools
    from bettercompute.client.port_profiles import PortProfiles
    from bettercompute.client.private_networks import PrivateNetworks
    from bettercompute.client.quotes import Quotes
    from bettercompute.client.reserved_addresses import ReservedAddresses
    from bettercompute.client.reverse_dns import ReverseDns
    from bettercompute.client.rollouts import Rollouts
    from bettercompute.client.routers import Routers
    from bettercompute.client.runs import Runs
    from bettercompute.client.spread_groups import SpreadGroups
    from bettercompute.client.ssh_keys import SshKeys
    from bettercompute.client.usage import Usage
    from bettercompute.client.volumes import Volumes
    from bettercompute.client.webhooks import Webhooks

__all__ = ["AsyncClient", "Client"]


class _Client(Area[Transport]):
    _transport_type: Callable[[str, HttpClient], Transport]

    def __init__(
        self,
        api: str | None = None,
        *,
        token: str | None = None,
        ca_file: str | Path | None = None,
        retry_for: Duration = "15s",
    ) -> None:
        """Create a client for the API at the URL `api`.

        Omitted arguments are looked up as the CLI does it: in the environment, the saved profile, or the local server.
        A request that is safe to repeat is retried for `retry_for` after its first failure.
        """
        variables = dict(environment())
        if token is not None:
            # Refuse an empty token. Otherwise a call meant for a customer could fall back to the provider's own token.
            if not tokens.clean(token):
                raise ApiError("the token is empty: give one, or leave the argument out", "INVALID_CONFIG")
            variables["BETTER_COMPUTE_TOKEN"] = token
        try:
            access = profile.find(variables, api=api)
            ca_path = Path(ca_file) if ca_file else access.ca_file
            http = client_for(access.address, token=access.token, ca_file=ca_path, timeout_s=TIMEOUT_S)
        except Refused as error:
            raise ApiError(error.message, error.reason) from None
        transport = self._transport_type(access.address.rstrip("/"), http)
        weakref.finalize(transport, http.close)
        super().__init__(Session(transport, retry_ms=in_ms(retry_for), token_given=token is not None))

    # Each area (a group of calls, such as `instances`) is imported on first use, because importing the models of all
    # areas takes longer than importing the rest of the client.

    @cached_property
    def api_tokens(self) -> ApiTokens[Transport]:
        """The tokens of people, programs and customers."""
        from bettercompute.client.api_tokens import ApiTokens

        return ApiTokens(self._session)

    @cached_property
    def bookings(self) -> Bookings[Transport]:
        """Reservations of GPUs."""
        from bettercompute.client.bookings import Bookings

        return Bookings(self._session)

    @cached_property
    def capacity(self) -> Capacity[Transport]:
        """The hosts of instances and bookings."""
        from bettercompute.client.capacity import Capacity

        return Capacity(self._session)

    @cached_property
    def customers(self) -> Customers[Transport]:
        """Customer accounts, with their quotas."""
        from bettercompute.client.customers import Customers

        return Customers(self._session)

    @cached_property
    def servers(self) -> Servers[Transport]:
        """Rented machines, as their customers see them."""
        from bettercompute.client.customers import Servers

        return Servers(self._session)

    @cached_property
    def plans(self) -> Plans[Transport]:
        """The sizes and prices at which instances are sold."""
        from bettercompute.client.billing import Plans

        return Plans(self._session)

    @cached_property
    def prices(self) -> Prices[Transport]:
        """The prices of what plans do not include, such as volumes and backups."""
        from bettercompute.client.billing import Prices

        return Prices(self._session)

    @cached_property
    def quotes(self) -> Quotes[Transport]:
        """What a request would cost."""
        from bettercompute.client.quotes import Quotes

        return Quotes(self._session)

    @cached_property
    def locations(self) -> Locations[Transport]:
        """The sites in which instances are sold."""
        from bettercompute.client.locations import Locations

        return Locations(self._session)

    @cached_property
    def ledger(self) -> Ledger[Transport]:
        """What customers owe, and for what."""
        from bettercompute.client.billing import Ledger

        return Ledger(self._session)

    @cached_property
    def events(self) -> Events[Transport]:
        """What happens in the fleet."""
        from bettercompute.client.events import Events

        return Events(self._session)

    @cached_property
    def images(self) -> Images[Transport]:
        """The disks from which instances and machines start."""
        from bettercompute.client.images import Images

        return Images(self._session)

    @cached_property
    def stores(self) -> Stores[Transport]:
        """The buckets and web servers that hold backups."""
        from bettercompute.client.backups import Stores

        return Stores(self._session)

    @cached_property
    def backup_plans(self) -> BackupPlans[Transport]:
        """Daily backups, and how long they are kept."""
        from bettercompute.client.backups import BackupPlans

        return BackupPlans(self._session)

    @cached_property
    def instances(self) -> Instances[Transport]:
        """Virtual machines."""
        from bettercompute.client.instances import Instances

        return Instances(self._session)

    @cached_property
    def machines(self) -> Machines[Transport]:
        """Bare metal."""
        from bettercompute.client.machines import Machines

        return Machines(self._session)

    @cached_property
    def networks(self) -> Networks[Transport]:
        """The address pools of instances."""
        from bettercompute.client.networks import Networks

        return Networks(self._session)

    @cached_property
    def imports(self) -> Imports[Transport]:
        """Virtual machines from elsewhere that become instances."""
        from bettercompute.client.imports import Imports

        return Imports(self._session)

    @cached_property
    def clusters(self) -> Clusters[Transport]:
        """Groups of instances, one on each node of a GPU booking."""
        from bettercompute.client.clusters import Clusters

        return Clusters(self._session)

    @cached_property
    def private_networks(self) -> PrivateNetworks[Transport]:
        """Ethernet segments that belong to one customer."""
        from bettercompute.client.private_networks import PrivateNetworks

        return PrivateNetworks(self._session)

    @cached_property
    def routers(self) -> Routers[Transport]:
        """Outbound NAT for private-only instances."""
        from bettercompute.client.routers import Routers

        return Routers(self._session)

    @cached_property
    def reserved_addresses(self) -> ReservedAddresses[Transport]:
        """Private IP addresses that outlive instances."""
        from bettercompute.client.reserved_addresses import ReservedAddresses

        return ReservedAddresses(self._session)

    @cached_property
    def spread_groups(self) -> SpreadGroups[Transport]:
        """Groups of instances that are kept on different hosts."""
        from bettercompute.client.spread_groups import SpreadGroups

        return SpreadGroups(self._session)

    @cached_property
    def ssh_keys(self) -> SshKeys[Transport]:
        """Saved public keys."""
        from bettercompute.client.ssh_keys import SshKeys

        return SshKeys(self._session)

    @cached_property
    def firewalls(self) -> Firewalls[Transport]:
        """Inbound rules that several instances share."""
        from bettercompute.client.firewalls import Firewalls

        return Firewalls(self._session)

    @cached_property
    def pools(self) -> Pools[Transport]:
        """Storage pools on Ceph."""
        from bettercompute.client.pools import Pools

        return Pools(self._session)

    @cached_property
    def addresses(self) -> Addresses[Transport]:
        """Floating addresses, and who had an address when."""
        from bettercompute.client.addresses import Addresses

        return Addresses(self._session)

    @cached_property
    def operations(self) -> Operations[Transport]:
        """The progress of requests that take time."""
        from bettercompute.client.operations import Operations

        return Operations(self._session)

    @cached_property
    def volumes(self) -> Volumes[Transport]:
        """Disks in a storage pool that outlive instances."""
        from bettercompute.client.volumes import Volumes

        return Volumes(self._session)

    @cached_property
    def mac_addresses(self) -> MacAddresses[Transport]:
        """The MAC addresses to which the upstream has bound public IPv4 addresses."""
        from bettercompute.client.mac_addresses import MacAddresses

        return MacAddresses(self._session)

    @cached_property
    def reverse_dns(self) -> ReverseDns[Transport]:
        """The PTR names of public addresses, and their zone files."""
        from bettercompute.client.reverse_dns import ReverseDns

        return ReverseDns(self._session)

    @cached_property
    def nodes(self) -> Nodes[Transport]:
        """The machines that run `bcd`."""
        from bettercompute.client.nodes import Nodes

        return Nodes(self._session)

    @cached_property
    def port_profiles(self) -> PortProfiles[Transport]:
        """The requests that reconfigure the switch ports of bare-metal machines."""
        from bettercompute.client.port_profiles import PortProfiles

        return PortProfiles(self._session)

    @cached_property
    def rollouts(self) -> Rollouts[Transport]:
        """Changes that reach a few nodes at a time."""
        from bettercompute.client.rollouts import Rollouts

        return Rollouts(self._session)

    @cached_property
    def runs(self) -> Runs[Transport]:
        """Commands on many nodes at once."""
        from bettercompute.client.runs import Runs

        return Runs(self._session)

    @cached_property
    def usage(self) -> Usage[Transport]:
        """What instances have used."""
        from bettercompute.client.usage import Usage

        return Usage(self._session)

    @cached_property
    def webhooks(self) -> Webhooks[Transport]:
        """The receivers of events."""
        from bettercompute.client.webhooks import Webhooks

        return Webhooks(self._session)

    @call
    async def script(
        self,
        /,
        program: Sequence[str] | str,
        *,
        nodes: Sequence[str] | None = None,
        selector: str | None = None,
        root: bool = False,
        env: Mapping[str, str] | None = None,
        secrets: Mapping[str, str] | None = None,
        stdin: bytes | None = None,
        directory: str | None = None,
        timeout: Duration | None = None,
        not_after: Duration = "30s",
        idempotency_key: str | None = None,
        **fields: Any,
    ) -> list[ScriptResult]:
        """Run a program on `nodes`, on a `selector` or with `all=True`, and return the result of every node.

        `program` is an argument list, which is run without a shell, or the text of a script. `secrets` maps the names
        of environment variables to references such as `secret://key`. A node that has not begun within `not_after` is
        left out: its command expires. A program that fails raises no exception, so check `ok` of each result.
        """
        from bettercompute.client.runs import Runs

        payload = given(
            argv=None if isinstance(program, str) else program,
            script=program if isinstance(program, str) else None,
            variables=[
                *({"name": name, "value": value} for name, value in (env or {}).items()),
                *({"name": name, "value_ref": value} for name, value in (secrets or {}).items()),
            ],
            input=None if stdin is None else base64.b64encode(stdin).decode(),
            directory=directory,
        )
        # In `Client`, `self.runs.start` would block. Called through its class, it is a coroutine: see area.py.
        run = await Runs.start(
            self.runs,
            "script.root" if root else "script.run",
            payload,
            nodes=nodes,
            selector=selector,
            timeout=timeout,
            not_after=not_after,
            idempotency_key=idempotency_key,
            **fields,
        )
        return [ScriptResult.of(command) async for command in Runs.results(self.runs, run)]

    @call
    async def request(
        self,
        method: str,
        path: str,
        json: object = None,
        *,
        query: Mapping[str, object] | None = None,
        idempotency_key: str | None = None,
    ) -> Any:
        """Call any route. Return its JSON, its bytes if it answers something else, or None if it answers nothing.

        A request is retried only if it is a GET or has an `idempotency_key`. An API older than 0.3.0 honours that key
        only on some routes.
        """
        target = target_of(_checked(path), query or {})
        response = await self._session.send(method.upper(), target, json, key=idempotency_key)
        if response.content and response.headers.get_content_type() == "application/json":
            return json_module.loads(response.content)
        return response.content or None

    @listing
    def pages(self, path: str, *, query: Mapping[str, object] | None = None) -> AsyncGenerator[Any]:
        """Yield the items of any list as JSON values, page after page."""
        return self._session.items(_checked(path), query or {})

    @call
    async def close(self) -> None:
        """Close the connections."""
        await self._session.transport.close()


class Client(_Client[Blocking]):
    """The synchronous client. Threads may share one."""

    _transport_type = Blocking

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class AsyncClient(_Client[Asyncio]):
    """The client for asyncio. It has the same methods: `await` calls, and read lists with `async for`."""

    _transport_type = Asyncio

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


def _checked(path: str) -> str:
    # The path is appended to the API's URL. Without a leading slash, it could change the host name.
    if not path.startswith("/"):
        raise ApiError(f"{path!a} is not a path: begin it with a slash, as in /v1/networks", "invalid-request")
    return path
