"""Find the GPUs that work but are slow. One of them slows a whole training job. See docs/gpus/gpu-health.md.

A card is a physical GPU, known by its UUID. An `address` is its PCI address. Its neighbours are the node's other GPUs
of the same model. A neighbour is an absent peer while its NVLinks are off, for example during its reset, so the links
that lead to it are down too.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterator
from typing import Final

from bettercompute.daemon.devices.ports import Reading
from bettercompute.protocol import gpu_faults

__all__: list[str] = []

_ACCEPT: Final = "if that is intended, run `capacity enable --gpu`"
_LONG_AGO_S: Final = -math.inf
# Up to Volta a GPU has at most this many NVLinks, and boards divide them unevenly among its peers.
_UNEVEN_LINKS_MAX: Final = 6
# NVML's names of the GPUs whose NVLinks are wired on their board. The H100 SXM5 is "H100 80GB HBM3".
_ON_BOARD: Final = re.compile(r"SXM|\bH100 .*HBM|\b(H20|H200|H800|B200|B300)$")


class SlowGpuDetector:
    """Compares each GPU with its own past and with the node's other GPUs of its model.

    It keeps the last reading of each, so a GPU is still compared with the neighbours that guests have taken since.
    """

    def __init__(self, *, lasts_s: float) -> None:
        """A slowdown or a narrow link counts when it has shown for `lasts_s`. Both show briefly under a new load."""
        self.links: dict[str, int] = {}
        """The most NVLinks that each card has had up."""
        self.accepted: dict[str, dict[str, int]] = {}
        """For each card and fault, the number of links or lanes that an admin has accepted."""
        self._lasts_s = lasts_s
        self._readings: dict[str, Reading] = {}
        self._lanes: dict[str, dict[int, int]] = {}
        """Each card's last number of lanes in each performance state, from 0 (full speed) to 15 (idle)."""
        self._unlinked: set[str] = set()
        """The addresses of the GPUs whose NVLinks are off or cannot be read."""
        self._confirmed_link_faults: set[str] = set()
        """The UUIDs of the cards that lacked NVLinks for `lasts_s` with all peers present."""
        self._since_s: dict[tuple[str, str], float] = {}
        """When each symptom began, by (PCI address, fault reason)."""

    def note(self, address: str, reading: Reading) -> None:
        """Record a GPU's newest reading."""
        self._unlinked.discard(address)
        if reading.links is None:
            self._unlinked.add(address)
        else:
            self.links[reading.uuid] = max(reading.links, self.links.get(reading.uuid, 0))
        if reading.uuid and reading.lanes:
            self._lanes.setdefault(reading.uuid, {})[reading.performance_state] = reading.lanes
        if reading.uuid:
            if address not in self._readings:
                # In a GPU's first reading, symptoms count at once. Otherwise a restart of bcd would return a slow GPU
                # to service.
                self._since_s |= {(address, reason): _LONG_AGO_S for reason in gpu_faults.SLOW}
            self._readings[address] = reading

    def judge(
        self, address: str, *, now_s: float, ignored: Collection[str], unsettled: Collection[str] = ()
    ) -> tuple[str, str] | None:
        """Return a fault as (reason, message), or None. Call it for a GPU that has answered, after `note` for all GPUs.

        `ignored` are fault reasons. `unsettled` are the GPUs that are being reset, or go to a guest or come back.
        """
        reading = self._readings[address]
        absent_peers = self._absent_peers(address, unsettled)
        # A card that lacked links while all its peers were present must not recover just because a peer has left.
        excusing_peers = 0 if reading.uuid in self._confirmed_link_faults else absent_peers
        symptoms = dict(self._symptoms(reading, absent_peers=excusing_peers))
        lasted_s = self._update_durations(address, symptoms.keys(), now_s=now_s)
        if gpu_faults.NVLINK_DOWN not in symptoms:
            self._confirmed_link_faults.discard(reading.uuid)
        elif not absent_peers and lasted_s[gpu_faults.NVLINK_DOWN] >= self._lasts_s:
            self._confirmed_link_faults.add(reading.uuid)
        for reason, message in symptoms.items():
            counts_at_once = reason == gpu_faults.NVLINK_DOWN
            if reason not in ignored and (counts_at_once or lasted_s[reason] >= self._lasts_s):
                return reason, message
        return None

    def accept(self, address: str, reason: str) -> None:
        """Accept a GPU's current number of NVLinks or PCIe lanes as normal, if `reason` is that fault."""
        if (reading := self._readings.get(address)) is None:
            return
        if reason == gpu_faults.NVLINK_DOWN:
            self.links[reading.uuid] = reading.links or 0
            self.accepted.setdefault(reading.uuid, {})[reason] = reading.links or 0
        elif reason == gpu_faults.PCIE_NARROW:
            self.accepted.setdefault(reading.uuid, {})[reason] = reading.lanes

    def _absent_peers(self, address: str, unsettled: Collection[str]) -> int:
        """Count the neighbours whose NVLinks may be off. Assume that a GPU which has never answered is a neighbour."""
        model = self._readings[address].model
        absent = {*self._unlinked, *unsettled} - {address}
        return sum(other not in self._readings or self._readings[other].model == model for other in absent)

    def _update_durations(self, address: str, reasons: Collection[str], *, now_s: float) -> dict[str, float]:
        """Record that a GPU now shows exactly these symptoms, and return how many seconds each has lasted."""
        for reason in gpu_faults.SLOW:
            if reason not in reasons:
                self._since_s.pop((address, reason), None)
        for reason in reasons:
            self._since_s.setdefault((address, reason), now_s)
        return {reason: now_s - self._since_s[address, reason] for reason in reasons}

    def _symptoms(self, reading: Reading, *, absent_peers: int) -> Iterator[tuple[str, str]]:
        """Yield (reason, message) for each sign of slowness in a reading, however briefly it has shown."""
        neighbours = [
            other.uuid
            for other in self._readings.values()
            if other.model == reading.model and other.uuid != reading.uuid
        ]
        if reading.slowdown:
            yield gpu_faults.SLOWDOWN, f"{reading.slowdown} holds its clocks down: check its power supply and cooling"
        expected = self._links_expected(reading, neighbours)
        if (
            reading.links is not None
            and reading.links < expected
            and not self._peers_explain_missing_links(absent_peers, reading, expected)
        ):
            fix = f"reset it, or check its bridge; {_ACCEPT}"
            yield gpu_faults.NVLINK_DOWN, f"{reading.links} of its {expected} NVLinks are up: {fix}"
        if 0 < reading.lanes < (lanes := self._lanes_expected(reading, neighbours)):
            fix = f"reseat the GPU, or check its riser; {_ACCEPT}"
            yield gpu_faults.PCIE_NARROW, f"it has {reading.lanes} PCIe lanes, and its neighbours {lanes}: {fix}"

    def _links_expected(self, reading: Reading, neighbours: Collection[str]) -> int:
        """Return how many NVLinks a GPU should have up: the most that it or a neighbour has had."""
        own = self.links.get(reading.uuid, 0)
        is_wired = reading.links or reading.has_switches or _ON_BOARD.search(reading.model)
        if not is_wired:
            return own  # a PCIe card may have no NVLink bridge, so do not compare it with its neighbours
        neighbour_links = max((self.links.get(uuid, 0) for uuid in neighbours), default=0)
        return max(own, self._cap_at_accepted(reading, gpu_faults.NVLINK_DOWN, neighbour_links))

    def _peers_explain_missing_links(self, absent_peers: int, reading: Reading, expected: int) -> bool:
        """Return whether this many absent peers can explain the missing NVLinks. A link needs both of its ends."""
        if reading.has_switches or not absent_peers:
            return False
        if not reading.links:  # one of a bridged pair: all its links lead to the absent peer
            return True
        missing = expected - reading.links
        if expected <= _UNEVEN_LINKS_MAX or gpu_faults.NVLINK_DOWN in self.accepted.get(reading.uuid, {}):
            # The links are divided unevenly, so up to half of them may lead to one peer.
            return missing <= absent_peers * math.ceil(expected / 2)
        # Later boards and bridges join up to four GPUs, with equally many links between any two.
        # So missing / expected must equal absent / peers. For example, one absent peer of 3 explains 6 links of 18.
        return any(missing * peers == expected * absent for peers in (2, 3) for absent in range(1, absent_peers + 1))

    def _lanes_expected(self, reading: Reading, neighbours: Collection[str]) -> int:
        """Return how many PCIe lanes a GPU should have: as many as its widest neighbour, if its slot has them."""
        # Some models narrow their link when idle. So a neighbour's lanes count only if they were seen in a performance
        # state at least as idle as this GPU's.
        seen = (self._lanes.get(uuid, {}) for uuid in neighbours)
        neighbour_lanes = [
            lanes for by_state in seen for state, lanes in by_state.items() if state >= reading.performance_state
        ]
        most = self._cap_at_accepted(reading, gpu_faults.PCIE_NARROW, max(neighbour_lanes, default=0))
        return min(most, reading.lanes_max or most)

    def _cap_at_accepted(self, reading: Reading, reason: str, count: int) -> int:
        """Cap an expected number of links or lanes at the number that an admin has accepted for this card."""
        return min(count, self.accepted.get(reading.uuid, {}).get(reason, count))
