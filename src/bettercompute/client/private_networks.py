"""`client.private_networks`."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping, Sequence
from typing import Any

from bettercompute.client.area import Area, call, listing
from bettercompute.client.session import Transport, given, path_of, target_of
from bettercompute.models.networks import PrivateNetworkShape

__all__ = ["PrivateNetworks"]

_PATH = "private-networks"


class PrivateNetworks(Area[Transport]):
    """Ethernet segments of one owner. The `join` field of an instance connects it to one."""

    @call
    async def add(
        self,
        name: str = "",
        *,
        range: str = "",  # noqa: A002 - the field's name
        owner: str = "",
        idempotency_key: str | None = None,
        over_quota: bool = False,
        mtu: int | None = None,
        title: str | None = None,
        labels: Mapping[str, str] | None = None,
        filtered: bool = False,
    ) -> PrivateNetworkShape:
        """Add a private network. Without `mtu`, it gets one that fits the hosts' uplinks.

        It needs a `name`, or a `title` to derive the name from. No instance can join it until it has a `range`.
        Its members' firewalls apply inside it only if it is `filtered`.
        """
        body: dict[str, object] = {"name": name, "range": range, "owner": owner, "over_quota": over_quota}
        body |= given(mtu=mtu, title=title, labels=labels, filtered=filtered or None)
        return await self._session.once(PrivateNetworkShape, path_of(_PATH), body, key=idempotency_key)

    @listing
    def list(self, *, owner: str | None = None) -> AsyncGenerator[PrivateNetworkShape]:
        """List private networks, the oldest first."""
        return self._session.pages(PrivateNetworkShape, path_of(_PATH), owner=owner)

    @call
    async def get(self, name: str, *, owner: str | None = None) -> PrivateNetworkShape:
        """Return a private network with its members."""
        return await self._session.get(PrivateNetworkShape, _target(name, owner))

    @call
    async def set_range(
        self, name: str, cidr: str, *, owner: str | None = None, idempotency_key: str | None = None
    ) -> PrivateNetworkShape:
        """Set the IP range of a network that has none. An empty `cidr` removes the range if there are no members."""
        path = _target(name, owner)
        return await self._session.once(PrivateNetworkShape, path, {"range": cidr}, key=idempotency_key, method="PATCH")

    @call
    async def update(
        self, /, name: str, *, owner: str | None = None, idempotency_key: str | None = None, **fields: Any
    ) -> PrivateNetworkShape:
        """Change the `fields` of `PrivateNetworkChangeRequest`, such as `add_range` and `nameservers`."""
        path = _target(name, owner)
        return await self._session.once(PrivateNetworkShape, path, fields, key=idempotency_key, method="PATCH")

    @call
    async def recover(
        self, network_id: str, *, owner: str | None = None, idempotency_key: str | None = None
    ) -> PrivateNetworkShape:
        """After a database restore, bring a network back with its id and the members that hosts report."""
        path = _target(network_id, owner, "recover")
        return await self._session.once(PrivateNetworkShape, path, {}, key=idempotency_key)

    @call
    async def label(
        self,
        name: str,
        labels: Mapping[str, str] | None = None,
        *,
        title: str | None = None,
        remove: Sequence[str] | None = None,
        replace: bool = False,
        owner: str | None = None,
        idempotency_key: str | None = None,
    ) -> PrivateNetworkShape:
        """Change the title, and set or remove labels. With `replace`, all other labels are removed."""
        body = given(title=title, set=labels, remove=remove, replace=replace)
        target = _target(name, owner, "labels")
        return await self._session.once(PrivateNetworkShape, target, body, key=idempotency_key, method="PATCH")

    @call
    async def remove(self, name: str, *, owner: str | None = None, cascade: bool = False) -> None:
        """Remove a private network, if there is one. With `cascade`, also its router and its reserved addresses."""
        await self._session.remove(path_of(_PATH, name), owner=owner, cascade=cascade or None)


def _target(name: str, owner: str | None, *action: str) -> str:
    return target_of(path_of(_PATH, name, *action), {"owner": owner})
