"""A command's requests to Ceph, in a process of their own: a call into librados can hang for ever.

It runs on the Python of the `ceph` program, which has the module `rados`, so it imports nothing of this package. Ceph's
own programs can neither compare and set, nor write to a full pool. Requests and answers are lines of JSON, on the
socket that the argument names. A request's `action` names a method of `_Pool`.

*Records* are the storage agents' shared state: the omap keys of the object `bc_records`. A *data pool* holds an image's
data apart from its header. A *fence* puts a host's IP address on Ceph's blocklist.
"""

from __future__ import annotations

import errno
import importlib
import json
import os
import re
import signal
import socket
import struct
import sys
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any

__all__: list[str] = []

_RECORDS = "bc_records"
# The prefixes of two records of an image: the id of its data pool, and how many of its objects are still to be removed.
_DATA_POOLS = "data-pool/"
_OBJECTS_LEFT = "objects-left/"
_DIRECTORY = "rbd_directory"
_RBD_MIRRORING = "rbd_mirroring"
_RBD_TRASH = "rbd_trash"
# In an entry of RBD's trash, the seventh byte says why the image is there.
_IS_MIGRATING = re.compile(rb".{6}\x02", re.DOTALL)
_SNAPSHOT_KEYS_MAX = 1000
# LIBRADOS_OPERATION_FULL_TRY and LIBRADOS_OPERATION_FULL_FORCE.
_EVEN_IF_FULL = 64 | 128
_REMOVALS_IN_FLIGHT = 32
_REMOVALS_PER_STEP = 1024
# An image's objects have 2 ** order bytes.
_VALID_ORDERS = range(12, 26)
_DEFAULT_ORDER = 22
_STRIPE_COUNT_MAX = 1 << 16
# Reserved for documentation, and with a port and a nonce that no client has.
_UNUSED_ADDRESS = "192.0.2.255:1/1"
_STRING_OR_NON_FINITE = re.compile(rb'("(?:[^"\\]|\\.)*")|-?\b(?:inf|nan)\b')


def _parse_answer(output: bytes) -> Any:
    """Parse a monitor's JSON. Some releases print a pool's read balance as a bare `inf`, which becomes None."""
    try:
        return json.loads(output)
    except json.JSONDecodeError:
        return json.loads(_STRING_OR_NON_FINITE.sub(lambda found: found[1] or b"null", output))


def _encoded(text: str) -> bytes:
    """Return a string as Ceph encodes it."""
    return struct.pack("<I", len(text)) + text.encode()


def _errno(error: Exception) -> int:
    return abs(int(getattr(error, "errno", None) or 0))


class _Ignoring:
    """Like `contextlib.suppress`, but by error number."""

    def __init__(self, *numbers: int) -> None:
        self._numbers = numbers

    def __enter__(self) -> None:
        pass

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> bool:
        return isinstance(error, Exception) and _errno(error) in self._numbers


