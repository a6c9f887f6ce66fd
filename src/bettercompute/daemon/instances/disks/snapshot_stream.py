"""Read the snapshots out of a qcow2 file that a guest is writing to, and build a file with them on another host.

QEMU cannot export a snapshot of an open file, and its tools cannot tell which clusters two snapshots share. But a
snapshot's tables and clusters never change, so they can be read while QEMU runs. The stream has only sizes, positions
and data. The destination host writes all tables itself, so its QEMU never reads a table that another host has made.

The stream of a disk begins with the virtual size of each snapshot. Then come runs of consecutive clusters, each as a
`_RUN` header and the data. A run's `users` is a bit mask: bit N is set if snapshot N has these clusters, and the bit
after the last snapshot's stands for the disk's present state. A run without users ends the stream.

The layout of the files is in QEMU's docs/interop/qcow2.txt. File access blocks, and raises `OSError`.
"""

from __future__ import annotations

import os
import struct
from array import array
from collections.abc import Iterator, Mapping, Sequence
from typing import BinaryIO, Final, NamedTuple

from bettercompute.daemon.instances.disks.snapshot_names import missing_snapshot_error
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.vms.images.image_header import QCOW2_MAGIC

__all__: list[str] = []

CLUSTER_BYTES: Final = 1 << 16
_CLUSTER_BITS: Final = 16
_L2_ENTRIES: Final = CLUSTER_BYTES // 8
_REFCOUNTS_PER_BLOCK: Final = CLUSTER_BYTES // 2
# The mask of the file offset in an L1 or L2 entry, and the entry's flags.
_OFFSET: Final = (1 << 56) - 512  # bits 9 to 55
_ZERO: Final = 1
_COMPRESSED: Final = 1 << 62
_COPIED: Final = 1 << 63  # the refcount is exactly 1
# Magic, version, backing file name (offset, length), cluster bits, disk size, encryption, L1 table (entries, offset),
# refcount table (offset, clusters), snapshots (count, offset), three feature masks, refcount order, header length.
_HEADER: Final = struct.Struct(">4sIQIIQIIQQIIQQQQII")
# L1 table (offset, entries), id length, name length, date (s, ns), VM clock, VM state size, extra data length.
_SNAPSHOT: Final = struct.Struct(">QIHHIIQII")
_SNAPSHOT_EXTRA: Final = struct.Struct(">QQ")  # VM state size, disk size
_L2_TABLE: Final = struct.Struct(f">{_L2_ENTRIES}Q")

# A run's first cluster in the guest's disk, its number of clusters, and its users.
_RUN: Final = struct.Struct(">QBB")
_RUN_CLUSTERS_MAX: Final = 16


class _State(NamedTuple):
    """A snapshot, or the present state."""

    disk_bytes: int
    l1_table: Sequence[int]


def export(file: BinaryIO, names: Sequence[str]) -> Iterator[bytes]:
    """Yield the stream of these snapshots in chunks of about 1 MiB."""
    descriptor = file.fileno()
    # QEMU's writes bypass the page cache, which may still have pages from an earlier migration.
    os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
    states = _states_of(descriptor, names)
    snapshots = states[:-1]
    yield b"".join(snapshot.disk_bytes.to_bytes(8) for snapshot in snapshots)
    for l1_index in range(max(len(snapshot.l1_table) for snapshot in snapshots)):
        tables = [_l2_table(descriptor, state, l1_index) for state in states]
        for index, count, users, offset in _runs(tables):
            data = _read(descriptor, offset, count * CLUSTER_BYTES)
            os.posix_fadvise(descriptor, offset, len(data), os.POSIX_FADV_DONTNEED)
            yield _RUN.pack(l1_index * _L2_ENTRIES + index, count, users) + data
    yield _RUN.pack(0, 0, 0)


