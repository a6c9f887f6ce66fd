"""The locations of nodes, and the choice of nodes that are close to each other. See docs/gpus/bookings.md.

A node's site comes from its join token, and its fabric and rack from operators' labels. The node cannot set them.

A *fabric* is a fast network between nodes of one site, such as InfiniBand. A *level* is one way to group nodes: by
site, fabric or rack. A *repair* replaces the failed nodes of a GPU booking. A GPU is *unready* while it is not yet
cleaned or released after its last customer.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from operator import attrgetter
from typing import Final, NamedTuple, Protocol, TypeVar

from bettercompute.text.quoting import shown

__all__: list[str] = []

SITE_KEY: Final = "site"
FABRIC_KEY: Final = "fabric"
RACK_KEY: Final = "rack"
KEYS: Final = (SITE_KEY, FABRIC_KEY, RACK_KEY)


class Location(NamedTuple):
    """A node's location. Sites may reuse the names of fabrics and racks, so these are (site, name) pairs."""

    site: str
    fabric: tuple[str, str]
    """The nodes of a site that have no such label count as one fabric."""
    rack: tuple[str, str]
    """A node without such a label counts as a rack of its own."""


class Candidate(Protocol):
    """A node that has free capacity for its share of a booking."""

    @property
    def location(self) -> Location:
        """Return its location."""

    @property
    def rank(self) -> tuple[int, int, str]:
        """Return how many of its GPUs may keep the booking waiting, how many stay free, and its id."""


_Node = TypeVar("_Node", bound=Candidate)
_Level = Callable[[Location], Hashable]

_SITE: Final[_Level] = attrgetter("site")
_FABRIC: Final[_Level] = attrgetter("fabric")
_RACK: Final[_Level] = attrgetter("rack")


def location_of(node_id: str, labels: Mapping[str, str]) -> Location:
    """Return a node's location, from its values for `KEYS`."""
    site = labels.get(SITE_KEY, "")
    # A node without a rack label gets the rack `of NODE_ID`. No label has a space, so no real rack has that name.
    return Location(site, (site, labels.get(FABRIC_KEY, "")), (site, labels.get(RACK_KEY) or f"of {node_id}"))


def choose_closest_nodes(
    kinds: Collection[Sequence[_Node]],
    count: int,
    *,
    may_split: bool,
    kept: Sequence[Location] = (),
    replaced: Sequence[Location] = (),
) -> list[_Node]:
    """Return `count` nodes of one kind, in one fabric and in the fewest racks. Empty: there are not enough.

    `kinds` has a list of candidates for each GPU model. With `may_split`, if no fabric has enough nodes, they may be
    in one site, or else in the fewest sites. For a repair, `kept` has the locations of the nodes that stay in the
    booking, and `replaced` the locations of the failed ones.
    """
    before_repair = (*kept, *replaced)

    def cost(nodes: Sequence[_Node], pool_size: int) -> tuple[int | str, ...]:
        """Return a key that sorts the best choice first. `pool_size` is how many nodes it was chosen from."""
        added = [node.location for node in nodes]
        sites, fabrics, racks = (len(set(map(level, (*kept, *added)))) for level in (_SITE, _FABRIC, _RACK))
        # A repair stays where most of the booking is, because the customer's files and networks are there.
        in_other_site = _count_outside(_SITE, before_repair, added)
        in_other_fabric = _count_outside(_FABRIC, before_repair, added)
        unready, free_gpus_left, node_ids = zip(*(node.rank for node in nodes), strict=True)
        return (
            sites,
            fabrics,
            in_other_site,
            in_other_fabric,
            sum(unready),
            racks,
            sum(free_gpus_left),  # fuller nodes first, to keep whole machines free
            pool_size,  # the smallest fabric first, so that large fabrics stay free for large bookings
            node_ids[0],
        )

    # Each option is the best nodes of one pool, and the pool's size. A pool is the nodes of one GPU model in one
    # fabric, in one site, or anywhere.
    # The options of narrower levels stay in the list, and compete with those of the wider ones.
    options: list[tuple[list[_Node], int]] = []
    best: list[_Node] = []
    levels: list[_Level] = [_FABRIC, _SITE, _anywhere] if may_split else [_FABRIC]
    for level in levels:
        pools = (pool for nodes in kinds for pool in _grouped(nodes, level).values() if len(pool) >= count)
        options += [(_best_of_pool(pool, count, kept), len(pool)) for pool in pools]
        if options:
            best, _ = min(options, key=lambda option: cost(*option))
            # Try the next wider level only if the booking would still span several fabrics.
            spanned_fabrics = {location.fabric for location in kept} | {node.location.fabric for node in best}
            if len(spanned_fabrics) == 1:
                break
    return best


