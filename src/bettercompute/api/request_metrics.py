"""Count and time the API's requests by route template, so that callers cannot create new label values."""

from __future__ import annotations

import time
from collections.abc import Sequence
from http import HTTPStatus
from typing import Final

from prometheus_client import CollectorRegistry, Counter, Histogram
from starlette.routing import BaseRoute, Route
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from bettercompute import telemetry
from bettercompute.api import openstack
from bettercompute.api.bounds import NESTED

__all__ = ["RequestMetrics", "RequestMetricsMiddleware"]

# The console's files, and every request that no route takes.
_OTHER: Final = "other"
_SECONDS_BUCKETS: Final = (0.005, 0.025, 0.1, 0.25, 1, 2.5, 10)


class RequestMetrics:
    """The metrics of one application. They have their own registry, because one process may run two applications."""

    def __init__(self) -> None:
        self.registry = CollectorRegistry()
        self.requests = Counter(
            telemetry.METRIC_API_REQUESTS, "Answered HTTP requests.", ("route", "status"), registry=self.registry
        )
        self.seconds = Histogram(
            telemetry.METRIC_API_SECONDS,
            "Time until the answer begins, without requests that ask to wait (`wait_ms`).",
            ("route",),
            buckets=_SECONDS_BUCKETS,
            registry=self.registry,
        )


class RequestMetricsMiddleware:
    """The ASGI middleware. It finds the route itself, because a refused request never reaches the router."""

    def __init__(self, app: ASGIApp, *, metrics: RequestMetrics, routes: Sequence[BaseRoute]) -> None:
        self._app = app
        self._metrics = metrics
        self._routes = [route for route in routes if isinstance(route, Route)]

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Record a request when its answer begins, so that a stream of events does not count as slow."""
        # `NESTED` marks a call that a route makes to this API. Only the outer request is counted.
        if scope["type"] != "http" or scope.get(NESTED):
            await self._app(scope, receive, send)
            return
        began_s = time.monotonic()
        is_answered = False

        async def recording_send(message: Message) -> None:
            nonlocal is_answered
            if message["type"] == "http.response.start":
                is_answered = True
                self._record(scope, status=message["status"], seconds=time.monotonic() - began_s)
            await send(message)

        try:
            await self._app(scope, receive, recording_send)
        except Exception:
            # An outer middleware sends the 500 for an unexpected error, so `recording_send` never sees it.
            if not is_answered:
                self._record(scope, status=HTTPStatus.INTERNAL_SERVER_ERROR, seconds=time.monotonic() - began_s)
            raise

    def _record(self, scope: Scope, *, status: int, seconds: float) -> None:
        route = self._route_template(scope)
        self._metrics.requests.labels(route, int(status)).inc()
        is_long_poll = b"wait_ms=" in scope["query_string"]
        if not is_long_poll:
            self._metrics.seconds.labels(route).observe(seconds)

    def _route_template(self, scope: Scope) -> str:
        prefix, path, routes = "", scope["path"], self._routes
        if openstack.is_openstack_request(scope):
            prefix, path, routes = openstack.PREFIX, path.rstrip("/"), openstack.routes(scope)
        for route in routes:
            if scope["method"] in (route.methods or ()) and route.path_regex.match(path.removeprefix(prefix)):
                return prefix + route.path_format
        return _OTHER
