"""`client.addresses`: floating IP addresses, the history of public addresses, and null routes.

A floating address belongs to a customer (its `owner`), and can be moved between that customer's instances.
A *block* is a null route for a public address, not a range of addresses.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping, Sequence
from datetime import datetime
from typing import Any

from bettercompute.client.api_error import ApiError
from bettercompute.client.area import Area, call, listing
from bettercompute.client.session import Transport, given, path_of, target_of
from bettercompute.client.units import Duration, in_ms
from bettercompute.models.address_blocks import AddressBlockShape
from bettercompute.models.addresses import AddressPoolShape, AddressShape, AddressUseShape

__all__ = ["Addresses"]

_PENDING_STATES = ("waiting", "assigning", "releasing")
_PENDING_BLOCK_STATES = ("blocking", "unblocking")


class Addresses(Area[Transport]):
    """Public addresses that belong to an owner, and outlive instances."""

    @call
    async def add(self, /, name: str, *, idempotency_key: str | None = None, **fields: Any) -> AddressShape:
        """Allocate a floating address. `fields` are other fields of `AddressRequest`."""
        return await self._session.once(AddressShape, "/v1/addresses", given(name=name, **fields), key=idempotency_key)

    @listing
    def list(self, *, owner: str | None = None) -> AsyncGenerator[AddressShape]:
        """List floating addresses."""
        return self._session.pages(AddressShape, "/v1/addresses", owner=owner)

    @call
    async def get(self, name: str, *, owner: str | None = None) -> AddressShape:
        """Return a floating address, by its name or its IP address."""
        return await self._session.get(AddressShape, _target(name, owner))

    @call
    async def assign(
        self,
        name: str,
        instance: str,
        *,
        force: bool = False,
        owner: str | None = None,
        wait: Duration | None = None,
        idempotency_key: str | None = None,
        nat: bool | None = None,
    ) -> AddressShape:
        """Assign an address to an instance.

        With `force`, do not wait until the host of its previous instance has released it. `nat` switches the address's
        one-to-one NAT on or off.
        """
        wait_ms = in_ms(wait)
        body = given(instance=instance, force=force, nat=nat)
        sent = await self._session.once(AddressShape, _target(name, owner, "assign"), body, key=idempotency_key)
        return await self._wait(sent, "assigned", wait_ms)

    @call
    async def unassign(
        self, name: str, *, owner: str | None = None, wait: Duration | None = None, idempotency_key: str | None = None
    ) -> AddressShape:
        """Take an address from its instance. Its owner keeps it."""
        wait_ms = in_ms(wait)
        sent = await self._session.once(AddressShape, _target(name, owner, "unassign"), {}, key=idempotency_key)
        return await self._wait(sent, "unassigned", wait_ms)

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
    ) -> AddressShape:
        """Change the title, and set or remove labels. With `replace`, it keeps no other labels."""
        body = given(title=title, set=labels, remove=remove, replace=replace)
        target = _target(name, owner, "labels")
        return await self._session.once(AddressShape, target, body, key=idempotency_key, method="PATCH")

    @listing
    def pools(self, *, ipv6: bool = False) -> AsyncGenerator[AddressPoolShape]:
        """List the networks from which addresses can be added."""
        return self._session.pages(AddressPoolShape, "/v1/address-pools", ipv6=ipv6)

    @call
    async def remove(self, name: str, *, owner: str | None = None) -> None:
        """Release an address. It is no error if there is none of this name."""
        await self._session.remove(_target(name, owner))

    @listing
    def history(
        self, address: str, *, at: datetime | str | None = None, port: int | None = None
    ) -> AsyncGenerator[AddressUseShape]:
        """List which instances have had a public address, the latest first. A string `at` needs a time zone."""
        moment = at.astimezone().isoformat() if isinstance(at, datetime) else at
        return self._session.pages(AddressUseShape, "/v1/address-history", address=address, at=moment, port=port)

    @call
    async def block(
        self,
        address: str,
        *,
        reason: str,
        duration: Duration | None = None,
        wait: Duration | None = None,
        idempotency_key: str | None = None,
    ) -> AddressBlockShape:
        """Null-route a public address, for a time or until it is unblocked. The customer can read the reason."""
        wait_ms = in_ms(wait)
        body = given(address=address, reason=reason, duration_ms=in_ms(duration))
        sent = await self._session.once(AddressBlockShape, "/v1/address-blocks", body, key=idempotency_key)
        return await self._wait_for_host(sent, "blocked", wait_ms)

    @call
    async def unblock(
        self, address: str, *, only_own: bool = False, wait: Duration | None = None, idempotency_key: str | None = None
    ) -> AddressBlockShape:
        """Lift the block of an address, if it has one. With `only_own`, blocks by other tokens or users stay."""
        wait_ms = in_ms(wait)
        body = {"address": address, "only_own": only_own}
        sent = await self._session.once(AddressBlockShape, "/v1/address-blocks/lift", body, key=idempotency_key)
        # If somebody else still blocks the address, the host has nothing to do, so there is nothing to wait for.
        return sent if sent.blocked_by else await self._wait_for_host(sent, "unblocked", wait_ms)

    @listing
    def blocks(self) -> AsyncGenerator[AddressBlockShape]:
        """List the blocked addresses."""
        return self._session.pages(AddressBlockShape, "/v1/address-blocks")

    async def _wait_for_host(self, sent: AddressBlockShape, wanted: str, wait_ms: int | None) -> AddressBlockShape:
        if wait_ms is None:
            return sent
        path = path_of("address-blocks", sent.prefix.partition("/")[0])
        found = await self._session.watch(
            sent, path, while_=lambda latest: latest.state in _PENDING_BLOCK_STATES, within_ms=wait_ms
        )
        if found.state == wanted:
            return found
        problem = f"address {found.prefix} is {found.state}: {found.message or 'a later request has changed it'}"
        raise ApiError(problem, "timeout" if found.state in _PENDING_BLOCK_STATES else found.state)

    async def _wait(self, sent: AddressShape, wanted: str, wait_ms: int | None) -> AddressShape:
        if wait_ms is None:
            return sent
        path = _target(sent.name, sent.owner)
        found = await self._session.watch(
            sent, path, while_=lambda latest: latest.state in _PENDING_STATES, within_ms=wait_ms
        )
        if (found.state, found.instance_id) == (wanted, sent.instance_id):
            return found
        problem = f"address {found.name} is {found.state}: {found.message or 'a later request may have changed it'}"
        raise ApiError(problem, "timeout" if found.state in _PENDING_STATES else found.state)


def _target(name: str, owner: str | None, *action: str) -> str:
    return target_of(path_of("addresses", name, *action), {"owner": owner})