def _states_of(descriptor: int, names: Sequence[str]) -> list[_State]:
    """Return the named snapshots in order, and then the present state. Names that end in `_at` are file offsets."""
    fields = _HEADER.unpack(_read(descriptor, 0, _HEADER.size))
    magic, version, backing_at, _, cluster_bits, disk_bytes, _ = fields[:7]
    l1_entries, l1_at, _, _, snapshot_count, record_at, features = fields[7:14]
    if (magic, version, backing_at, cluster_bits, features) != (QCOW2_MAGIC, 3, 0, _CLUSTER_BITS, 0):
        raise _unsupported_error()
    by_name = {}  # each snapshot's virtual size, and the offset and length of its L1 table
    for _ in range(snapshot_count):
        table_at, entries, id_bytes, name_bytes, *_, extra_bytes = _SNAPSHOT.unpack(
            _read(descriptor, record_at, _SNAPSHOT.size)
        )
        _, size_bytes = _SNAPSHOT_EXTRA.unpack(_read(descriptor, record_at + _SNAPSHOT.size, _SNAPSHOT_EXTRA.size))
        name_at = record_at + _SNAPSHOT.size + extra_bytes + id_bytes
        by_name[_read(descriptor, name_at, name_bytes).decode(errors="replace")] = (size_bytes, table_at, entries)
        record_at = _divide_up(name_at + name_bytes, 8) * 8
    if not by_name.keys() >= set(names):
        raise missing_snapshot_error()
    return [
        _State(size_bytes, struct.unpack(f">{entries}Q", _read(descriptor, table_at, 8 * entries)))
        for size_bytes, table_at, entries in (*(by_name[name] for name in names), (disk_bytes, l1_at, l1_entries))
    ]


def _l2_table(descriptor: int, state: _State, l1_index: int) -> list[int]:
    """Return where each cluster of a table is in the file. 0: it holds zeros, or is beyond the disk's end."""
    count = _divide_up(state.disk_bytes, CLUSTER_BYTES) - l1_index * _L2_ENTRIES
    if count <= 0 or l1_index >= len(state.l1_table) or not (offset := state.l1_table[l1_index] & _OFFSET):
        return [0] * _L2_ENTRIES
    entries = _L2_TABLE.unpack(_read(descriptor, offset, CLUSTER_BYTES))[:count]
    if any(entry & _COMPRESSED for entry in entries):
        raise _unsupported_error()
    return [0 if entry & _ZERO else entry & _OFFSET for entry in entries] + [0] * (_L2_ENTRIES - len(entries))


def _runs(tables: Sequence[list[int]]) -> Iterator[tuple[int, int, int, int]]:
    """Yield index, count, users and file offset of each run. A shared cluster is sent with its first snapshot."""
    for position, table in enumerate(tables[:-1]):
        earlier_snapshots = (1 << position) - 1  # a bit mask, like `users`
        first_index = count = users = first_offset = 0
        if not any(table):
            continue
        for index, offset in enumerate(table):
            # The bit mask of the states that have this cluster at the same file offset, and so share it.
            sharers = sum(1 << bit for bit, other in enumerate(tables) if other[index] == offset) if offset else 0
            is_already_sent = sharers & earlier_snapshots != 0
            if not sharers or is_already_sent:  # no sharers: the cluster holds zeros
                continue
            is_adjacent = index == first_index + count and offset == first_offset + count * CLUSTER_BYTES
            continues_run = is_adjacent and sharers == users
            if not continues_run or count == _RUN_CLUSTERS_MAX:
                if count:
                    yield first_index, count, users, first_offset
                first_index, count, users, first_offset = index, 0, sharers, offset
            count += 1
        if count:
            yield first_index, count, users, first_offset


