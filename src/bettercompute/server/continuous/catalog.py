"""The files of a continuous backup. This is format 3.

The *target* is the folder or bucket that holds them. A *chunk* is one uploaded file of data. *Keys* are the
files of the server's key folder, which are saved beside the database.

Each run of a server writes a *series* of its own: an unbroken write-ahead log, with a base backup at its start and one
a day. No later run adds to it, so a restore, a major upgrade or the rollback of a snapshot cannot mix two histories.
After a plain restart, the new series *follows* the last one: its log begins where that one's ends, and it inherits the
newest base backup. So it can be restored before its own base backup is complete.

    SERVER/SERIES/KIND-START-END-NUMBER-TIME-DIGEST.gz[.age]   a chunk, which never changes
    heads/SERVER-SERIES.json                                   the origin: who writes it, and what it continues
    heads/SERVER-SERIES-NUMBER.json                            the head: the newest base backup and chunk of the log
    SERVER/terms.json                                          the last options of `enable`; see `recorded_settings`

Without the head, a missing last chunk would look like the end of the log. Checks and retention need only the file
names, so they work without the recovery key, which decrypts the chunks.

SERIES is random, because a clock cannot be trusted to order the series. In formats 1 and 2 it is the time at which the
series began, there is no origin, and the head has the path that the origin has now. So an earlier release that looks
for a head reads the origin, and sees that the format is newer.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from functools import cached_property
from typing import Final

from bettercompute.store.embedded_log import SEGMENT_BYTES

__all__: list[str] = []

FORMAT: Final = 3
HEADS: Final = "heads/"
FOLDER_NAME: Final = re.compile(r"heads|[0-9a-f]{8}")
# The groups are SERVER, SERIES and NUMBER. An origin has no NUMBER.
HEAD_NAME: Final = re.compile(rf"{HEADS}([0-9a-f]{{8}})-([0-9]{{13}})(?:-([0-9]{{8}}))?\.json")
# The groups are SERVER/SERIES, KIND, START, END, NUMBER, TIME, DIGEST and the suffix `.age`.
_CHUNK_NAME: Final = re.compile(
    r"([0-9a-f]{8}/[0-9]{13})/(log|keys|part|base)-([0-9A-F]{16})-([0-9A-F]{16})-([0-9]{8})-([0-9]{13})"
    r"-([0-9a-f]{16})\.gz(\.age)?"
)


class ChunkKind(StrEnum):
    """What a chunk holds. `start` and `end` are positions in the log (LSNs)."""

    LOG = "log"
    """The log from `start` to `end`. All commits before `at_ms` lie before `end`.

    `number` is the number of the `KEYS` chunk that has the key files of that time.
    """
    KEYS = "keys"
    """The key files, in the format of `backup_file` but without a database dump."""
    PART = "part"
    """Part `number` of the tar file of the base backup with the same `start`."""
    BASE = "base"
    """An empty marker: a base backup of `number` parts was complete at `at_ms`, and needs the log from `start` on."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Chunk:
    """One file of a series."""

    series: str
    """`SERVER/SERIES`."""
    kind: ChunkKind
    start: int
    end: int
    number: int
    at_ms: int
    digest: str
    is_encrypted: bool

    @property
    def name(self) -> str:
        """Its path in the target."""
        fields = f"{self.kind}-{self.start:016X}-{self.end:016X}-{self.number:08}-{self.at_ms:013}-{self.digest}"
        return f"{self.series}/{fields}.gz{'.age' if self.is_encrypted else ''}"

    def shares_keys(self, other: Chunk) -> bool:
        """Return whether two `LOG` or `KEYS` chunks refer to the same version of the key files."""
        return (self.series, self.number) == (other.series, other.number)

    @classmethod
    def named(cls, name: str) -> Chunk | None:
        """Read a path. None: it is another file."""
        if (found := _CHUNK_NAME.fullmatch(name)) is None:
            return None
        return cls(
            series=found[1],
            kind=ChunkKind(found[2]),
            start=int(found[3], 16),
            end=int(found[4], 16),
            number=int(found[5]),
            at_ms=int(found[6]),
            digest=found[7],
            is_encrypted=bool(found[8]),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Head:
    """How far a series goes, and what it follows."""

    newest: tuple[Chunk, ...] = ()
    """The newest base backup and chunk of the log. Empty: nothing can be restored yet."""
    follows: tuple[Chunk, ...] = ()
    """The inherited base backup, and then the last chunk of the log of each series since."""
    fingerprint: str = ""
    """Identifies the database's history at the end of the log."""

    @property
    def end(self) -> int:
        """The position up to which the log is saved."""
        return self.newest[-1].end if self.newest else 0

    def inherited(self, chunks: Mapping[str, Set[Chunk]]) -> set[Chunk]:
        """Return the chunks that this series inherits from earlier ones. `chunks` has all chunks, by series name."""
        if not self.follows:
            return set()
        base, *tails = self.follows
        base_series_chunks = chunks.get(base.series, ())
        if base not in self.newest and base not in base_series_chunks:  # the inherited base backup has expired
            return set()
        # The parts of the base backup, and of each series since then its keys and its log.
        found = {chunk for chunk in base_series_chunks if chunk.kind is ChunkKind.PART and chunk.start == base.start}
        for tail in tails:
            for chunk in chunks.get(tail.series, ()):
                is_log_since_base = chunk.kind is ChunkKind.LOG and base.start < chunk.end <= tail.end
                if is_log_since_base or chunk.kind is ChunkKind.KEYS:
                    found.add(chunk)
        return {base, *found}


@dataclass(frozen=True, slots=True, kw_only=True)
class Origin:
    """The lineage of the database when a series began: which earlier series it contains or has abandoned.

    The values of `contains` and `abandons` are positions in the logs of the named series.
    """

    installation: str = ""
    """Empty: unknown, as in formats 1 and 2."""
    signer: str = ""
    """Identifies the key that signs the chunks."""
    recovery_key: str = ""
    """The last characters of the public key. Empty: the chunks are not encrypted, or it is unknown."""
    began_ms: int = 0
    contains: Mapping[str, int] = field(default_factory=dict)
    """How much the database has of each earlier series, the oldest first."""
    abandons: Mapping[str, int] = field(default_factory=dict)
    """Up to which position an operator has abandoned each other series."""

    def covers(self, series: str, end: int) -> bool:
        """Return whether the data of that series up to `end` is either contained or abandoned."""
        return max(self.contains.get(series, -1), self.abandons.get(series, -1)) >= end


@dataclass(frozen=True, slots=True, kw_only=True)
class Fault:
    """A missing or damaged file."""

    sentence: str
    intact_until_ms: int = 0
    """A restore to this time does not need the file. 0: no such time is known."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RestorePlan:
    """What one restore reads."""

    base: Chunk
    parts: Sequence[Chunk]
    log: Sequence[Chunk]
    keys: Sequence[Chunk]
    """One chunk, unless it is missing."""
    stops_after: int | None = None
    """For a restore to a time: no commit before this position is later than that time, whatever its clock said."""

    @property
    def chunks(self) -> list[Chunk]:
        """All chunks that the restore reads."""
        return [*self.keys, *self.parts, *self.log]

    def gaps(self) -> list[Fault]:
        """Return a fault for each chunk that the restore needs and the plan lacks."""
        faults = []
        part_count = self.base.number
        if missing_parts := set(range(part_count)) - {part.number for part in self.parts}:
            name = f"{self.base.series}/part-{self.base.start:016X}-*-{min(missing_parts):08}-*"
            faults.append(Fault(sentence=f"{name}, a part of a base backup, is missing"))
        elif len(self.parts) > part_count:  # two copies of a running server have both completed it
            faults.append(Fault(sentence=f"{self.base.name} has two versions of a part"))
        # Each chunk of the log must begin where the previous one ends.
        series, position = self.base.series, self.base.start
        for chunk in self.log:
            if chunk.start > position:
                sentence = f"the log from {position:016X} to {chunk.start:016X} is missing in {series}"
                faults.append(Fault(sentence=sentence, intact_until_ms=self.time_before(position)))
            series, position = chunk.series, chunk.end
        if not self.keys:
            faults.append(
                Fault(sentence=_describe_missing_keys(self.log[-1]), intact_until_ms=self._time_before_keys())
            )
        return faults

    def fault(self, chunk: Chunk, state: str) -> Fault:
        """Return the fault that one of its chunks is `missing` or `damaged`."""
        until_ms = self._time_before_keys() if chunk.kind is ChunkKind.KEYS else self.time_before(chunk.start)
        return Fault(sentence=f"{chunk.name} is {state}", intact_until_ms=until_ms)

    def _time_before_keys(self) -> int:
        """Return the latest time whose restore does not need the plan's version of the key files."""
        first_use = next(chunk.start for chunk in self.log if chunk.shares_keys(self.log[-1]))
        return self.time_before(first_use)

    def time_before(self, position: int) -> int:
        """Return the latest time whose restore needs no log from this position on. 0: there is none."""
        # A restore cannot stop before its base backup was complete. A chunk has only the commits before its `at_ms`.
        usable = (chunk for chunk in self.log if chunk.end <= position and chunk.at_ms > self.base.at_ms)
        return max((chunk.at_ms - 1 for chunk in usable), default=0)


@dataclass(frozen=True, kw_only=True)
class Series:
    """The chunks that the target lists or the head names, with the inherited ones."""

    name: str
    chunks: Sequence[Chunk]
    """By `start` and `number`."""
    head: Head | None
    """None: it is missing or damaged."""
    origin: Origin | None = None
    """None: it is missing or damaged. For formats 1 and 2 it is inferred."""
    files: Sequence[str] = ()
    """The paths of its heads, and last that of its origin."""

    @property
    def server(self) -> str:
        """The random name that `enable` gave its server."""
        return self.name.partition("/")[0]

    @property
    def installation(self) -> str:
        """The id of the installation whose database it saves. Empty: unknown."""
        return self.origin.installation if self.origin else ""

    @cached_property
    def end(self) -> int:
        """The position up to which the head confirms the log. A running server may have written more since."""
        return self.head.end if self.head else max((chunk.end for chunk in self.of(ChunkKind.LOG)), default=0)

    @cached_property
    def log(self) -> list[Chunk]:
        """The chunks of the log that lead to `end`, in order.

        A server that was rolled back to a snapshot with its memory may have uploaded overlapping chunks, which are left
        out.
        """
        newest = self.head.newest if self.head else ()

        def backwards(chunk: Chunk) -> tuple[int, bool, int]:
            """Sort the last chunk first. Of two with the same end, prefer the one that the head names."""
            return -chunk.end, chunk not in newest, _rolled_back_last(chunk)

        # Walk back from the end, and skip each chunk that overlaps the one that was just taken.
        position = self.end
        log = []
        for chunk in sorted(self.of(ChunkKind.LOG), key=backwards):
            if chunk.end <= position:
                log.append(chunk)
                position = chunk.start
        return log[::-1]

    @cached_property
    def bases(self) -> list[Chunk]:
        """The base backups whose end the log has reached, the oldest first."""
        return [base for base in self.of(ChunkKind.BASE) if self.log and base.end <= self.log[-1].end]

    @property
    def unconfirmed(self) -> list[Chunk]:
        """The chunks of its own log that lie after its head."""
        return [chunk for chunk in self.of(ChunkKind.LOG) if chunk.start >= self.end and chunk.series == self.name]

    @property
    def own_chunks(self) -> list[Chunk]:
        """The chunks that it has not inherited."""
        return [chunk for chunk in self.chunks if chunk.series == self.name]

    def of(self, kind: ChunkKind) -> list[Chunk]:
        """Return its chunks of one kind."""
        return [chunk for chunk in self.chunks if chunk.kind is kind]

    def missing_keys(self) -> list[str]:
        """Return a message for each `KEYS` chunk that is missing, and that a restore to some time would need.

        `RestorePlan.gaps` checks only the keys for the end of one plan.
        """
        present = {(keys.series, keys.number) for keys in self.of(ChunkKind.KEYS)}
        log = [chunk for chunk in self.log if self.bases and chunk.end >= self.bases[0].end]
        return [_describe_missing_keys(chunk) for chunk in log if (chunk.series, chunk.number) not in present]

    def plan(self, base: Chunk, *, end: int | None = None) -> RestorePlan:
        """Return the plan to restore from `base` up to the log position `end`, by default the end of the series."""
        log = [chunk for chunk in self.log if base.start < chunk.end <= (end or self.end)]
        keys = [keys for keys in self.of(ChunkKind.KEYS) if keys.shares_keys(log[-1])]
        return RestorePlan(
            base=base,
            parts=[part for part in self.of(ChunkKind.PART) if (part.series, part.start) == (base.series, base.start)],
            log=log,
            keys=sorted(keys, key=lambda chunk: chunk.at_ms)[:1],
        )


def _describe_missing_keys(log: Chunk) -> str:
    return f"{log.series}/keys-*-{log.number:08}-*, which holds the keys, is missing"


def _rolled_back_last(chunk: Chunk) -> int:
    """Return a sort key for two chunks with the same end, which puts the one from a rolled-back server last.

    A server that is rolled back to a snapshot with its memory uploads that stretch of the log again, with a later time.
    A chunk that ends on a WAL segment boundary is the exception, because it repeats the previous chunk's time. For the
    rolled-back server that is a time from before the snapshot, so there the earlier time sorts last.
    """
    ends_on_segment_boundary = chunk.end % SEGMENT_BYTES == 0
    return -chunk.at_ms if ends_on_segment_boundary else chunk.at_ms


def origin_name(series: str) -> str:
    """Return the path of a series' origin."""
    return f"{HEADS}{series.replace('/', '-')}.json"


def head_name(series: str, number: int) -> str:
    """Return the path of one of a series' heads. The head with the highest number counts."""
    return f"{HEADS}{series.replace('/', '-')}-{number:08}.json"


def digest_of(stored: bytes) -> str:
    """Return the checksum in a chunk's name."""
    return hashlib.sha256(stored).hexdigest()[:16]


def time_text(at_ms: int) -> str:
    """Return a time as `--until` takes it."""
    moment = datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=at_ms)
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")
