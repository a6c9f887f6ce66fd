"""`/v1/fleet`: every node in a few columns. A caller reads it whole once, and then only what has changed.

All callers share one in-memory copy, which is refreshed only when a request finds it stale. Each response has a tag
that identifies this process and the version of its copy. A tag from another process gets the whole fleet, so restarts
and multiple API processes need no special handling.
"""

from __future__ import annotations

import asyncio
import gzip
import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Annotated, Any, Final, NamedTuple

from fastapi import APIRouter, Header, Query, Request, Response
from pydantic import Field, StringConstraints

import bettercompute
from bettercompute.api import callers, hosts, label_scopes
from bettercompute.api.auth import Principal
from bettercompute.api.context import ApiContext
from bettercompute.models.fields import Storable
from bettercompute.models.model import Model
from bettercompute.store import booking_table, instance_views, nodes
from bettercompute.store.nodes import FleetNode
from bettercompute.store.slices import paced_slices

# The copy stays fresh for AGE_PER_READ times as long as reading it took, and for at least AGE_MS_MIN. Refreshing thus
# costs at most a twentieth of a core, however many callers there are. AGE_MS_MAX takes precedence:
# otherwise one slow database read during an incident would keep the copy stale for a long time afterwards.
AGE_MS_MIN: Final = 1_000
AGE_MS_MAX: Final = 5_000
AGE_PER_READ: Final = 20
# How many nodes' inventories one refresh decodes. Later refreshes decode the rest.
_HOSTS_PER_READ: Final = 5_000
# How many nodes are read or encoded at a time. Each takes some microseconds, in which no other request is served.
_NODES_PER_SLICE: Final = 1_000
# How many deleted nodes are remembered for deltas.
# Beyond that, all tags are invalidated and every caller reloads the whole fleet.
GONE_MAX: Final = 10_000
TAG_CHARACTERS_MAX: Final = 64
# How many responses are cached, one for each version in a caller's tag. Most callers have a recent version.
ANSWERS_MAX: Final = 16
# gzip levels. The whole fleet is compressed once for many callers, but a delta serves only a few.
WHOLE_LEVEL: Final = 5
CHANGES_LEVEL: Final = 1

router = APIRouter(prefix="/v1/fleet", tags=["nodes"])


class FleetDetailsShape(Model):
    """What only some nodes have. A field that would say nothing new is left out."""

    hostname: str = ""
    """The host's name, if it is not the node's id."""
    peer_address: str = ""
    """Where its session came from, if that is not its address, as behind NAT or a load balancer."""
    conditions: list[str] = Field(default_factory=list)
    """The types of the conditions that hold."""


class FleetShape(Model):
    """The fleet, or what has changed since a tag."""

    tag: str
    """Pass it as `since` to get only later changes."""
    release: str
    """The version of the control plane."""
    whole: bool
    """True: the response lists every node, not just changes."""
    gone: list[str]
    """Nodes that were deleted (`nodes forget`)."""
    labels: list[dict[str, str]]
    """The distinct sets of labels. Nodes refer to them by index."""
    nodes: list[tuple[str, str, int, str, str, str, int, int]]
    """Id, state, since when (Unix ms), site, role, address, flags and the index of its labels in `labels`.

    The address is the node's own, as `/v1/nodes` has it. Until the node has reported one, it is that of its session.
    Flags are the sum of 1: locked, 2: revoked, 4: quarantined.
    """
    has_instances: bool = False
    """Whether a host is enabled for instances, or an instance exists."""
    has_gpus: bool = False
    """Whether a node with GPUs is enabled, or a booking exists."""
    details: dict[str, FleetDetailsShape] = Field(default_factory=dict)
    """By id, for those of `nodes` that have any."""


class _Inventory(NamedTuple):
    """A node's host name and address from its inventory, and when it reported them."""

    reported_ms: int = 0
    hostname: str = ""
    address: str = ""


_UNREPORTED: Final = _Inventory()


