"""Inventory sections of nodes, and the hashes that each daemon last reported.

An *inventory* is what a node's daemon reports about its machine, in named *sections*. *System labels* are node labels
that are derived from the sections. *Hello* is a daemon's first message in a session.

An inventory is complete when every stored section matches its reported hash. A report is valid no matter which session
delivered it, so these writes do not check the session's epoch.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from bettercompute.store.columns import columns
from bettercompute.store.database import Queries, Transaction


@dataclass(frozen=True, slots=True, kw_only=True)
class NewSection:
    """A section as a daemon sent it: canonical bytes, and their verified SHA-256."""

    node_id: str
    section: str
    sha256: bytes
    body: bytes
    collected_at_ms: int | None


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredSection:
    """A stored section. `agrees`: it matches the hash that the daemon last reported."""

    node_id: str
    section: str
    sha256: bytes
    body: bytes
    collected_at_ms: int | None
    received_at_ms: int
    agrees: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class UnlabelledSection:
    """A section from which no system labels have been derived yet. `received_at` is in PostgreSQL's text form."""

    node_id: str
    section: str
    body: bytes
    received_at: str


async def store_sections(transaction: Queries, sections: Sequence[NewSection]) -> None:
    """Store sections of any nodes.

    If a node's section occurs twice, the last one wins. Sections of deleted nodes are dropped.
    """
    latest = {(section.node_id, section.section): section for section in sections}
    if not latest:
        return
    ordered = [latest[key] for key in sorted(latest)]
    await transaction.execute(
        "inventory.store_sections",
        node_ids=[section.node_id for section in ordered],
        sections=[section.section for section in ordered],
        hashes=[section.sha256 for section in ordered],
        bodies=[section.body for section in ordered],
        collected_ats_ms=[section.collected_at_ms for section in ordered],
    )


async def record_hashes(transaction: Queries, hashes: Mapping[str, Mapping[str, bytes]]) -> None:
    """Store reported hashes by node id and section. Sections that a node does not mention keep their hash."""
    rows = sorted(
        (node_id, section, sha256) for node_id, sections in hashes.items() for section, sha256 in sections.items()
    )
    if not rows:
        return
    await transaction.execute(
        "inventory.record_hashes",
        node_ids=[node_id for node_id, _, _ in rows],
        sections=[section for _, section, _ in rows],
        hashes=[sha256 for _, _, sha256 in rows],
    )


async def replace_hashes(transaction: Transaction, *, node_id: str, hashes: Mapping[str, bytes]) -> None:
    """Replace all hashes of a node by those of its Hello."""
    # The statement keeps the hashes of `sections`, and deletes the others.
    await transaction.execute("inventory.forget_hashes", node_id=node_id, sections=sorted(hashes))
    await record_hashes(transaction, {node_id: hashes})


async def stored_hashes(queries: Queries, *, node_id: str) -> Mapping[str, bytes]:
    """Return the hashes of the stored sections, for the comparison in Hello."""
    return {row["section"]: row["sha256"] for row in await queries.fetch("inventory.stored_hashes", node_id=node_id)}


async def read(
    queries: Queries, *, node_ids: Sequence[str], sections: Sequence[str] | None = None
) -> Mapping[str, Mapping[str, StoredSection]]:
    """Return stored sections by node id and name. `sections` None: all of them."""
    found: dict[str, dict[str, StoredSection]] = {}
    rows = await queries.fetch(
        "inventory.read", node_ids=list(node_ids), sections=None if sections is None else list(sections)
    )
    for row in rows:
        section = StoredSection(**{name: row[name] for name in StoredSection.__dataclass_fields__})
        found.setdefault(section.node_id, {})[section.section] = section
    return found


async def bodies(queries: Queries, *, node_ids: Sequence[str], sections: Sequence[str]) -> dict[str, dict[str, bytes]]:
    """Return only the bodies of stored sections, by node id and name."""
    found: dict[str, dict[str, bytes]] = {}
    for row in await queries.fetch("inventory.bodies", node_ids=list(node_ids), sections=list(sections)):
        found.setdefault(row["node_id"], {})[row["section"]] = row["body"]
    return found


async def disagreeing(queries: Queries, *, node_id: str) -> tuple[str, ...]:
    """Return the reported sections whose stored copy is missing or different."""
    return tuple(row["section"] for row in await queries.fetch("inventory.disagreeing", node_id=node_id))


async def unlabelled(queries: Queries, *, page_size: int) -> list[UnlabelledSection]:
    """Return sections from which no system labels have been derived yet."""
    rows = await queries.fetch("inventory.unlabelled", page_size=page_size)
    return [UnlabelledSection(**{name: row[name] for name in UnlabelledSection.__dataclass_fields__}) for row in rows]


async def set_labels(transaction: Transaction, labels: Sequence[tuple[str, str, str]]) -> None:
    """Set system labels: node id, key and value. An empty value removes the label."""
    removed = [(node_id, key) for node_id, key, value in labels if not value]
    to_set = sorted((node_id, key, value) for node_id, key, value in labels if value)
    await transaction.execute("inventory.remove_labels", **columns(removed, "node_ids", "keys"))
    await transaction.execute("inventory.set_labels", **columns(to_set, "node_ids", "keys", "values"))


async def mark_labelled(transaction: Transaction, sections: Sequence[UnlabelledSection]) -> None:
    """Record that the labels of these sections are set."""
    rows = [(section.node_id, section.section, section.received_at) for section in sections]
    await transaction.execute("inventory.mark_labelled", **columns(rows, "node_ids", "sections", "received_ats"))
