"""The files of a continuous backup, and which of them a restore needs. This is format 2.

Each run of a server writes a *series* of its own: an unbroken write-ahead log, with a base backup at its start and one
a day. No later run adds to it, so a restore, a major upgrade or the rollback of a snapshot cannot mix two histories.
After a plain restart, the new series *follows* the last one: its log begins where that one's ends, and it inherits the
newest base backup. So it can be restored before its own base backup is complete.

    SERVER/BEGAN/KIND-START-END-NUMBER-TIME-DIGEST.gz[.age]    a piece, which never changes
    heads/SERVER-BEGAN.json                                    the names of the newest base backup and piece of the log

Without the head, a missing last piece would look like the end of the log. The names say all that checks and retention
need, so neither needs the recovery key.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from typing import Final

from bettercompute.protocol.statuses import Reason, refuse

__all__: list[str] = []

FORMAT: Final = 2
HEADS: Final = "heads/"
HEAD_NAME: Final = re.compile(rf"{HEADS}([0-9a-f]{{8}})-([0-9]{{13}})\.json")
_PIECE_NAME: Final = re.compile(
    r"([0-9a-f]{8}/[0-9]{13})/(log|keys|part|base)-([0-9A-F]{16})-([0-9A-F]{16})-([0-9]{8})-([0-9]{13})"
    r"-([0-9a-f]{16})\.gz(\.age)?"
)


class Kind(StrEnum):
    """What a piece holds. `start` and `end` are positions in the log (LSNs)."""

    LOG = "log"
    """The log from `start` to `end`. All commits before `at_ms` lie before `end`. `number` is that of its keys."""
    KEYS = "keys"
    """A backup file without a database."""
    PART = "part"
    """Part `number` of the tar file of the base backup with the same `start`."""
    BASE = "base"
    """Empty. A base backup of `number` parts was complete at `at_ms`, and needs the log from `start` on."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Piece:
    """One file of a series."""

    series: str
    kind: Kind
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

    def shares_keys(self, other: Piece) -> bool:
        """Return whether two pieces of the log or of keys name the same keys."""
        return (self.series, self.number) == (other.series, other.number)

    @classmethod
    def named(cls, name: str) -> Piece | None:
        """Read a path. None: it is another file."""
        if (found := _PIECE_NAME.fullmatch(name)) is None:
            return None
        return cls(
            series=found[1],
            kind=Kind(found[2]),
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

    newest: Sequence[Piece] = ()
    """The newest base backup and piece of the log. Empty: nothing can be restored yet."""
    follows: Sequence[Piece] = ()
    """The inherited base backup, and then the last piece of the log of each series since."""
    fingerprint: str = ""
    """Identifies the database's history at the end of the log."""

    def inherited(self, pieces: Mapping[str, Set[Piece]]) -> set[Piece]:
        """Return what it inherits, from the pieces of all series."""
        if not self.follows:
            return set()
        base, *tails = self.follows
        if base not in self.newest and base not in pieces.get(base.series, ()):  # it has expired
            return set()
        found = {one for one in pieces.get(base.series, ()) if one.kind is Kind.PART and one.start == base.start}
        for tail in tails:
            for one in pieces.get(tail.series, ()):
                if one.kind is Kind.KEYS or (one.kind is Kind.LOG and base.start < one.end <= tail.end):
                    found.add(one)
        return {base, *found}


@dataclass(frozen=True, slots=True, kw_only=True)
class Fault:
    """A missing or damaged file."""

    sentence: str
    intact_until_ms: int = 0
    """A restore to this time does not need the file. 0: no such time is known."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """What one restore reads."""

    base: Piece
    parts: Sequence[Piece]
    log: Sequence[Piece]
    keys: Sequence[Piece]
    """One piece, unless it is missing."""

    @property
    def pieces(self) -> list[Piece]:
        """All that it reads."""
        return [*self.keys, *self.parts, *self.log]

    def gaps(self) -> list[Fault]:
        """Return the pieces that should be among these, and are not."""
        series, faults, position = self.base.series, [], self.base.start
        if lacking := set(range(self.base.number)) - {part.number for part in self.parts}:
            name = f"{series}/part-{self.base.start:016X}-*-{min(lacking):08}-*"
            faults.append(Fault(sentence=f"{name}, a part of a base backup, is missing"))
        for piece in self.log:
            if piece.start > position:
                sentence = f"the log from {position:016X} to {piece.start:016X} is missing in {series}"
                faults.append(Fault(sentence=sentence, intact_until_ms=self._time_before(position)))
            series, position = piece.series, piece.end
        if not self.keys:
            sentence = f"{series}/keys-*-{self.log[-1].number:08}-*, which holds the keys, is missing"
            faults.append(Fault(sentence=sentence, intact_until_ms=self._time_before_keys()))
        return faults

    def fault(self, piece: Piece, state: str) -> Fault:
        """Return the fault that one of its pieces is `missing` or `damaged`."""
        until_ms = self._time_before_keys() if piece.kind is Kind.KEYS else self._time_before(piece.start)
        return Fault(sentence=f"{piece.name} is {state}", intact_until_ms=until_ms)

    def _time_before_keys(self) -> int:
        return self._time_before(next(piece.start for piece in self.log if piece.shares_keys(self.log[-1])))

    def _time_before(self, position: int) -> int:
        usable = (piece for piece in self.log if piece.end <= position and piece.at_ms > self.base.at_ms)
        return max((piece.at_ms - 1 for piece in usable), default=0)


@dataclass(frozen=True, slots=True, kw_only=True)
class Series:
    """The pieces that the target lists or the head names, with the inherited ones."""

    name: str
    pieces: Sequence[Piece]
    """By `start` and `number`."""
    head: Sequence[Piece] | None
    """None: the head is missing or damaged."""

    @property
    def server(self) -> str:
        """The random name that `enable` gave its server."""
        return self.name.partition("/")[0]

    @property
    def began_ms(self) -> int:
        """When it began. Within a server it grows even if the clock is set back."""
        return int(self.name.partition("/")[2])

    @property
    def log(self) -> list[Piece]:
        """The log as far as the head confirms it. A running server may have written more since."""
        end = max((piece.end for piece in (self.pieces if self.head is None else self.head)), default=0)
        return [piece for piece in self.of(Kind.LOG) if piece.end <= end]

    @property
    def until_ms(self) -> int:
        """The latest time that it can be restored to."""
        return log[-1].at_ms - 1 if (log := self.log) else self.began_ms

    @property
    def bases(self) -> list[Piece]:
        """The base backups whose end the log has reached, the oldest first."""
        end = log[-1].end if (log := self.log) else 0
        return [base for base in self.of(Kind.BASE) if base.end <= end]

    def of(self, kind: Kind) -> list[Piece]:
        """Return its pieces of one kind."""
        return [piece for piece in self.pieces if piece.kind is kind]

    def plan(self, base: Piece, *, until_ms: int | None = None) -> Plan:
        """Return the restore from one of its `bases`, to the end or to a time."""
        log = []
        for piece in self.log:
            if piece.end > base.start:
                log.append(piece)
                if until_ms is not None and piece.at_ms > until_ms:
                    break
        return Plan(
            base=base,
            parts=[part for part in self.of(Kind.PART) if part.start == base.start],
            log=log,
            keys=[keys for keys in self.of(Kind.KEYS) if keys.shares_keys(log[-1])],
        )


def head_name(series: str) -> str:
    """Return the path of a series' head."""
    return f"{HEADS}{series.replace('/', '-')}.json"


def digest_of(stored: bytes) -> str:
    """Return the checksum in a piece's name."""
    return hashlib.sha256(stored).hexdigest()[:16]


def time_text(at_ms: int) -> str:
    """Return a time as `--until` takes it."""
    moment = datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=at_ms)
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def choose(every: Sequence[Series], *, until_ms: int | None) -> list[Plan]:
    """Return the ways to restore to the end or to a time, the shortest first. `every` is ordered by `began_ms`."""
    for series in reversed(every):
        if series.head is None and until_ms is None:
            known_ms = max((one.until_ms for one in every if one.bases), default=0)
            fix = f"--until {time_text(known_ms)} restores what is there" if known_ms else "restore a dump"
            problem = f"{head_name(series.name)} is missing or damaged, so the end of the log is unknown"
            raise refuse(Reason.CONFLICT, f"{problem}: {fix}")
        if bases := [base for base in series.bases if until_ms is None or base.at_ms <= until_ms]:
            _check_one_writer(every, series.server)
            if until_ms is not None and until_ms > series.until_ms:
                problem = f"the log ends before {time_text(until_ms)}"
                raise refuse(Reason.CONFLICT, f"{problem}: give --until {time_text(series.until_ms)}, or leave it out")
            return [series.plan(base, until_ms=until_ms) for base in reversed(bases)]
    if until_ms is not None and (times_ms := [base.at_ms for series in every for base in series.bases]):
        problem = f"the backup begins at {time_text(min(times_ms))}, after {time_text(until_ms)}"
        raise refuse(Reason.CONFLICT, f"{problem}: give a later --until")
    raise refuse(Reason.CONFLICT, "there is no continuous backup: give the target that `db continuous enable` had")