class FleetCopy:
    """An in-memory copy of the fleet. For each node it records the version of the copy that last changed it."""

    def __init__(self, context: ApiContext) -> None:
        self._context = context
        # The random part of every tag. Empty: the fleet has not been read yet.
        self._tag_prefix = ""
        self._version = 0
        self._nodes: dict[str, FleetNode] = {}
        self._inventories: dict[str, _Inventory] = {}
        self._changed_in_version: dict[str, int] = {}
        self._deleted_in_version: dict[str, int] = {}
        # Compressed responses, by the version in the caller's tag. The key None has the whole fleet.
        self._answers: dict[int | None, bytes] = {}
        # The response's fields `has_instances` and `has_gpus`.
        self._features: dict[str, bool] = {}
        self._read_at_ms = 0
        self._stale_at_ms = 0
        self._lock = asyncio.Lock()
        self._scoped_lock = asyncio.Lock()

    @property
    def age_ms(self) -> int:
        """How long ago the read of this copy began."""
        return self._context.world.clock.monotonic_ms() - self._read_at_ms

    async def answer(self, since: str) -> bytes:
        """Return the compressed response for a tag. An empty tag gets the whole fleet."""
        async with self._lock:
            await self._refresh()
            prefix, _, version = since.rpartition(".")
            is_own_tag = prefix == self._tag_prefix and version.isascii() and version.isdigit()
            client_version = int(version) if is_own_tag else None
            if client_version not in self._answers:
                if len(self._answers) >= ANSWERS_MAX:
                    oldest = next(iter(self._answers))
                    del self._answers[oldest]
                self._answers[client_version] = await self._encode(client_version)
            return self._answers[client_version]

    async def within(self, caller: Principal) -> bytes:
        """Return all nodes within the caller's label scope. A delta would reveal nodes that have left it."""
        # Serve one caller at a time. Concurrent callers would each keep their own JSON of the fleet in memory,
        # and each would add a slice of work to every turn of the event loop.
        async with self._scoped_lock:
            return await self._encode_within(caller)

    async def _encode_within(self, caller: Principal) -> bytes:
        async with self._lock:
            await self._refresh()
            fleet_nodes = list(self._nodes.values())
        required_labels = (caller.labels or {}).items()
        visible: list[FleetNode] = []
        async for chunk in paced_slices(fleet_nodes, _NODES_PER_SLICE):
            # Narrow the chunk cheaply by the cached labels first. The database then makes the final decision.
            label_texts = {node.labels for node in chunk}
            matching_texts = {text for text in label_texts if required_labels <= json.loads(text).items()}
            candidate_ids = [node.node_id for node in chunk if node.labels in matching_texts]
            in_scope = await label_scopes.within(self._context.database, caller, candidate_ids)
            visible += [node for node in chunk if in_scope is None or node.node_id in in_scope]
        return await _encoded(visible, self._inventories, features=self._features, level=CHANGES_LEVEL)

    async def _refresh(self) -> None:
        clock = self._context.world.clock
        began_ms = clock.monotonic_ms()
        is_fresh = bool(self._tag_prefix) and began_ms < self._stale_at_ms
        if is_fresh:
            return
        fleet_nodes, changed, with_new_inventory = await self._read_nodes()
        features = {
            "has_instances": await instance_views.in_use(self._context.database),
            "has_gpus": await booking_table.in_use(self._context.database),
        }
        new_inventories = await self._read_inventories(with_new_inventory)
        # Nothing is awaited from here on, so a read that fails or is cancelled leaves the copy as it was.
        self._inventories.update(new_inventories)
        changed.extend(new_inventories.keys())
        if features != self._features:
            self._features = features
            self._answers.clear()
        gone = self._nodes.keys() - fleet_nodes.keys()
        is_first_read = not self._tag_prefix
        if is_first_read or len(self._deleted_in_version) > GONE_MAX:  # a new prefix invalidates all tags
            self._tag_prefix = self._context.world.ids.random_bytes(6).hex()
            self._deleted_in_version.clear()
            self._answers.clear()
        if changed or gone:
            self._add_version(changed=changed, gone=gone)
        self._nodes = fleet_nodes
        now_ms = clock.monotonic_ms()
        self._read_at_ms = began_ms
        self._stale_at_ms = now_ms + min(AGE_MS_MAX, max(AGE_MS_MIN, AGE_PER_READ * (now_ms - began_ms)))

    def _add_version(self, *, changed: Sequence[str], gone: Iterable[str]) -> None:
        self._version += 1
        self._answers.clear()
        self._changed_in_version.update(dict.fromkeys(changed, self._version))
        for node_id in gone:
            del self._changed_in_version[node_id]
            self._inventories.pop(node_id, None)
            self._deleted_in_version[node_id] = self._version
        for node_id in changed:  # a deleted node may have joined again
            self._deleted_in_version.pop(node_id, None)

    async def _read_nodes(self) -> tuple[dict[str, FleetNode], list[str], list[FleetNode]]:
        """Return all nodes, the ids of those that differ from the copy, and the nodes with a newer inventory."""
        fleet_nodes: dict[str, FleetNode] = {}
        changed: list[str] = []
        with_new_inventory: list[FleetNode] = []
        # Nodes with the same labels share one string.
        label_sets: dict[str, str] = {}
        after = ""
        while True:
            page = await nodes.fleet(self._context.database, after=after, page_size=_NODES_PER_SLICE)
            for node in page:
                # An unchanged node keeps its objects, so a refresh creates little work for the garbage collector.
                cached = self._nodes.get(node.node_id)
                if cached is not None and cached == node:
                    current = cached
                else:
                    current = node._replace(labels=label_sets.setdefault(node.labels, node.labels))
                    changed.append(node.node_id)
                fleet_nodes[current.node_id] = current
                if current.host_reported_ms != self._inventories.get(current.node_id, _UNREPORTED).reported_ms:
                    with_new_inventory.append(current)
            if len(page) < _NODES_PER_SLICE:
                return fleet_nodes, changed, with_new_inventory[:_HOSTS_PER_READ]
            after = page[-1].node_id

    async def _read_inventories(self, with_new_inventory: Sequence[FleetNode]) -> dict[str, _Inventory]:
        if not with_new_inventory:
            return {}
        found = await hosts.read(self._context.database, [node.node_id for node in with_new_inventory])
        new_inventories: dict[str, _Inventory] = {}
        for node in with_new_inventory:
            if host := found.get(node.node_id):
                new_inventories[node.node_id] = _Inventory(node.host_reported_ms, host.hostname, host.address)
            else:
                new_inventories[node.node_id] = _UNREPORTED
        return new_inventories

    async def _encode(self, client_version: int | None) -> bytes:
        tag = f"{self._tag_prefix}.{self._version}"
        if client_version is None:
            all_nodes = list(self._nodes.values())
            return await _encoded(all_nodes, self._inventories, tag=tag, features=self._features, level=WHOLE_LEVEL)
        changed = [
            self._nodes[node_id] for node_id, version in self._changed_in_version.items() if version > client_version
        ]
        gone = [node_id for node_id, version in self._deleted_in_version.items() if version > client_version]
        return await _encoded(
            changed, self._inventories, tag=tag, gone=gone, whole=False, features=self._features, level=CHANGES_LEVEL
        )


