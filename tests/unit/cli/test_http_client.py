"""The command line's HTTP client against a real server of the standard library."""

import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

import pytest

from bettercompute.api_access import http_client
from bettercompute.api_access.http_client import HttpClient, HttpError


class Echo(BaseHTTPRequestHandler):
    """Tells of each request what came, and hangs up after those to `/last`."""

    protocol_version = "HTTP/1.1"

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        self.server.seen.append((self.client_address[1], self.path, self.headers["authorization"], body))
        if self.path.endswith("/half"):
            self.send_response(200)
            self.send_header("content-length", "9")
            self.end_headers()
            self.wfile.write(b"{")
            self.close_connection = True
            return
        self.send_response(200 if not self.path.endswith("/no") else 404)
        self.send_header("content-length", "2")
        self.end_headers()
        self.wfile.write(b"{}")
        self.close_connection = self.path.endswith("/last")

    do_GET = do_POST  # noqa: N815 - the name that http.server calls

    def log_message(self, *_: object) -> None:
        """Say nothing."""


@pytest.fixture
def server():
    with ThreadingHTTPServer(("127.0.0.1", 0), Echo) as server:
        server.seen = []
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        client = HttpClient(
            f"http://127.0.0.1:{server.server_port}/api/", headers={"authorization": "Bearer t"}, timeout_s=30
        )
        yield server, client
        client.close()
        server.shutdown()
        thread.join()


def test_a_request_arrives_as_it_was_meant(server):
    served, client = server
    answer = client.request("POST", "/x", params={"a": ["ä", "2"], "b": True, "c": 3}, json={"é": None})
    assert (answer.status_code, answer.is_success, answer.json()) == (200, True, {})
    [(_, path, token, body)] = served.seen
    assert (path, token, body) == ("/api/x?a=%C3%A4&a=2&b=true&c=3", "Bearer t", '{"é":null}'.encode())


def test_a_refusal_is_an_answer(server):
    _, client = server
    answer = client.request("GET", "/no")
    assert (answer.status_code, answer.is_success) == (404, False)


def test_a_connection_serves_on_until_the_server_hangs_up(server):
    served, client = server
    for path in ("/1", "/2", "/last", "/4"):
        assert client.request("GET", path).is_success
    ports = [port for port, *_ in served.seen]
    assert ports[0] == ports[1] == ports[2] != ports[3]


def test_a_connection_is_given_up_before_the_api_would_close_it(server, monkeypatch):
    served, client = server
    for now_s in (100, 102, 106):
        monkeypatch.setattr(http_client, "time", SimpleNamespace(monotonic=lambda now_s=now_s: now_s))
        assert client.request("POST", "/x").is_success
    ports = [port for port, *_ in served.seen]
    assert ports[0] == ports[1] != ports[2]


def test_half_an_answer_is_none(server):
    _, client = server
    with pytest.raises(HttpError):
        client.request("GET", "/half")
    assert client.request("GET", "/1").is_success


@pytest.mark.parametrize("value", ["\udcff", float("nan")])
def test_what_no_request_can_carry_is_a_wrong_value(server, value):
    with pytest.raises(ValueError, match=r"surrogates|JSON"):
        server[1].request("POST", "/x", json={"a": value})
    assert server[0].seen == []


def test_a_response_is_closed_at_once_because_its_finalizer_would_swallow_ctrl_c(server):
    _, client = server
    with client.stream("GET", "/1") as response:
        response.read()
    assert response.closed
