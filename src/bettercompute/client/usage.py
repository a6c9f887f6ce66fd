"""`client.usage`."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from datetime import date

from bettercompute.client.area import Area, listing
from bettercompute.client.session import Transport
from bettercompute.models.instances import UsageShape

__all__ = ["Usage"]


class Usage(Area[Transport]):
    """What instances have used, for bills."""

    @listing
    def list(
        self,
        *,
        owner: str | None = None,
        instance: str | None = None,
        since: date | None = None,
        until: date | None = None,
    ) -> AsyncGenerator[UsageShape]:
        """List usage by instance and day (UTC), also of deleted instances. `until` is the day after the last one."""
        query = {"owner": owner, "instance_id": instance, "from": since, "until": until}
        return self._session.pages(UsageShape, "/v1/usage", **query)
