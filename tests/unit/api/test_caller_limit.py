"""One caller cannot take the others' places, and the command line waits for a place of its own."""

import asyncio
import contextlib
from types import SimpleNamespace

import httpx
import pytest
from starlette.responses import JSONResponse

from bettercompute.api import bounds
from bettercompute.api.auth import Principal, Role
from bettercompute.api_access import http_client
from bettercompute.cli import client
from bettercompute.errors import Unavailable
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.server.http import HttpServer, listen


class Api:
    """The limits in front of `/v1/wait`, which waits for `leave`. So does the lookup of an unknown token."""

    def __init__(self):
        self.leave, self.waiting, self.served = asyncio.Event(), asyncio.Semaphore(0), []
        self.app = bounds.RequestLimitsMiddleware(self.route, admit=self.admit)
        self.http = httpx.AsyncClient(transport=httpx.ASGITransport(app=self.app), base_url="http://api.test")

    async def admit(self, authorization):
        if authorization == "Bearer unknown":
            await self.wait()
            raise refuse(Reason.UNAUTHENTICATED, "this token is not known")
        return Principal(name=authorization.removeprefix("Bearer "), role=Role.VIEWER)

    async def route(self, scope, receive, send):
        if scope["path"] == "/v1/wait":
            await self.wait()
        self.served.append(scope["method"])
        await JSONResponse({})(scope, receive, send)

    async def wait(self):
        self.waiting.release()
        await self.leave.wait()

    def get(self, path, *, who):
        return asyncio.create_task(self.http.get(path, headers={"authorization": f"Bearer {who}"}))

    async def hold(self, count, *, who):
        requests = [self.get("/v1/wait", who=who) for _ in range(count)]
        for _ in requests:
            await self.waiting.acquire()
        return requests


async def test_a_caller_with_200_waiting_requests_gets_429_and_another_is_answered_meanwhile():
    api = Api()
    held = await api.hold(128, who="greedy")
    for answer in await asyncio.gather(*(api.get("/v1/wait", who="greedy") for _ in range(72))):
        assert (answer.status_code, answer.headers["retry-after"]) == (429, "1")
        assert answer.json()["reason"] == "rate-limited"
    assert (await api.get("/v1/nodes", who="other")).status_code == 200
    assert not any(request.done() for request in held)
    api.leave.set()
    assert {answer.status_code for answer in await asyncio.gather(*held)} == {200}
    assert (await api.get("/v1/nodes", who="greedy")).status_code == 200


async def test_callers_without_a_valid_token_hold_no_place(monkeypatch):
    monkeypatch.setattr(bounds, "REQUESTS_MAX", 2)
    api = Api()
    held = await api.hold(5, who="unknown")
    assert (await api.get("/v1/nodes", who="other")).status_code == 200
    api.leave.set()
    assert {answer.status_code for answer in await asyncio.gather(*held)} == {401}


async def test_the_command_line_repeats_a_limited_request_until_its_timeout(monkeypatch):
    monkeypatch.setattr(bounds, "CALLER_REQUESTS_MAX", 1)
    api, loop, pauses = Api(), asyncio.get_running_loop(), []
    [held] = await api.hold(1, who="greedy")

    async def free_the_place():
        api.leave.set()
        await held

    def sleep(pause_s):
        pauses.append(pause_s)
        if len(pauses) == client.REQUEST_TIMEOUT_S + 2:
            asyncio.run_coroutine_threadsafe(free_the_place(), loop).result()

    monkeypatch.setattr(http_client, "time", SimpleNamespace(sleep=sleep, monotonic=lambda: sum(pauses)))
    server = HttpServer(api.app, listener=listen("127.0.0.1", 0, purpose="api"))
    try:
        with contextlib.closing(client.ApiClient(address=server.url, token="greedy")) as command_line:
            with pytest.raises(Unavailable, match="the limit for one caller"):
                await asyncio.to_thread(command_line.post, "/v1/commands", {}, retry_s=0)
            assert await asyncio.to_thread(command_line.post, "/v1/commands", {}) == {}
    finally:
        await server.stop()
    assert api.served == ["GET", "POST"]
