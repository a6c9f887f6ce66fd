"""NATS JetStream as a queue of commands: a work queue in files, and for each node a connection and a durable consumer.

As with us, connections are mutual TLS, a command is published and confirmed, and it has ended when its node holds the
confirmation of its ack. Unlike ours it is not signed, has no result, and is not synced to disk before it is confirmed.
The client is the least that the protocol needs, so that the load generator takes little from the server's cores.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import ssl
import time
from collections.abc import AsyncIterator, Callable
from typing import cast

from bench.commands import INSERT_ROWS, WAIT_S
from bench.measure import Figures, Meter
from bench.peers.sandbox import Sandbox, Server, free_port, program
from bettercompute.pki import keyfiles
from bettercompute.pki.keyfiles import KeyFolder
from bettercompute.services.pki_setup import GATEWAY
from bettercompute.transport.streams import TlsIdentity

__all__ = ["JetStream", "jetstream"]

# About the size of one of our commands without its signature.
COMMAND = bytes(256)


class _Connection(asyncio.Protocol):
    """A client that subscribes to its own subject, and names that subject for every reply."""

    def __init__(self, subject: str, *, on_message: Callable[[_Connection, bytes, bytes], None]) -> None:
        self.subject = subject.encode()
        self.greeted = asyncio.Event()
        self.transport: asyncio.Transport
        self._on_message = on_message
        self._buffer = b""

    def request(self, *subjects: bytes, payload: bytes = b"") -> None:
        """Publish the payload to each subject."""
        rest = b" %b %d\r\n%b\r\n" % (self.subject, len(payload), payload)
        self.transport.write(b"".join([b"PUB " + subject + rest for subject in subjects]))

    def data_received(self, data: bytes) -> None:
        buffer, start = self._buffer + data, 0
        while (end := buffer.find(b"\r\n", start)) >= 0:
            words = buffer[start:end].split()
            if words[0] == b"MSG":  # subject, subscription, perhaps a subject for the reply, and size
                payload_start, end = end + 2, end + 2 + int(words[-1])
                if end + 2 > len(buffer):
                    break
                self._on_message(self, words[3] if len(words) == 5 else b"", buffer[payload_start:end])
            elif words[0] == b"PING":
                self.transport.write(b"PONG\r\n")
            elif words[0] in (b"INFO", b"PONG"):
                self.greeted.set()
            else:
                raise ConnectionError(f"NATS says {buffer[start:end]!r}")
            start = end + 2
        self._buffer = buffer[start:]

    async def open(self, port: int, tls: ssl.SSLContext) -> None:
        """Connect and subscribe. The server greets in plain text, before the handshake."""
        loop = asyncio.get_running_loop()
        plain, _ = await loop.create_connection(lambda: self, "127.0.0.1", port)
        await self.greeted.wait()
        self.greeted.clear()
        self.transport = cast("asyncio.Transport", await loop.start_tls(plain, self, tls, server_hostname="localhost"))
        self.transport.write(b'CONNECT {"verbose":false}\r\nSUB %b 1\r\nPING\r\n' % self.subject)
        await self.greeted.wait()


class JetStream:
    """The operator and the nodes of one server."""

    def __init__(self, server: Server, *, nodes: int) -> None:
        self._server = server
        self._replies: asyncio.Queue[bytes] = asyncio.Queue()
        self._operator = _Connection("operator", on_message=lambda _, __, reply: self._replies.put_nowait(reply))
        self._nodes = [_Connection(f"node.{number}", on_message=self._play_node) for number in range(nodes)]
        self._open = 0
        self._all_ended = asyncio.Event()

    async def saturated(self, *, count: int) -> Figures:
        """Publish as we enqueue: one command for each of many nodes at once, and the next when those are confirmed."""
        meters = {"cpu_us": Meter(self._server.process.pid), "bench_cpu_us": Meter(os.getpid())}
        before = {name: meter.read().cpu_s for name, meter in meters.items()}
        subjects = [b"commands." + self._nodes[number % len(self._nodes)].subject for number in range(count)]
        at_once = min(INSERT_ROWS, len(self._nodes))
        self._open = count
        self._all_ended.clear()
        began = time.perf_counter()
        async with asyncio.timeout(WAIT_S):
            for start in range(0, count, at_once):
                await self._ask(*subjects[start : start + at_once], payload=COMMAND)
            await self._all_ended.wait()
        took_s = time.perf_counter() - began
        spent = {name: (meter.read().cpu_s - before[name]) * 1e6 / count for name, meter in meters.items()}
        return {"per_s": count / took_s, **spent}

    async def connect(self, port: int, tls: ssl.SSLContext, connections: contextlib.ExitStack) -> None:
        """Connect everybody, and create the stream and its consumers."""
        for connection in (self._operator, *self._nodes):
            await connection.open(port, tls)
            connections.callback(connection.transport.abort)
        # A work queue forgets what is acked. With 500 consumers it is nearly twice as fast as the default retention.
        stream = {"name": "commands", "subjects": ["commands.>"], "storage": "file", "retention": "workqueue"}
        await self._ask(b"$JS.API.STREAM.CREATE.commands", payload=json.dumps(stream).encode())
        for number, node in enumerate(self._nodes):
            consumer = {
                "durable_name": f"node-{number}",
                "filter_subject": f"commands.{node.subject.decode()}",
                "deliver_subject": node.subject.decode(),
                "ack_policy": "explicit",
            }
            request = json.dumps({"stream_name": "commands", "config": consumer}).encode()
            await self._ask(b"$JS.API.CONSUMER.DURABLE.CREATE.commands.node-%d" % number, payload=request)

    async def _ask(self, *subjects: bytes, payload: bytes) -> None:
        self._operator.request(*subjects, payload=payload)
        for _ in subjects:
            if b'"error"' in (reply := await self._replies.get()):
                raise SystemExit(f"JetStream refuses: {reply.decode()}")

    def _play_node(self, node: _Connection, reply_to: bytes, _payload: bytes) -> None:
        """Ack a command, or count the confirmation of an ack."""
        if reply_to:
            node.request(reply_to)
            return
        self._open -= 1
        if not self._open:
            self._all_ended.set()


@contextlib.asynccontextmanager
async def jetstream(box: Sandbox, *, nodes: int, keys: KeyFolder, identity: TlsIdentity) -> AsyncIterator[JetStream]:
    """Start a server with the certificate of our gateway, and connect nodes that have `identity`."""
    port, config, client = free_port(), box.folder / "nats.conf", box.folder / "node.pem"
    files = {"cert_file": f"{GATEWAY}.pem", "key_file": f"{GATEWAY}.key", "ca_file": f"{keyfiles.NODE_CA}.pem"}
    settings = {
        "listen": f"127.0.0.1:{port}",
        "jetstream": {"store_dir": str(box.folder)},
        "tls": {"verify": True, **{setting: str(keys.path(name)) for setting, name in files.items()}},
    }
    config.write_text(json.dumps(settings, indent=2), encoding="utf-8")
    client.write_bytes(identity.certificate_chain_pem + identity.private_key_pem)
    tls = ssl.create_default_context(cafile=keys.path(f"{keyfiles.SERVING_CA}.pem"))
    tls.load_cert_chain(client)
    server = box.start("nats-server", program("nats-server", debian="nats-server"), "--config", config)
    server.wait_for_port(port)
    peer = JetStream(server, nodes=nodes)
    with contextlib.ExitStack() as connections:
        async with asyncio.timeout(WAIT_S):
            await peer.connect(port, tls, connections)
        yield peer
