"""`client.machines`."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from typing import Any, Literal

from bettercompute.client.area import Area, call, listing
from bettercompute.client.session import Transport, given, path_of
from bettercompute.models.machines import (
    AddAnswer,
    BmcCommand,
    ConfirmAnswer,
    ErasureShape,
    MachineDetails,
    MachineRolloutAnswer,
    MachineShape,
)

__all__ = ["Machines"]


class Machines(Area[Transport]):
    """Bare metal."""

    @call
    async def add(self, /, name: str, *, mac: str | None = None, **fields: Any) -> AddAnswer:
        """Add a machine, or update it. `fields` are the others of `MachineEntry`."""
        return await self._session.once(AddAnswer, "/v1/machines", {"machines": [given(name=name, mac=mac, **fields)]})

    @listing
    def list(
        self, *, selector: str | None = None, site: str | None = None, state: str | None = None
    ) -> AsyncGenerator[MachineShape]:
        """List machines by name."""
        return self._session.pages(MachineShape, "/v1/machines", selector=selector, site=site, state=state)

    @call
    async def get(self, name: str) -> MachineDetails:
        """Return a machine with its hardware."""
        return await self._session.get(MachineDetails, path_of("machines", name))

    @call
    async def confirm(self, /, machines: Sequence[str], **fields: Any) -> ConfirmAnswer:
        """Record whose data machines hold after a restore. `fields` are the others of `ConfirmRequest`."""
        return await self._session.once(ConfirmAnswer, "/v1/machine-confirmations", given(machines=machines, **fields))

    @call
    async def power(
        self, /, name: str, action: Literal["status", "on", "off", "soft-off", "cycle"], **fields: Any
    ) -> BmcCommand:
        """Send a command to a machine's BMC. `fields` are the others of `PowerRequest`."""
        return await self._session.once(BmcCommand, path_of("machines", name, "power"), given(action=action, **fields))

    @call
    async def roll_out(
        self,
        /,
        action: Literal["inspect", "deploy", "wipe"],
        machines: Sequence[str] | None = None,
        *,
        idempotency_key: str | None = None,
        **fields: Any,
    ) -> MachineRolloutAnswer:
        """Start a rollout on machines, which `rollouts.wait` follows. `fields` are those of `NewMachineRollout`."""
        body = given(action=action, machines=machines, **fields)
        return await self._session.once(MachineRolloutAnswer, "/v1/rollouts/machines", body, key=idempotency_key)

    @listing
    def erasures(self, name: str) -> AsyncGenerator[ErasureShape]:
        """List the wipes of a machine."""
        return self._session.pages(ErasureShape, path_of("machines", name, "erasures"))

    @call
    async def remove(self, name: str) -> None:
        """Forget a machine, if there is one of this name."""
        await self._session.remove(path_of("machines", name))
