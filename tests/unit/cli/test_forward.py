"""`better-compute forward` as a process, and its ports."""

from __future__ import annotations

import os
import re
import socket
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

import pytest

from bettercompute.cli.forward import Forwarding, parse_forwarding
from bettercompute.errors import Refused
from tests.unit.cli.tunnel_api import PROGRAM, TunnelApi, tunnel_api

BOUND_S = 60


@pytest.mark.parametrize(
    ("text", "meant"),
    [
        ("5432", Forwarding(5432, "127.0.0.1", 5432)),
        ("8080:80", Forwarding(8080, "127.0.0.1", 80)),
        (" 8080:10.0.0.5:80", Forwarding(8080, "10.0.0.5", 80)),
        ("0:db.internal:5432", Forwarding(0, "db.internal", 5432)),
        ("8080:[fd00::1]:80", Forwarding(8080, "fd00::1", 80)),
    ],
)
def test_ports_as_people_write_them(text: str, meant: Forwarding) -> None:
    assert parse_forwarding(text) == meant


@pytest.mark.parametrize(
    "text", ["", "x", "0", "70000", "80:", ":80", "10.0.0.5:80", "1:2:3:4", "8080:fd00::1:80", "-1", "٣"]
)
def test_other_ports_are_refused(text: str) -> None:
    with pytest.raises(Refused, match="write 5432, 8080:80"):
        parse_forwarding(text)


@pytest.fixture(scope="module")
def api() -> Iterator[TunnelApi]:
    with tunnel_api() as served:
        yield served


@contextmanager
def listener(serve: Callable[[socket.socket], None]) -> Iterator[int]:
    """Serve each connection in a thread."""

    def live() -> None:
        while True:
            try:
                connection, _ = sock.accept()
            except OSError:
                return
            threading.Thread(target=serve, args=(connection,), daemon=True).start()

    with socket.create_server(("127.0.0.1", 0)) as sock:
        threading.Thread(target=live, daemon=True).start()
        yield sock.getsockname()[1]
        sock.shutdown(socket.SHUT_RDWR)


@contextmanager
def forwarding(api: TunnelApi, *ports: str) -> Iterator[tuple[list[int], subprocess.Popen[str]]]:
    command = [*PROGRAM, "forward", "web-7", *ports]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, env=api.environment, stdout=pipe, stderr=pipe, text=True) as process:
        try:
            assert process.stdout is not None
            lines = [process.stdout.readline() for _ in ports]
            yield [int(found[1]) for line in lines if (found := re.match(r"127\.0\.0\.1:(\d+) -> ", line))], process
        finally:
            process.terminate()


def test_both_halves_of_a_connection_end_by_themselves(api: TunnelApi) -> None:
    """A server that answers after it has read everything, as `nc -N` and HTTP/1.0 need it."""

    def answer_all(connection: socket.socket) -> None:
        with connection, connection.makefile("rb") as stream:
            connection.sendall(stream.read()[::-1])

    sent = os.urandom(1 << 20) * 5
    with (
        listener(answer_all) as port,
        forwarding(api, f"0:{port}") as ([here], _),
        socket.create_connection(("127.0.0.1", here), timeout=BOUND_S) as client,
        client.makefile("rb") as stream,
    ):
        threading.Thread(target=lambda: (client.sendall(sent), client.shutdown(socket.SHUT_WR))).start()
        assert stream.read() == sent[::-1]


def test_a_refused_connection_ends_alone(api: TunnelApi) -> None:
    def echo(connection: socket.socket) -> None:
        with connection:
            while data := connection.recv(9):
                connection.sendall(data)

    with socket.create_server(("127.0.0.1", 0)) as closed:
        nowhere = closed.getsockname()[1]
    with (
        listener(echo) as port,
        forwarding(api, f"0:{port}", f"0:{nowhere}") as ([good, bad], process),
        socket.create_connection(("127.0.0.1", good), timeout=BOUND_S) as client,
    ):
        client.sendall(b"1")
        assert client.recv(9) == b"1"
        with socket.create_connection(("127.0.0.1", bad), timeout=BOUND_S) as refused, pytest.raises(ConnectionError):
            refused.recv(9)
        assert process.stderr is not None
        assert process.stderr.readline() == f"localhost:{nowhere}: nothing listens there on web-7\n"
        client.sendall(b"2")
        assert client.recv(9) == b"2"


def test_with_an_older_daemon_places_are_left_for_shells(api: TunnelApi) -> None:
    def greet(connection: socket.socket) -> None:
        with connection:
            connection.sendall(b"hi")
            connection.recv(1)

    with listener(greet) as port, forwarding(api, f"0:{port}") as ([here], process), ExitStack() as held:
        clients = []
        for _ in range(12):
            clients.append(held.enter_context(socket.create_connection(("127.0.0.1", here), timeout=BOUND_S)))
            assert clients[-1].recv(9) == b"hi"
        waiting = held.enter_context(socket.create_connection(("127.0.0.1", here), timeout=BOUND_S))
        assert process.stderr.readline().startswith("web-7 accepts 12 connections at once")
        clients[0].close()
        assert waiting.recv(9) == b"hi"


def test_what_cannot_work_is_said_at_once(api: TunnelApi) -> None:
    def refusal(*arguments: str) -> str:
        command = [*PROGRAM, "forward", *arguments]
        ended = subprocess.run(
            command, env=api.environment, capture_output=True, text=True, timeout=BOUND_S, check=False
        )
        assert ended.returncode == 2
        return ended.stderr

    assert refusal("web-8", "80") == "error: there is no node web-8\n"
    assert "proxied has no tunnels: connect it by gRPC if it uses a WebSocket" in refusal("proxied", "80")
    assert "'a..b' is not an address" in refusal("web-7", "80", "--listen", "a..b")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        assert f"127.0.0.1:{port}: another program listens there; use another port, as in 1" in refusal(
            "web-7", str(port)
        )