def list_location_warnings(found: Collection[Location], *, names_fabrics: bool = True) -> list[str]:
    """Return a warning if the locations of a booking's nodes are not in one site and one fabric.

    `names_fabrics` adds the fabrics' names, which only the provider is shown.
    """
    sites = sorted({location.site for location in found})
    fabrics = sorted({location.fabric for location in found})
    if len(fabrics) < 2:
        return []
    if len(sites) > 1:
        where = f"{len(sites)} sites ({', '.join(sites)})"
    else:
        names = ", ".join(shown(name) if name else "no label" for _, name in fabrics)
        where = f"{len(fabrics)} fabrics of the site {sites[0]}" + (f" ({names})" if names_fabrics else "")
    return [f"the booking's nodes are in {where}, so a job across them will be slow or may not run at all"]


def _count_outside(level: _Level, locations: Iterable[Location], others: Iterable[Location]) -> int:
    """Return how many of `locations` are in a site or fabric that none of `others` is in."""
    places = set(map(level, others))
    return sum(level(location) not in places for location in locations)


def _anywhere(_: Location) -> None:
    return None  # the widest level: all nodes get the same key, and so form one group


def _best_of_pool(pool: Sequence[_Node], count: int, kept: Sequence[Location]) -> list[_Node]:
    """Return the best nodes of a pool that has enough, the best first."""
    for level in (_SITE, _FABRIC):
        pool = _from_fewest_groups(level, pool, count, kept)
    # An extra rack hurts the customer less than waiting for GPUs. So take the nodes with the fewest unready GPUs, and
    # minimize the racks only among the nodes that tie at the cutoff.
    unready_cutoff = sorted(map(_unready_count, pool))[count - 1]
    below_cutoff = [node for node in pool if _unready_count(node) < unready_cutoff]
    at_cutoff = [node for node in pool if _unready_count(node) == unready_cutoff]
    used_locations = [*kept, *(node.location for node in below_cutoff)]
    rest = _from_fewest_groups(_RACK, at_cutoff, count - len(below_cutoff), used_locations)
    return sorted([*below_cutoff, *rest], key=attrgetter("rank"))[:count]


def _unready_count(node: Candidate) -> int:
    unready, _, _ = node.rank
    return unready


def _from_fewest_groups(level: _Level, pool: Sequence[_Node], count: int, used: Iterable[Location]) -> list[_Node]:
    """Return at least `count` nodes, from as few additional sites, fabrics or racks as possible.

    All nodes in the groups that `used` already occupies come first. Then whole groups are added, the largest first.
    """
    groups = _grouped(sorted(pool, key=attrgetter("rank")), level)
    used_keys = dict.fromkeys(map(level, used))
    chosen = [node for key in used_keys for node in groups.pop(key, ())]
    largest_first = sorted(groups.values(), key=len, reverse=True)
    for index, group in enumerate(largest_first):
        if (missing := count - len(chosen)) <= 0:
            break
        if len(group) >= missing:  # one more group will do, so take the one that fits most tightly
            large_enough = (other_group for other_group in largest_first[index:] if len(other_group) >= missing)
            return chosen + min(large_enough, key=lambda other_group: _tightness(other_group, missing))
        chosen += group
    return chosen


def _tightness(group: Sequence[Candidate], count: int) -> tuple[int, int, int]:
    """Return a key that sorts first the group with the fewest unready GPUs, then with the least left over."""
    unready, free_gpus_left, _ = zip(*(node.rank for node in group[:count]), strict=True)
    return sum(unready), sum(free_gpus_left), len(group)


def _grouped(nodes: Iterable[_Node], level: _Level) -> dict[Hashable, list[_Node]]:
    groups: dict[Hashable, list[_Node]] = {}
    for node in nodes:
        groups.setdefault(level(node.location), []).append(node)
    return groups