class Qcow2Builder:
    """Writes a stream as a qcow2 file. Its present state has only the clusters that it shares with a snapshot.

    Give `feed` exactly `wanted_bytes` until that is 0. `snapshots` has the names in the stream's order, each with the
    time at which it was taken.
    """

    def __init__(self, file: BinaryIO, snapshots: Mapping[str, int], *, disk_bytes: int) -> None:
        self.wanted_bytes = 8 * len(snapshots)
        self._file, self._snapshots = file, snapshots
        self._sizes = [disk_bytes]
        """The virtual size of each state. `_take_sizes` puts those of the snapshots before the present one."""
        self._run: tuple[int, int] | None = None
        """The first index in the L2 tables, and the users, of the data that comes next. None: a header comes next."""
        self._l1_index = 0
        """The L1 index of the L2 tables that are being filled."""
        self._l2_tables = [[0] * _L2_ENTRIES for _ in range(len(snapshots) + 1)]
        self._l1_tables: list[list[int]] = []
        self._refcounts = array("B", [1])
        """The refcount of each cluster of the file so far. The first cluster is kept for the header."""

    def feed(self, data: bytes) -> None:
        """Take the next part of the stream. Raises `InstanceFailed` if no disk of this size has such a stream."""
        if not self._l1_tables:  # the stream has just begun
            self._take_sizes(struct.unpack(f">{len(self._snapshots)}Q", data))
        elif self._run is not None:
            self._take_clusters(*self._run, data)
        else:
            self._take_run(*_RUN.unpack(data))

    def _take_sizes(self, sizes: Sequence[int]) -> None:
        if not all(0 < size_bytes <= self._sizes[-1] and size_bytes % 512 == 0 for size_bytes in sizes):
            raise invalid_stream_error()
        self._sizes[:0] = sizes
        self._l1_tables = [[0] * _divide_up(size_bytes, CLUSTER_BYTES * _L2_ENTRIES) for size_bytes in self._sizes]
        self.wanted_bytes = _RUN.size

    def _take_run(self, first: int, count: int, users: int) -> None:
        if not users:
            self._finish()
            return
        l1_index, index = divmod(first, _L2_ENTRIES)
        is_in_table = 0 < count <= min(_RUN_CLUSTERS_MAX, _L2_ENTRIES - index) and l1_index >= self._l1_index
        has_unknown_state = users >> len(self._sizes) != 0
        is_only_present_state = users == 1 << len(self._snapshots)
        if not is_in_table or has_unknown_state or is_only_present_state:
            raise invalid_stream_error()
        if l1_index > self._l1_index:
            self._write_l2_tables()
            self._l1_index = l1_index
        for state in _bits(users):
            # No cluster comes twice, so the file cannot outgrow what its snapshots have reserved.
            is_repeated = any(self._l2_tables[state][index : index + count])
            is_beyond_end = first + count > _divide_up(self._sizes[state], CLUSTER_BYTES)
            if is_repeated or is_beyond_end:
                raise invalid_stream_error()
        self._run, self.wanted_bytes = (index, users), count * CLUSTER_BYTES

    def _take_clusters(self, index: int, users: int, data: bytes) -> None:
        offset = self._append(data, refcount=users.bit_count())
        offsets = range(offset, offset + len(data), CLUSTER_BYTES)
        for state in _bits(users):
            self._l2_tables[state][index : index + len(offsets)] = offsets
        self._run, self.wanted_bytes = None, _RUN.size

    def _write_l2_tables(self) -> None:
        """Write the current L2 tables. Equal ones are shared, because a sparse disk may have more tables than data."""
        tables = self._l2_tables
        for position, table in enumerate(tables):
            if any(table) and table not in tables[:position]:
                sharers = [state for state, other in enumerate(tables) if other == table]
                offset = self._append(_L2_TABLE.pack(*table), refcount=len(sharers))
                for state in sharers:
                    self._l1_tables[state][self._l1_index] = offset | (_COPIED if len(sharers) == 1 else 0)
        self._l2_tables = [[0] * _L2_ENTRIES for _ in tables]

    def _finish(self) -> None:
        self._write_l2_tables()
        l1_offsets = [self._append(struct.pack(f">{len(table)}Q", *table)) for table in self._l1_tables]
        snapshot_table = b""
        for position, (name, taken_at_ms) in enumerate(self._snapshots.items()):
            own_id = str(position + 1).encode()
            table = (l1_offsets[position], len(self._l1_tables[position]))
            taken_at_s = taken_at_ms // 1000 % (1 << 32)
            snapshot_table += _SNAPSHOT.pack(*table, len(own_id), len(name), taken_at_s, 0, 0, 0, _SNAPSHOT_EXTRA.size)
            snapshot_table += _SNAPSHOT_EXTRA.pack(0, self._sizes[position]) + own_id + name.encode()
            snapshot_table += bytes(-len(snapshot_table) % 8)
        snapshots = (len(self._snapshots), self._append(snapshot_table))
        no_encryption = 0
        disk = (_CLUSTER_BITS, self._sizes[-1], no_encryption, len(self._l1_tables[-1]), l1_offsets[-1])
        refcount_table = self._write_refcounts()
        version, no_backing_file, no_features = 3, (0, 0), (0, 0, 0)
        refcount_order = 4  # 16 bits each
        header = _HEADER.pack(
            QCOW2_MAGIC,
            version,
            *no_backing_file,
            *disk,
            *refcount_table,
            *snapshots,
            *no_features,
            refcount_order,
            _HEADER.size,
        )
        self._file.seek(0)
        self._file.write(header)
        self._file.truncate(len(self._refcounts) * CLUSTER_BYTES)
        self.wanted_bytes = 0

    def _write_refcounts(self) -> tuple[int, int]:
        """Write the refcounts, and return their table's offset and size in clusters. They count their own clusters."""
        first, blocks = len(self._refcounts), 1
        # Add refcount blocks until they cover the file so far, themselves, and the table that points to them.
        while first + blocks + _divide_up(blocks, _L2_ENTRIES) > blocks * _REFCOUNTS_PER_BLOCK:
            blocks += 1
        table_clusters = _divide_up(blocks, _L2_ENTRIES)
        self._refcounts.extend([1] * (blocks + table_clusters))
        self._file.seek(first * CLUSTER_BYTES)
        for start in range(0, blocks * _REFCOUNTS_PER_BLOCK, _REFCOUNTS_PER_BLOCK):
            counts = self._refcounts[start : start + _REFCOUNTS_PER_BLOCK]
            self._file.write(struct.pack(f">{len(counts)}H", *counts).ljust(CLUSTER_BYTES, b"\0"))
        self._file.write(b"".join((cluster * CLUSTER_BYTES).to_bytes(8) for cluster in range(first, first + blocks)))
        return (first + blocks) * CLUSTER_BYTES, table_clusters

    def _append(self, data: bytes, *, refcount: int = 1) -> int:
        """Write data into new clusters at the end of the file, and return their offset."""
        offset = self._file.seek(len(self._refcounts) * CLUSTER_BYTES)
        self._file.write(data)
        self._refcounts.extend([refcount] * _divide_up(len(data), CLUSTER_BYTES))
        return offset


def invalid_stream_error() -> InstanceFailed:
    """Return the failure for snapshots that no honest host would send."""
    return InstanceFailed("migration-failed", "the old host has sent snapshots that do not fit the VM: see its log")


def _unsupported_error() -> InstanceFailed:
    problem = "a disk uses qcow2 features with which its snapshots cannot migrate live, such as compression"
    return InstanceFailed("unsupported", f"{problem}: migrate it with --no-live")


def _read(descriptor: int, offset: int, size_bytes: int) -> bytes:
    """Read from a file, and pad with zeros, because its last cluster may be incomplete."""
    return os.pread(descriptor, size_bytes, offset).ljust(size_bytes, b"\0")


def _divide_up(amount: int, unit: int) -> int:
    return -(-amount // unit)


def _bits(mask: int) -> list[int]:
    return [bit for bit in range(mask.bit_length()) if mask >> bit & 1]
