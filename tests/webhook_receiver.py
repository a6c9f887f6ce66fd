"""A receiver of webhooks on loopback, which a test can make misbehave."""

import http.server
import json
import threading
from dataclasses import dataclass

from standardwebhooks import Webhook

from bettercompute.store import outbox
from bettercompute.system import system_world

IDS = system_world().ids


@dataclass(frozen=True)
class Request:
    path: str
    headers: dict
    body: bytes
    port: int

    @property
    def json(self):
        return json.loads(self.body)

    def verify(self, secret):
        """Return the body, if PyPI's library accepts its signature."""
        return Webhook(secret).verify(self.body, self.headers)


class _Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self):
        body = self.rfile.read(int(self.headers["content-length"]))
        request = Request(self.path, dict(self.headers), body, self.client_address[1])
        self.server.requests.append(request)
        status = self.server.answer(request, self)
        if status is None:
            self.close_connection = True
        else:
            self.wfile.write(f"HTTP/1.1 {status} X\r\ncontent-length: 0\r\n\r\n".encode())

    def log_message(self, *_):
        pass


class Receiver(http.server.ThreadingHTTPServer):
    """`answer` returns a status, or writes to the handler itself and returns None, which closes the connection."""

    def __init__(self, answer=lambda *_: 200, *, port=0, tls=None):
        super().__init__(("127.0.0.1", port), _Handler)
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.answer = answer
        self.requests = []
        self.closing = threading.Event()
        self.url = f"http://127.0.0.1:{self.server_port}"

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()
        return self

    def __exit__(self, *_):
        self.closing.set()
        self.shutdown()
        self.server_close()

    def handle_error(self, *_):
        """Say nothing: the sender drops connections on purpose."""

    @property
    def positions(self):
        return [request.json["position"] for request in list(self.requests)]


async def publish(database, count=1, *, event_type="node.locked", **payload):
    """Add events to the stream."""
    events = [outbox.NewEvent(id=IDS.uuid7(), type=event_type, node_id="n1", payload=payload) for _ in range(count)]
    async with database.transaction() as transaction:
        await outbox.publish(transaction, events)
    while await outbox.assign_positions(database):
        pass
