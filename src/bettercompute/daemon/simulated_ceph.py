"""A simulated Ceph cluster, for tests, the simulator and the runtime `files`.

It protects a disk no better than Ceph does:

- A key is checked only when an image is opened, so a client whose key was deleted keeps writing. A key works only from
  its IP address.
- Nothing stops two writers. `conflicts` records them.
- A write waits while its link is cut or the cluster is stalled or full. It lands afterwards, however late, unless its
  IP address is blocklisted at that moment.
- A watcher vanishes only 30 seconds after its client has fallen silent, and returns with the link.

A *watcher* is a client that Ceph lists as having an image open. A write *lands* when it is applied to the image.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, Literal, TypeAlias

from bettercompute.world import Clock

__all__: list[str] = []

WATCH_MS: Final = 30_000
_TIME_LIMIT_MS: Final = 20_000
_POLL_S: Final = 0.25

Answer: TypeAlias = Literal["answers", "refused", "key_refused", "silent"]
Written: TypeAlias = Literal["acknowledged", "waits", "refused"]


@dataclass(kw_only=True)
class Image:
    """An RBD image. Its content is a few lines of text, to which each write appends."""

    image_id: str
    size_bytes: int
    content: bytes = b""
    snapshots: dict[str, bytes] = field(default_factory=dict)
    snapshot_numbers: dict[str, int] = field(default_factory=dict)
    note: str = ""
    """The metadata in which a host records the progress of a revert."""
    writes: int = 0
    """How many writes of guests have landed."""


@dataclass(kw_only=True)
class User:
    """A Ceph user, whose key opens one image from one IP address."""

    key: str
    address: str
    pool: str
    image: str
    image_id: str


@dataclass(kw_only=True)
class Client:
    """A guest's connection to an image."""

    image: str
    address: str
    known_writes: int
    """The image's `writes` when this guest last opened or wrote to it. A higher count there shows a second writer."""
    waiting: list[bytes] = field(default_factory=list)
    """The writes that have not landed yet."""
    silent_since_ms: int | None = None
    ended: bool = False
    """Its process is gone, and Ceph has not noticed."""
    renewed_ms: int | None = None
    """For a guest of the runtime `files`, which has no process: when its host last reported it alive."""


@dataclass(kw_only=True)
class CephState:
    """The cluster's content, and the faults that are injected into it."""

    images: dict[str, Image] = field(default_factory=dict)
    users: dict[str, User] = field(default_factory=dict)
    probes: dict[str, User] = field(default_factory=dict)
    """The users with which hosts test their access to a pool. Their images are not simulated."""
    records: dict[str, dict[str, str]] = field(default_factory=dict)
    """The records of the storage agents, by pool and name."""
    clients: dict[str, Client] = field(default_factory=dict)
    blocklist: dict[str, set[str]] = field(default_factory=dict)
    """The IP addresses that are refused, each with the pools whose storage agents have blocklisted it."""
    cut: set[str] = field(default_factory=set)
    """The IP addresses that cannot reach the cluster."""
    stalled: bool = False
    full: bool = False
    osd_addresses: list[str] = field(default_factory=list)
    """The IP addresses of the nodes that also run OSDs."""
    services: dict[str, list[str]] = field(default_factory=dict)
    """The metadata servers and gateways that Ceph takes to be alive, by IP address."""
    degradation: str = ""
    """Why the cluster cannot spare a server. As in Ceph, a server's return does not end that."""
    conflicts: list[str] = field(default_factory=list)
    """A sentence for each write that would have damaged a real file system."""
    ids: int = 0
    """How many ids `new_id` has given out."""
    now_ms: int = 0

    def new_id(self) -> str:
        """Return a new unique id in hexadecimal digits."""
        self.ids += 1
        return f"{self.ids:012x}"

    def answer(self, image: str, *, user: str, key: str, address: str) -> Answer:
        """Return the outcome of a new connection. As in Ceph, one from another IP address than the key's hangs."""
        found = self.users.get(user)
        if address in self.cut or self.stalled or (found is not None and found.address != address):
            return "silent"
        if found is None or found.key != key:
            return "key_refused"
        if address in self.blocklist or image not in self.images:
            return "refused"
        return "answers" if found.image_id == self.images[image].image_id else "refused"

    def open(self, client: str, image: str, *, address: str) -> None:
        """Connect a guest whose key `answer` has accepted."""
        self.clients[client] = Client(image=image, address=address, known_writes=self.images[image].writes)

    def close(self, client: str, *, notifies_ceph: bool = True) -> None:
        """End a connection, and drop its waiting writes.

        If the client does not notify Ceph, or its link is cut, the watcher stays for a while.
        """
        found = self.clients.pop(client, None)
        if found is not None and (not notifies_ceph or found.address in self.cut):
            found.ended, found.waiting = True, []
            self.clients[f"ended-{self.new_id()}"] = found

    def write(self, client: str, data: bytes) -> Written:
        """Append to the client's image."""
        found = self.clients[client]
        found.waiting.append(data)
        return self._apply_writes(client, found)

    def overwrite(self, image: str, content: bytes) -> None:
        """Copy an OS image or a backup into an image, which no guest should have written yet."""
        if self.images[image].writes:
            self.conflicts.append(f"{image} was filled again after a guest had written to it")
        self.images[image].content = content

    def watchers(self, image: str) -> list[str]:
        """Return the IP addresses of an image's watchers."""
        return [
            client.address for client in self.clients.values() if client.image == image and self._is_watcher(client)
        ]

    def advance(self, now_ms: int) -> None:
        """Let waiting writes land, and watchers time out."""
        self.now_ms = now_ms
        for name, client in list(self.clients.items()):
            is_silent = client.ended or client.address in self.cut
            if not is_silent:
                client.silent_since_ms = None
            elif client.silent_since_ms is None:
                client.silent_since_ms = now_ms
            if client.ended and not self._is_watcher(client):
                del self.clients[name]
            elif client.waiting:
                self._apply_writes(name, client)

    def _is_watcher(self, client: Client) -> bool:
        """Return whether Ceph lists a client. It stops `WATCH_MS` after the client fell silent or was last renewed."""
        timer_starts_ms = [ms for ms in (client.silent_since_ms, client.renewed_ms) if ms]
        has_timed_out = any(self.now_ms - start_ms >= WATCH_MS for start_ms in timer_starts_ms)
        return not has_timed_out and client.address not in self.blocklist

    def _apply_writes(self, name: str, client: Client) -> Written:
        if client.address in self.cut or self.stalled:
            return "waits"
        if client.address in self.blocklist or (image := self.images.get(client.image)) is None:
            client.waiting.clear()
            return "refused"
        if self.full:
            return "waits"
        if image.writes != client.known_writes:
            self.conflicts.append(
                f"{name} at {client.address} wrote to {client.image}, which another guest had changed"
            )
        image.content += b"".join(client.waiting)
        client.known_writes = image.writes = image.writes + 1
        client.waiting.clear()
        return "acknowledged"


