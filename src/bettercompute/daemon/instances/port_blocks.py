"""Give each guest behind NAT a block of source ports, so that the port identifies the sender. See docs/vms/abuse.md.

A guest keeps its block for as long as it is on the host, also while it is stopped. A *lease* records which guest had
which block, and when. A file keeps the leases through restarts and boots, and the host's signed report takes them to
the control plane's history.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from itertools import pairwise
from pathlib import Path
from typing import Final, NamedTuple

import structlog

from bettercompute.daemon.instances.folders import make_folder, move
from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_ENDED_NAT_LEASES

__all__: list[str] = []

log = structlog.get_logger("bcd.network")

# Where Linux begins to choose ports for the host's own connections. The manual keeps published ports below it.
_FIRST_HIGH_PORT: Final = 32_768
# Servers trust a source port below this to be root's, as NFS does.
_FIRST_UNPRIVILEGED_PORT: Final = 1_024
_PORTS: Final = 1 << 16
# How many ended leases are remembered. A block that is in none of them counts as never used.
_REMEMBERED_MAX: Final = 1_024
_REPORTED_FOR_MS: Final = 7 * 86_400_000


class Block(NamedTuple):
    """A range of source ports."""

    address: str
    """The NAT address. Empty: the host's own address on the outgoing interface."""
    first: int
    last: int

    def without(self, published: Iterable[int]) -> range:
        """Return the block's longest run of ports that contains no published port.

        A guest that sent from a published port would be taken for that port's VM, and receive its traffic.
        """
        taken = sorted(port for port in published if self.first <= port <= self.last)
        below, above = max(pairwise([self.first - 1, *taken, self.last + 1]), key=lambda gap: gap[1] - gap[0])
        return range(below + 1, above)


