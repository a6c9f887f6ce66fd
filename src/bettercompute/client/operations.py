"""`client.operations`."""

from __future__ import annotations

from bettercompute.client.api_error import ApiError
from bettercompute.client.area import Area, call
from bettercompute.client.session import Session, Transport, path_of
from bettercompute.client.units import Duration, in_ms
from bettercompute.models.operations import OperationShape

__all__ = ["Operations"]


class Operations(Area[Transport]):
    """Long-running requests, each identified by the `operation_id` in its response."""

    @call
    async def get(self, operation_id: str) -> OperationShape:
        """Return the progress of a request."""
        return await self._session.get(OperationShape, path_of("operations", operation_id))

    @call
    async def wait(self, operation_id: str, timeout: Duration) -> OperationShape:
        """Return an operation when it has succeeded. Otherwise the error's `reason` is its state, or `timeout`."""
        return await succeeded(self._session, operation_id, in_ms(timeout) or 0)


async def succeeded(session: Session[Transport], operation_id: str, wait_ms: int) -> OperationShape:
    """Wait for an operation, as `Operations.wait` does."""
    path = path_of("operations", operation_id)
    found = await session.get(OperationShape, path)
    found = await session.watch(found, path, while_=lambda latest: latest.state == "running", within_ms=wait_ms)
    if found.state == "succeeded":
        return found
    problem = f"the operation on {found.subject} is {found.state}: {found.message or found.reason}"
    raise ApiError(problem.rstrip(": "), "timeout" if found.state == "running" else found.state)