async def _encoded(
    fleet_nodes: Sequence[FleetNode],
    inventories: Mapping[str, _Inventory],
    *,
    tag: str = "",
    gone: Iterable[str] = (),
    whole: bool = True,
    features: dict[str, bool],
    level: int,
) -> bytes:
    """Return a `FleetShape` as JSON, compressed with gzip at `level`. Other requests run between its chunks."""
    label_indexes: dict[str, int] = {}
    row_texts, details_texts = [], []
    async for chunk in paced_slices(fleet_nodes, _NODES_PER_SLICE):
        rows, details = [], {}
        for node in chunk:
            inventory = inventories.get(node.node_id, _UNREPORTED)
            label_index = label_indexes.setdefault(node.labels, len(label_indexes))
            # The first five fields are the id, state, since_ms, site and role.
            rows.append((*node[:5], inventory.address or node.address, node.flags, label_index))
            if node_details := _details(node, inventory):
                details[node.node_id] = node_details
        row_texts.append(_json_without_brackets(rows))
        if details:
            details_texts.append(_json_without_brackets(details))
    head = {"tag": tag, "release": bettercompute.__version__, "whole": whole, "gone": list(gone), **features}
    # The labels come from the database as JSON text, so splice them in without parsing.
    labels = ",".join(label_indexes.keys())
    all_rows = ",".join(row_texts)
    all_details = ",".join(details_texts)
    head_json = _json_without_brackets(head)
    text = f'{{"labels":[{labels}],{head_json},"nodes":[{all_rows}],"details":{{{all_details}}}}}'
    # Unlike the JSON encoder, zlib releases the interpreter's lock, so a thread does not hold up the event loop.
    return await asyncio.to_thread(gzip.compress, text.encode(), level)


def _json_without_brackets(value: object) -> str:
    """Return the members of an array or an object as JSON, so that several can be joined with commas."""
    return json.dumps(value, separators=(",", ":"))[1:-1]


def _details(node: FleetNode, inventory: _Inventory) -> dict[str, Any]:
    """Return the fields of a `FleetDetailsShape`. `node.address` is where the node's session came from."""
    details: dict[str, Any] = {}
    if inventory.hostname not in {"", node.node_id}:
        details["hostname"] = inventory.hostname
    if inventory.address and node.address not in {"", inventory.address}:
        details["peer_address"] = node.address
    if node.conditions:
        details["conditions"] = json.loads(node.conditions)
    return details


@router.get("", response_model=FleetShape)
async def get_fleet(
    request: Request,
    caller: callers.FilteredViewerOrCustomer,
    since: Annotated[
        Annotated[str, StringConstraints(max_length=TAG_CHARACTERS_MAX), Storable],
        Query(description="The previous response's `tag`. Returns only later changes."),
    ] = "",
    accept_encoding: Annotated[str, Header(description="With `gzip`, the answer is compressed.")] = "",
) -> Response:
    """Return every node in a few columns, or what has changed. The header `Age` says how many seconds old it is."""
    copy: FleetCopy = request.app.state.fleet
    body = await copy.answer(since) if caller.labels is None else await copy.within(caller)
    headers = {"cache-control": "no-store", "vary": "accept-encoding", "age": str(copy.age_ms // 1_000)}
    if "gzip" in accept_encoding:
        headers["content-encoding"] = "gzip"
    else:
        body = await asyncio.to_thread(gzip.decompress, body)
    return Response(body, media_type="application/json", headers=headers)