class _Pool:
    def __init__(self, rados: Any, cluster: Any, pool: Any, name: str) -> None:
        self._rados, self._cluster, self._pool, self._name = rados, cluster, pool, name

    def fsid(self) -> str:
        return str(self._cluster.get_fsid())

    def own_addresses(self) -> str:
        return str(self._cluster.get_addrs())

    def configured_monitors(self) -> str:
        return str(self._cluster.conf_get("mon_host") or "")

    def ask(self, command: dict[str, Any]) -> Any:
        status, output, text = self._cluster.mon_command(json.dumps({**command, "format": "json"}), b"")
        if status:
            raise OSError(-status, text)
        return _parse_answer(output) if output.strip() else None

    def describe(self) -> dict[str, Any]:
        prefixes = ("mon dump", "mon versions", "osd dump", "df", "status")
        answers = {prefix: self.ask({"prefix": prefix}) for prefix in prefixes}
        data_pool = self._default_data_pool()
        quotas = {}
        for name in {self._name, data_pool}:
            with _Ignoring(errno.ENOENT):  # no manager has reported the pool's usage yet
                quotas[name] = self.ask({"prefix": "osd pool get-quota", "pool": name})
        return {**answers, "own": self.own_addresses(), "data pool": data_pool, "quotas": quotas}

    def pools_with_image(self, image_id: str) -> list[str]:
        """Return the pools that have an image's header. Those of CephFS and RGW are left out: they may be down."""
        found = []
        for name in self._cluster.list_pools():
            pool = self._cluster.open_ioctx(name)
            if "rbd" in (pool.application_list() or ["rbd"]):
                with _Ignoring(errno.ENOENT):
                    pool.stat(f"rbd_header.{image_id}")
                    found.append(name)
        return found

    def record_data_pool(self, image_id: str) -> None:
        """Copy the data pool from a new image's header, which its host can forge later."""
        if stated := self._omap_values(f"rbd_header.{image_id}", ["data_pool_id"]).get("data_pool_id"):
            name = _DATA_POOLS + image_id
            self.commit({name: str(int.from_bytes(stated[:8], "little", signed=True))}, {name: ""})

    def data_of(self, image_id: str) -> dict[str, str]:
        """Return the pool with an image's data and snapshots and, if that is a data pool, the prefix there."""
        number = self.read([_DATA_POOLS + image_id]).get(_DATA_POOLS + image_id)
        if number is None:
            return {"pool": self._name, "prefix": ""}
        prefix = f"rbd_data.{self._cluster.pool_lookup(self._name)}.{image_id}."
        # The name is empty if the data pool was deleted.
        return {"pool": self._cluster.pool_reverse_lookup(int(number)) or "", "prefix": prefix}

    def users(self) -> dict[str, str]:
        """Return the OSD capabilities of each of our Ceph users."""
        entries = self.ask({"prefix": "auth ls"})["auth_dump"]
        return {entry["entity"]: entry["caps"].get("osd", "") for entry in entries if ".bc-" in entry["entity"]}

    def read(self, names: list[str]) -> dict[str, str]:
        return {name: value.decode() for name, value in self._omap_values(_RECORDS, names).items()}

    def scan(self, prefix: str, after: str, limit: int) -> dict[str, str]:
        return {name: value.decode() for name, value in self._omap_range(_RECORDS, prefix, after, limit).items()}

    def commit(self, changes: dict[str, str], expected: dict[str, str]) -> bool:
        """Write `changes` atomically if the records match `expected`, and return whether they did.

        An empty text stands for an absent record: it deletes one in `changes`, and requires none in `expected`.
        """
        to_set = {name: text.encode() for name, text in changes.items() if text}
        with self._rados.WriteOpCtx() as operation, _Ignoring(errno.ECANCELED):
            operation.new(0)  # create the object unless it exists
            for name, text in expected.items():
                operation.omap_cmp(name, text)
            self._pool.set_omap(operation, tuple(to_set), tuple(to_set.values()))
            self._pool.remove_omap_keys(operation, tuple(name for name in changes if name not in to_set))
            self._pool.operate_write_op(operation, _RECORDS, flags=_EVEN_IF_FULL)
            return True
        return False  # ECANCELED: a record did not match

    def find_image(self, name: str) -> dict[str, Any]:
        """Look in the directory, which no host can write. `rbd create` writes it first, the header last."""
        entry = self._omap_values(_DIRECTORY, [f"name_{name}"]).get(f"name_{name}", b"")
        image_id = entry[4:].decode()  # Ceph encodes a string after a length of 4 bytes
        header = self._omap_values(f"rbd_header.{image_id}", ["size", "object_prefix"])
        size = header.get("size", b"")[:8]
        prefix = header.get("object_prefix", b"")[4:100].decode(errors="replace")
        return {"id": image_id, "is_whole": bool(size), "size_bytes": int.from_bytes(size, "little"), "prefix": prefix}

    def may_have_dependents(self, image_ids: list[str]) -> list[str]:
        """Return the images for which `find_dependents` is worth its cost."""
        signs = (self._is_migrating, self._is_mirrored, self._may_be_cloned)
        return [image_id for image_id in image_ids if any(sign(image_id) for sign in signs)]

    def find_dependents(self, image_ids: list[str]) -> dict[str, str]:
        """Return why each image must stay, if another image reads from it. No host can write what this relies on."""
        found = dict.fromkeys(filter(self._is_migrating, image_ids), "`rbd migration` has begun: commit or abort it")
        found |= dict.fromkeys(filter(self._is_mirrored, image_ids), "it is mirrored: run `rbd mirror image disable`")
        for pool_name in self._cluster.list_pools():
            for name, parent in self._open(pool_name).list_parents():
                why = f"flatten or remove its clone {name}; without deep-flatten, remove that clone's snapshots too"
                found.update((image_id, why) for image_id in image_ids if _encoded(image_id) in parent)
        return found

    def list_parents(self) -> Iterator[tuple[str, bytes]]:
        """Yield the full name and the encoded parent of each foreign image in all namespaces of the pool."""
        with _Ignoring(errno.EOPNOTSUPP):  # an erasure-coded pool has no omap, and so no headers
            for key in ("", *self._omap_range("rbd_namespace", "name_")):
                self._pool.set_namespace(namespace := key.removeprefix("name_"))
                for image_id, name in self._foreign_images().items():
                    parent = self._omap_values(f"rbd_header.{image_id}", ["parent"]).get("parent", b"")
                    yield "/".join(filter(None, (self._name, namespace, name))), parent

    def remove_images(self, images: list[dict[str, Any]], *, listing_ms: int, removing_ms: int) -> bool:
        """Remove images by their ids, and return whether that has finished. If not, the next call continues.

        A listing finds all objects of an image, whatever a host has named them. But it takes hours in a large pool, and
        cannot be resumed. So if it takes longer than `listing_ms`, the objects are removed by their usual names, for up
        to `removing_ms`.

        The records of their data pools stay. Without its record, a repeated removal would look for an image's
        snapshots in the wrong pool, and remove the snapshots that have the same numbers there.
        """
        prefixes = {self._name: [f"rbd_data.{image['id']}." for image in images]}
        for image in images:
            data = self.data_of(image["id"])
            if data["pool"] and data["prefix"]:
                prefixes.setdefault(data["pool"], []).append(data["prefix"])
            for number in image["snapshots"]:
                with _Ignoring(errno.ENOENT):
                    self._remove_snapshot(data["pool"], number)
        progress_records = self._record_object_counts(images)  # it reads the headers, so it precedes their removal
        self.remove_objects(f"rbd_header.{image['id']}" for image in images)
        is_removed_by_listing = listing_ms > 0 and all(
            self._open(name).remove_by_listing(tuple(pool_prefixes), listing_ms=listing_ms)
            for name, pool_prefixes in prefixes.items()
        )
        if not (is_removed_by_listing or self._remove_by_name(images, removing_ms=removing_ms)):
            return False
        for image in images:
            self._remove_from_directory(image)
        if progress_records:
            self.commit(dict.fromkeys(progress_records, ""), {})  # deletes these records
        return True

    def remove_by_listing(self, prefixes: tuple[str, ...], *, listing_ms: int) -> bool:
        """Remove the objects with these prefixes. Return False if the listing alone has taken `listing_ms`."""
        left_s = listing_ms / 1000

        def matching_names() -> Iterator[str]:
            nonlocal left_s
            asked_at_s = time.monotonic()
            for name in self._object_names():
                left_s -= time.monotonic() - asked_at_s
                if left_s <= 0:
                    return
                if name.startswith(prefixes):
                    yield name
                asked_at_s = time.monotonic()  # after the yield, so that the removals do not count

        self.remove_objects(matching_names())
        return left_s > 0

    def remove_objects(self, names: Iterable[str]) -> None:
        in_flight: deque[Any] = deque()

        def wait_until_in_flight(*, at_most: int) -> None:
            while len(in_flight) > at_most:
                completion = in_flight.popleft()
                completion.wait_for_complete_and_cb()
                if (status := -completion.get_return_value()) not in {0, errno.ENOENT}:
                    raise OSError(status, "an object cannot be removed")

        for name in names:
            with self._rados.WriteOpCtx() as operation:
                operation.remove()
                in_flight.append(self._pool.operate_aio_write_op(operation, name, flags=_EVEN_IF_FULL))
            wait_until_in_flight(at_most=_REMOVALS_IN_FLIGHT)
        wait_until_in_flight(at_most=0)

    def block(self, address: str, seconds: int) -> None:
        self.ask({"prefix": "config-key set", "key": f"bc/fences/{address}/{self._name}", "val": "fenced"})
        self._blocklist("add", f"{address}:0/0", expire=float(seconds))

    def unblock(self, address: str, seconds: int) -> None:
        """Remove this pool's fence from the monitors' config-key store, and unblock the address if it was the last.

        The blocklist is cluster-wide, so each pool that fences an address has its own config key.
        """
        self.ask({"prefix": "config-key rm", "key": f"bc/fences/{address}/{self._name}"})
        list_fences = {"prefix": "config-key dump", "key": f"bc/fences/{address}/"}
        if not self.ask(list_fences):
            self._blocklist("rm", f"{address}:0/0")
            if self.ask(list_fences):  # another pool has fenced the address meanwhile
                self._blocklist("add", f"{address}:0/0", expire=float(seconds))

    def attempt(self, own: tuple[str, str], other_id: str, snapshot: tuple[str, int]) -> list[str]:
        """Try four operations, and return those that this user's key allows.

        `own` is the (pool, object prefix) to write to, `other_id` the image whose header to read, and `snapshot` the
        (pool, number) to remove.
        """
        acts: dict[str, Callable[[], object]] = {
            "write": lambda: self._write_and_remove(*own),
            "read": lambda: self._pool.stat(f"rbd_header.{other_id}"),
            "blocklist": lambda: self._blocklist("add", _UNUSED_ADDRESS, expire=1.0),
            "snapshot": lambda: self._remove_snapshot(*snapshot),
        }
        allowed = []
        for name, act in acts.items():
            with _Ignoring(errno.EPERM, errno.EACCES):
                act()
                allowed.append(name)
        return allowed

    def _open(self, name: str) -> _Pool:
        return _Pool(self._rados, self._cluster, self._cluster.open_ioctx(name), name)

    def _is_migrating(self, image_id: str) -> bool:
        return any(map(_IS_MIGRATING.match, self._omap_values(_RBD_TRASH, [f"id_{image_id}"]).values()))

    def _is_mirrored(self, image_id: str) -> bool:
        """Return whether RBD mirrors an image. Its mirror snapshots would keep its data after a removal by objects."""
        return bool(self._omap_values(_RBD_MIRRORING, [f"image_{image_id}"]))

    def _may_be_cloned(self, image_id: str) -> bool:
        """Return whether a header lists a clone of format 2, has a protected snapshot as format 1 needs, or is odd.

        A host can forge either answer. But a host that hides a clone could as well have overwritten the clone's data.
        """
        header = f"rbd_header.{image_id}"
        try:
            keys = self._omap_range(header, "snap", limit=_SNAPSHOT_KEYS_MAX)
            if len(keys) == _SNAPSHOT_KEYS_MAX or any(key.startswith("snap_children_") for key in keys):
                return True
            hex_numbers = [key[len("snapshot_") :] for key in keys if key.startswith("snapshot_")]
            numbers = [struct.pack("<Q", int(number, 16)) for number in hex_numbers]
            return any(self._pool.execute(header, "rbd", "get_protection_status", each)[1] != b"\0" for each in numbers)
        except (ValueError, struct.error, self._rados.Error):
            return True

    def _foreign_images(self) -> dict[str, str]:
        """Return the names of the images that are not ours by id, also those in RBD's trash.

        Our disks and probes are never clones, whatever their hosts have written into their headers.
        """
        listed = self._omap_range(_DIRECTORY, "id_")
        names = {key[3:]: value[4:].decode(errors="replace") for key, value in listed.items()}
        names |= {key[3:]: f"{key[3:]} (in `rbd trash`)" for key in self._omap_range(_RBD_TRASH, "id_")}
        ours = {json.loads(text).get("imageId") for text in self._omap_range(_RECORDS, "disk/").values()}
        return {key: name for key, name in names.items() if key not in ours and not name.startswith("bc-probe-")}

    def _record_object_counts(self, images: list[dict[str, Any]]) -> list[str]:
        """Record how many objects `_remove_by_name` has to remove of each image. Return the records' names."""
        counts = {
            _OBJECTS_LEFT + image["id"]: self._count_data_objects(image["id"], image["size_bytes"])
            for image in images
            if image["size_bytes"]
        }
        for name, count in counts.items():
            self.commit({name: str(count)}, {name: ""})  # an earlier call's record stays
        return list(counts)

    def _remove_from_directory(self, image: dict[str, Any]) -> None:
        keys = [f"id_{image['id']}"]
        if self.find_image(image["name"])["id"] == image["id"]:  # otherwise the name is gone, or another image's
            self.remove_objects([f"rbd_id.{image['name']}"])
            keys.append(f"name_{image['name']}")
        with self._rados.WriteOpCtx() as operation, _Ignoring(errno.ENOENT):
            self._pool.remove_omap_keys(operation, tuple(keys))
            self._pool.operate_write_op(operation, _DIRECTORY, flags=_EVEN_IF_FULL)

    def _count_data_objects(self, image_id: str, size_bytes: int) -> int:
        """Return how many data objects an image can have. A forged header changes that only within bounds."""
        header = self._omap_values(f"rbd_header.{image_id}", ["order", "stripe_count"])
        order = int.from_bytes(header.get("order", b"")[:1], "little")
        stripe_count = min(int.from_bytes(header.get("stripe_count", b"")[:8], "little"), _STRIPE_COUNT_MAX) or 1
        # A striped image spreads its data over sets of `stripe_count` objects.
        set_bytes = stripe_count << (order if order in _VALID_ORDERS else _DEFAULT_ORDER)
        return (size_bytes + set_bytes - 1) // set_bytes * stripe_count

    def _remove_by_name(self, images: list[dict[str, Any]], *, removing_ms: int) -> bool:
        """Remove each image's objects from its end, and record how many are left. Return whether all are gone."""
        deadline_s = time.monotonic() + removing_ms / 1000
        is_late = False
        for image in images:
            prefix = f"rbd_data.{image['id']}."
            record = _OBJECTS_LEFT + image["id"]
            data = self.data_of(image["id"])
            self.remove_objects(prefix + suffix for suffix in image["suffixes"])
            if not data["pool"]:  # it was deleted
                continue
            data_pool, data_prefix = self._open(data["pool"]), data["prefix"] or prefix
            # The record is missing if another agent has finished meanwhile.
            left = int(self.read([record]).get(record, 0))
            while left:
                if is_late:
                    return False
                numbers = range(max(left - _REMOVALS_PER_STEP, 0), left)
                data_pool.remove_objects(f"{data_prefix}{number:016x}" for number in numbers)
                left = numbers.start
                self.commit({record: str(left)}, {})
                is_late = time.monotonic() >= deadline_s
        return True

    def _object_names(self) -> Iterator[str]:
        """Yield the pool's object names, but only those in UTF-8.

        A host can create an object with any name, and a decoding error would keep all disks from being removed.
        """
        listing = self._pool.list_objects()
        while True:
            try:
                yield next(listing).key
            except UnicodeDecodeError:
                continue
            except StopIteration:
                return

    def _default_data_pool(self) -> str:
        """Return where new images keep their data. A wrong name fails `rbd create`, but must not stop a fence."""
        key = "metadata_conf_rbd_default_data_pool"
        pool_setting = self._omap_values("rbd_info", [key]).get(key, b"").decode()
        name = pool_setting or self._cluster.conf_get("rbd_default_data_pool")
        return str(name) if name and self._cluster.pool_exists(name) else self._name

    def _write_and_remove(self, pool_name: str, prefix: str) -> None:
        pool = self._cluster.open_ioctx(pool_name)
        pool.write_full(f"{prefix}.check", b"check")
        pool.remove_object(f"{prefix}.check")

    def _remove_snapshot(self, pool_name: str, number: int) -> None:
        self._cluster.open_ioctx(pool_name).remove_self_managed_snap(number)

    def _blocklist(self, verb: str, address: str, **options: float) -> None:
        self.ask({"prefix": "osd blocklist", "blocklistop": verb, "addr": address, **options})

    def _omap_range(self, object_name: str, prefix: str, after: str = "", limit: int = 1 << 30) -> dict[str, bytes]:
        found: dict[str, bytes] = {}
        # An OSD may return fewer than were asked for.
        while len(found) < limit:
            page = {}
            with self._rados.ReadOpCtx() as operation, _Ignoring(errno.ENOENT):
                values, _ = self._pool.get_omap_vals(operation, after, prefix, limit - len(found))
                self._pool.operate_read_op(operation, object_name)
                page = dict(values)
            if not page:
                break
            found.update(page)
            after = max(page)
        return found

    def _omap_values(self, object_name: str, keys: list[str]) -> dict[str, bytes]:
        with self._rados.ReadOpCtx() as operation, _Ignoring(errno.ENOENT):
            values, _ = self._pool.get_omap_vals_by_keys(operation, tuple(keys))
            self._pool.operate_read_op(operation, object_name)
            return dict(values)
        return {}