def _check_one_writer(every: Sequence[Series], chosen: str) -> None:
    """A replacement begins after its predecessor has ended. Of two servers that ran together, one may be a drill."""
    began = {series.server: series.began_ms for series in reversed(every)}
    ended = {series.server: series.until_ms for series in every if series.bases}
    rivals = [server for server in ended if began[server] <= ended[chosen] and ended[server] >= began[chosen]]
    if len(rivals) > 1:
        spans = ", ".join(f"{one} from {time_text(began[one])} to {time_text(ended[one])}" for one in rivals)
        raise refuse(Reason.CONFLICT, f"several servers wrote here at the same time ({spans}): choose with --server")


def expired(own: Sequence[Series], *, before_ms: int) -> list[str]:
    """Return the files that no restore to `before_ms` or later needs, in an order that may be interrupted."""
    anchors = [base for series in own for base in series.bases if base.at_ms <= before_ms]
    anchor, names = anchors[-1] if anchors else None, []
    for series in own:
        was_abandoned = series is not own[-1] and series.head is not None and not series.bases
        if was_abandoned or (anchor is not None and series.name < anchor.series):
            names += [*sorted(piece.name for piece in series.pieces), head_name(series.name)]
        elif anchor is not None and series.name == anchor.series:
            first = series.plan(anchor).log[0]
            old = [piece for piece in (*series.of(Kind.BASE), *series.of(Kind.PART)) if piece.start < anchor.start]
            old += [piece for piece in series.log if piece.start < first.start]
            old += [piece for piece in series.of(Kind.KEYS) if piece.number < first.number]
            names += [piece.name for piece in old]
    return list(dict.fromkeys(names))