class SimulatedCeph:
    """A cluster in memory. It uses no threads and no files, so it runs on virtual time."""

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self.state = CephState()
        self.latency_s: Callable[[], float] = lambda: 0

    async def waits_for(self, condition: Callable[[CephState], object]) -> bool:
        """Simulate a request's latency, and wait for the condition. False: the caller's time limit has passed."""
        until_ms = self.clock.now_ms() + _TIME_LIMIT_MS
        await asyncio.sleep(self.latency_s())
        while True:
            with self.now() as state:
                if condition(state):
                    return True
            if self.clock.now_ms() >= until_ms:
                return False
            await asyncio.sleep(_POLL_S)

    @contextlib.contextmanager
    def now(self) -> Iterator[CephState]:
        """Yield the state at this moment. The block must not await anything."""
        self.state.advance(self.clock.now_ms())
        yield self.state
        self.state.advance(self.clock.now_ms())


class FolderCeph(SimulatedCeph):
    """A cluster in a folder that several processes share."""

    def __init__(self, clock: Clock, folder: Path) -> None:
        super().__init__(clock)
        self._path = folder / "ceph.json"

    @contextlib.contextmanager
    def now(self) -> Iterator[CephState]:
        """Yield the state under a lock, and store it. The file is tiny, so that takes no thread."""
        self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with self._path.with_suffix(".lock").open("a") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            with contextlib.suppress(FileNotFoundError):
                self.state = json.loads(self._path.read_bytes(), object_hook=_decoded)
            with super().now() as state:
                yield state
            temporary = self._path.with_suffix(".new")
            temporary.write_text(json.dumps(self.state, default=_encoded))
            temporary.replace(self._path)


_CLASSES: Final = {kind.__name__: kind for kind in (CephState, Image, User, Client)}


def _encoded(value: object) -> dict[str, Any]:
    if isinstance(value, bytes):
        return {"$bytes": value.decode("latin-1")}
    if isinstance(value, set):
        return {"$set": sorted(value)}
    return {"$class": type(value).__name__, **vars(value)}


def _decoded(fields: dict[str, Any]) -> object:
    if "$bytes" in fields:
        return fields["$bytes"].encode("latin-1")
    if "$set" in fields:
        return set(fields["$set"])
    return _CLASSES[fields.pop("$class")](**fields) if "$class" in fields else fields