def _answer(request: dict[str, Any], clusters: dict[str, Any]) -> dict[str, Any]:
    """Run a request and return its answer. `clusters` caches the connection of each user."""
    stage = "library"
    try:
        rados = importlib.import_module("rados")
        if (cluster := clusters.get(request["user"])) is None:
            stage = "config"
            settings = {"log_file": "", "admin_socket": "", **request["settings"]}
            cluster = rados.Rados(conffile=request["config"], rados_id=request["user"], conf=settings)
            stage = "connect"
            cluster.connect()
            clusters[request["user"]] = cluster
        stage = "pool"
        pool = cluster.open_ioctx(request["pool"])
        stage = "action"
        method = getattr(_Pool(rados, cluster, pool, request["pool"]), request["action"])
        return {"value": method(**request["arguments"])}
    except Exception as error:  # noqa: BLE001 - bcd explains it
        return {"stage": stage, "errno": _errno(error), "error": str(error)}


def _serve(peer: socket.socket) -> None:
    clusters: dict[str, Any] = {}
    # Nothing handles the signal, so it ends the process also inside a call that hangs.
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    for line in peer.makefile("rb"):
        request = json.loads(line)
        signal.setitimer(signal.ITIMER_REAL, request["timeout_ms"] / 1000)
        answer = _answer(request, clusters)
        signal.setitimer(signal.ITIMER_REAL, 0)
        peer.sendall(json.dumps(answer).encode() + b"\n")
    # librados's threads still run, and can crash while a normal exit frees what they use. `ceph` exits this way too.
    os._exit(0)


if __name__ == "__main__":
    _serve(socket.socket(fileno=int(sys.argv[1])))
