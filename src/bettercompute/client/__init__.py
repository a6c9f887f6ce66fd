"""The Python client of the HTTP API, synchronous and asynchronous. See docs/integrate/client.md."""

from bettercompute.client.api_error import ApiError
from bettercompute.client.clients import AsyncClient, Client
from bettercompute.client.script_result import ScriptResult

__all__ = ["ApiError", "AsyncClient", "Client", "ScriptResult"]
