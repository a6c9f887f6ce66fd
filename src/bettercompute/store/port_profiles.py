"""Port profiles: the HTTP requests that reconfigure the switch port of a bare-metal machine.

A profile has requests for two directions: to the boot network, and back to the tenant's network. The requests are
templates, which each machine fills in with its *variables*.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass

from bettercompute.metal.port_requests import PortRequest
from bettercompute.store.database import Queries, Row, Transaction

__all__ = ["PortProfile", "delete", "get_many", "page", "put", "rented", "users"]


@dataclass(frozen=True, slots=True, kw_only=True)
class PortProfile:
    """The requests for both directions, each list in the order of sending."""

    name: str
    to_boot: Sequence[PortRequest]
    to_tenant: Sequence[PortRequest]

    @property
    def requests(self) -> list[PortRequest]:
        """The requests of both directions."""
        return [*self.to_boot, *self.to_tenant]


async def get_many(queries: Queries, *, names: Sequence[str]) -> dict[str, PortProfile]:
    """Return those of the named profiles that exist, by name."""
    return {row["name"]: _profile(row) for row in await queries.fetch("port_profiles.get_many", names=list(names))}


async def page(queries: Queries, *, after: str, page_size: int) -> list[PortProfile]:
    """Return the next profiles after the name `after`."""
    return [_profile(row) for row in await queries.fetch("port_profiles.page", after=after, page_size=page_size)]


async def put(transaction: Transaction, profile: PortProfile, *, updated_by: str) -> None:
    """Store a profile, in place of one with its name."""
    await transaction.execute(
        "port_profiles.put",
        name=profile.name,
        to_boot=json.dumps([asdict(request) for request in profile.to_boot]),
        to_tenant=json.dumps([asdict(request) for request in profile.to_tenant]),
        updated_by=updated_by,
    )


async def delete(transaction: Transaction, *, name: str) -> None:
    """Remove a profile."""
    await transaction.execute("port_profiles.delete", name=name)


async def users(queries: Queries, *, name: str, limit: int) -> list[str]:
    """Return up to `limit` machines that use a profile."""
    return [row["name"] for row in await queries.fetch("port_profiles.users", name=name, limit=limit)]


async def rented(queries: Queries, *, name: str) -> list[tuple[str, str, dict[str, str]]]:
    """Return the tenant, the site and the variables of the rented machines that use a profile."""
    rows = await queries.fetch("port_profiles.rented", name=name)
    return [(row["tenant"], row["site"], json.loads(row["variables"])) for row in rows]


def _profile(row: Row) -> PortProfile:
    to_boot = [PortRequest.of(request) for request in json.loads(row["to_boot"])]
    to_tenant = [PortRequest.of(request) for request in json.loads(row["to_tenant"])]
    return PortProfile(name=row["name"], to_boot=to_boot, to_tenant=to_tenant)