class Sender(NamedTuple):
    """A guest behind NAT."""

    owner: str
    versions: Collection[int] = (4,)
    """The IP versions that it has behind NAT."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Lease:
    allocation_id: str
    owner: str
    block: Block
    host_addresses: tuple[str, ...]
    """The host's own addresses that the guest's packets may have as their source."""
    since_ms: int
    until_ms: int = 0
    """0 while the lease is active."""

    @property
    def is_active(self) -> bool:
        return not self.until_ms

    @property
    def message(self) -> messages.NatLease:
        return messages.NatLease(
            allocation_id=self.allocation_id,
            owner=self.owner,
            # Empty if it is one of the host's own addresses, which the next field lists.
            nat_address="" if self.block.address in self.host_addresses else self.block.address,
            host_addresses=self.host_addresses,
            first_port=self.block.first,
            last_port=self.block.last,
            since_ms=self.since_ms,
            until_ms=self.until_ms,
        )


class PortBlocks:
    """The leases of one host. `follow` updates them, and may run in a thread while others read them."""

    def __init__(self, folder: Path, *, size: int, nat_addresses: Sequence[str] = ()) -> None:
        self._path = folder / "nat-leases.json"
        self._size = size
        self._nat_addresses = nat_addresses
        self._leases = self._stored = _read(self._path)
        self._last_inputs: tuple[object, ...] = ()

    @property
    def held(self) -> dict[str, Block]:
        """The block of each allocation."""
        return {lease.allocation_id: lease.block for lease in self._leases if lease.is_active}

    def follow(
        self, senders: Mapping[str, Sender], *, own_addresses: Sequence[str], published: Collection[int], now_ms: int
    ) -> None:
        """Let exactly these allocations have a block. `own_addresses` are those that masquerading may choose."""
        inputs = (senders, own_addresses, published)
        if inputs != self._last_inputs:
            self._leases = self._renewed(senders, own_addresses, published, now_ms=now_ms)
            self._last_inputs = inputs
        if self._leases != self._stored:
            self._store()

    def reported(self) -> list[messages.NatLease]:
        """Return the active leases, and the latest ended ones, which the control plane may have missed."""
        leases = self._leases
        last_end_ms = max((lease.until_ms for lease in leases), default=0)
        cutoff_ms = max(last_end_ms - _REPORTED_FOR_MS, 0)  # not negative, or active leases would count as ended
        recently_ended = [lease for lease in leases if lease.until_ms > cutoff_ms]
        active = [lease for lease in leases if lease.is_active]
        return [lease.message for lease in (*recently_ended[-MAX_ENDED_NAT_LEASES:], *active)]

    def shortage(self) -> str:
        """Return a sentence with the fix if guests share blocks, or else an empty text."""
        held = self.held
        if (count := len(set(held.values()))) == len(held):
            return ""
        return (
            f"{len(held)} instances behind NAT share {count} blocks of source ports, so `addresses history` names "
            "several for one port: add `nat_addresses` under [instances], or lower `nat_ports_per_instance`"
        )

    def _renewed(
        self, senders: Mapping[str, Sender], own_addresses: Sequence[str], published: Collection[int], *, now_ms: int
    ) -> tuple[_Lease, ...]:
        """Return the ended leases, then the active ones. A lease that changes is ended, and a new one begins."""
        ended = [lease for lease in self._leases if not lease.is_active]
        before = {lease.allocation_id: lease for lease in self._leases if lease.is_active}
        usable = _usable(self._blocks(own_addresses), published) if senders else []
        # Never-used blocks come first, and then the others in the order in which they were freed.
        last_use = {lease.block: position for position, lease in enumerate([*ended, *before.values()])}
        usable.sort(key=lambda block: last_use.get(block, -1))
        active = []
        unchanged_ids = set()
        for allocation_id, block in _assign(senders, self.held, usable).items():
            addresses = _host_addresses(block, senders[allocation_id], own_addresses)
            new = _Lease(
                allocation_id=allocation_id,
                owner=senders[allocation_id].owner,
                block=block,
                host_addresses=addresses,
                since_ms=0,
            )
            old = before.get(allocation_id)
            # A host without its uplink sends nothing, and is likely to get the same addresses back.
            if old and not own_addresses:
                new = replace(new, host_addresses=old.host_addresses)
            if old and replace(old, since_ms=0) == new:  # equal in all but the start time
                active.append(old)
                unchanged_ids.add(allocation_id)
            else:
                # The time tells an allocation's leases apart, also if the clock was set back.
                active.append(replace(new, since_ms=max(now_ms, old.since_ms + 1) if old else now_ms))
        ending = [lease for lease in before.values() if lease.allocation_id not in unchanged_ids]
        ended += (replace(lease, until_ms=max(now_ms, lease.since_ms)) for lease in ending)
        return (*ended[-_REMEMBERED_MAX:], *active)

    def _blocks(self, own_addresses: Collection[str]) -> list[Block]:
        blocks = []
        # Without NAT addresses, the blocks are on the host's own address, which `Block` writes as "".
        for address in self._nat_addresses or ("",):
            is_hosts_own = address in ("", *own_addresses)
            start = _FIRST_HIGH_PORT if is_hosts_own else _FIRST_UNPRIVILEGED_PORT
            firsts = range(start, _PORTS - self._size + 1, self._size)
            blocks += [Block(address, first, first + self._size - 1) for first in firsts]
        # Guests spread over the addresses, so that a blocklisted one hits fewer of them.
        return sorted(blocks, key=lambda block: block.first)

    def _store(self) -> None:
        leases = self._leases
        new = self._path.with_suffix(".new")
        try:
            if not self._path.parent.exists():
                make_folder(self._path.parent)
            new.touch(0o600)
            new.write_text(json.dumps([asdict(lease) for lease in leases]))
            move(new, self._path)
        except OSError as error:  # a full disk must keep no guest from its network, and the next call tries again
            log.warning("the leases of source ports cannot be stored", problem=str(error))
            with contextlib.suppress(OSError):
                new.unlink()
        else:
            self._stored = leases


def _usable(blocks: Sequence[Block], published: Collection[int]) -> list[Block]:
    """Leave out the blocks that published ports have cut to less than half the length of the longest."""
    lengths = [len(block.without(published)) for block in blocks]
    least = max(lengths) / 2
    return [block for block, length in zip(blocks, lengths, strict=True) if length >= least]


def _assign(senders: Mapping[str, Sender], held: Mapping[str, Block], usable: Sequence[Block]) -> dict[str, Block]:
    """Return a block for each sender. `usable` begins with the block that has been free for longest."""
    owners: dict[Block, list[str]] = {block: [] for block in usable}
    assigned = {}

    def give(allocation_id: str, block: Block) -> None:
        assigned[allocation_id] = block
        owners[block].append(senders[allocation_id].owner)

    def crowding(block: Block, owner: str) -> tuple[bool, int]:
        # A customer's own guests share first: then nobody else loses ports, and the history names one customer.
        return any(other != owner for other in owners[block]), len(owners[block])

    previous = {
        allocation_id: block for allocation_id, block in held.items() if allocation_id in senders and block in owners
    }
    # Guests keep their blocks. Of several that have shared a block, only the first keeps it for now.
    for allocation_id, block in previous.items():
        if not owners[block]:
            give(allocation_id, block)
    free = [block for block in reversed(usable) if not owners[block]]  # `pop` takes the one that is free for longest
    # Each remaining guest gets a free block. If none is left, it shares its previous block, or else the least crowded.
    for allocation_id in dict.fromkeys([*previous, *senders]):
        if allocation_id in assigned:
            continue
        if free:
            give(allocation_id, free.pop())
        elif allocation_id in previous:
            give(allocation_id, previous[allocation_id])
        else:
            owner = senders[allocation_id].owner
            give(allocation_id, min(usable, key=lambda block: crowding(block, owner)))
    return assigned


def _host_addresses(block: Block, sender: Sender, own_addresses: Sequence[str]) -> tuple[str, ...]:
    """Return those of the host's own addresses that the sender's packets may have as their source."""
    # A block without a NAT address may leave from any of the host's IPv4 addresses. IPv6 always may.
    ipv4 = [address for address in own_addresses if ":" not in address and block.address in ("", address)]
    ipv6 = [address for address in own_addresses if ":" in address]
    return (*(ipv4 if 4 in sender.versions else ()), *(ipv6 if 6 in sender.versions else ()))


def _read(path: Path) -> tuple[_Lease, ...]:
    try:
        return tuple(
            _Lease(**stored | {"block": Block(*stored["block"]), "host_addresses": tuple(stored["host_addresses"])})
            for stored in json.loads(path.read_bytes())
        )
    except FileNotFoundError, NotADirectoryError:
        return ()
    except (OSError, ValueError, KeyError, TypeError) as error:
        log.warning("the leases of source ports cannot be read, so guests get new ones", problem=str(error))
        return ()
