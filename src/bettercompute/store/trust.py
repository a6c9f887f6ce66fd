"""Trust bundles and the keys in them. A new version is published exactly when the content changes.

The content comes from `trust_keys` and `approver_sets`. Code that changes those tables calls `publish` in the same
transaction, under `lock`.

A *trust bundle* is the signed list of the CAs, signing keys and approvers that nodes trust. A node *holds* the version
that it last reported. A *command root* certifies the keys that sign commands and specs, and a *serving CA* issues the
gateways' certificates. Before a key rotation advances, it looks for the nodes that are still *behind*; an operator may
exempt some (`excepted`). `NodesBehind` is a count with the first names, and is also used for gateways and join tokens.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from bettercompute.pki.rotation import EXCEPTED_MAX, NAMED_MAX, KeyStage, NodesBehind, Purpose, TrustedKey
from bettercompute.store import channels
from bettercompute.store.database import Queries, Row, Transaction

# How far a node's bundle version may be ahead of the database's, as after a restore. Higher versions are ignored.
LOST_VERSIONS_MAX = 1_000_000
VERSIONS_SHOWN_MAX = 20


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredBundle:
    """A published bundle."""

    version: int
    content_sha256: bytes
    """Digest of the content without its version."""
    signed_bundle: bytes
    """A serialized SignedTrustBundle, forwarded unchanged."""
    created_at_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Holders:
    """The number of nodes that hold a version."""

    version: int
    connected: int
    nodes: int


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeTrust:
    """The version that a node holds, by its last report."""

    node_id: str
    trust_version: int
    connected: bool
    approver_set_epoch: int | None
    approver_set_sha256: bytes | None


async def current(queries: Queries) -> StoredBundle | None:
    """Return the newest bundle."""
    row = await queries.fetch_one("trust.current")
    return None if row is None else StoredBundle(**{name: row[name] for name in StoredBundle.__dataclass_fields__})


async def bundle_at_last_join(queries: Queries) -> bytes | None:
    """Return the signed bundle that was current when the newest node joined. None: there is no node."""
    row = await queries.fetch_one("trust.bundle_at_last_join")
    return None if row is None else bytes(row["signed_bundle"])


async def lock(transaction: Transaction) -> None:
    """Serialize changes of the trust configuration until the transaction ends."""
    await transaction.execute("trust.lock")


async def publish(
    transaction: Transaction, *, content_sha256: bytes, sign: Callable[[int], bytes], purposes: Sequence[Purpose]
) -> StoredBundle:
    """Return the bundle with this content. Publish it under the next version if it is not the current one.

    The caller holds `lock`. `sign` gets the version and returns the serialized SignedTrustBundle, which lists the keys
    of `purposes`. The new version is also higher than any that a node holds. So nodes accept it even if the database
    was restored from an old backup.
    """
    newest = await current(transaction)
    if newest is not None and newest.content_sha256 == content_sha256:
        return newest
    stored_version = 0 if newest is None else newest.version
    row = await transaction.fetch_one("trust.highest_held", believed_max=stored_version + LOST_VERSIONS_MAX)
    highest_on_nodes = 0 if row is None else row["version"]
    version = max(stored_version, highest_on_nodes) + 1
    await transaction.execute(
        "trust.insert", version=version, content_sha256=content_sha256, signed_bundle=sign(version)
    )
    await transaction.execute("trust.listed_since", version=version, purposes=[str(purpose) for purpose in purposes])
    await transaction.execute("trust.notify", channel=channels.TRUST, payload=str(version))
    published = await current(transaction)
    assert published is not None, "the row was inserted above"
    return published


async def keys(queries: Queries) -> tuple[TrustedKey, ...]:
    """Return every current and former trusted key with its stage."""
    return tuple(_key(row) for row in await queries.fetch("trust.keys"))


async def key_in_use(queries: Queries, purpose: Purpose) -> str | None:
    """Return the SHA-256 of the current key of a purpose. None before the first start."""
    row = await queries.fetch_one("trust.key_in_use", purpose=str(purpose))
    return None if row is None else str(row["key_sha256"])


async def store_keys(
    transaction: Transaction, *, before: Sequence[TrustedKey], after: Sequence[TrustedKey], changed_by: str
) -> bool:
    """Store the keys that differ. Return whether there were any. The caller holds `lock`."""
    changed = [key for key in after if key not in before]
    # At most one key is current and at most one is next, so a key must leave such a stage before another enters it.
    write_order = {KeyStage.RETIRED: 0, KeyStage.PREVIOUS: 1, KeyStage.CURRENT: 2, KeyStage.NEXT: 3}
    for key in sorted(changed, key=lambda key: write_order[key.stage]):
        await transaction.execute(
            "trust.put_key",
            purpose=str(key.purpose),
            key_sha256=key.key_sha256,
            public_der=key.public_der,
            companion_der=key.companion_der,
            stage=str(key.stage),
            first_version=key.first_version,
            changed_by=changed_by,
        )
    return bool(changed)


async def replace_certificates(transaction: Transaction, renewed: Sequence[TrustedKey]) -> None:
    """Store the new certificates of known keys. The caller holds `lock`."""
    for key in renewed:
        await transaction.execute(
            "trust.replace_certificate", purpose=str(key.purpose), key_sha256=key.key_sha256, public_der=key.public_der
        )


async def connected_behind(
    queries: Queries, *, version: int, excepted: Sequence[str] = (), of_excepted: bool = False
) -> NodesBehind:
    """Return the connected nodes that lack `version`.

    The nodes in `excepted` are left out. With `of_excepted`, only they are considered.
    """
    return await _nodes_behind(queries, "trust.connected_behind", excepted, of_excepted, version=version)


async def returning_behind(
    queries: Queries, *, version: int, grace_ms: int, excepted: Sequence[str] = (), of_excepted: bool = False
) -> NodesBehind:
    """Return the nodes that lack `version` and can still reconnect with their certificate, connected or not.

    `grace_ms` is how long ago a certificate may have expired and still allow a re-join.
    """
    arguments = {"version": version, "grace_ms": grace_ms}
    return await _nodes_behind(queries, "trust.returning_behind", excepted, of_excepted, **arguments)


async def issued_before(
    queries: Queries, *, moment_ms: int, grace_ms: int, excepted: Sequence[str] = (), of_excepted: bool = False
) -> NodesBehind:
    """Return the nodes whose current certificate was issued before a moment, or is not in the database."""
    arguments = {"moment_ms": moment_ms, "grace_ms": grace_ms}
    return await _nodes_behind(queries, "trust.issued_before", excepted, of_excepted, **arguments)


async def gateways_serving_under(queries: Queries, *, keys: Sequence[str]) -> NodesBehind:
    """Return the live gateways that reported a certificate of one of these serving CAs."""
    return _count_and_names(await queries.fetch("trust.gateways_serving_under", keys=list(keys), named_max=NAMED_MAX))


async def gateways_serving_untrusted(queries: Queries, *, keys: Sequence[str]) -> NodesBehind:
    """Return the live gateways that reported a certificate of another serving CA than these."""
    return _count_and_names(
        await queries.fetch("trust.gateways_serving_untrusted", keys=list(keys), named_max=NAMED_MAX)
    )


async def gateways_without_node_ca(queries: Queries, *, key: str) -> NodesBehind:
    """Return the live gateways whose reported node CAs do not include `key`."""
    return _count_and_names(await queries.fetch("trust.gateways_without_node_ca", key=key, named_max=NAMED_MAX))


async def tokens_before(queries: Queries, *, version: int, moment_ms: int) -> NodesBehind:
    """Return the valid join tokens made before `version` was published. Version 0: made before `moment_ms`."""
    return _count_and_names(
        await queries.fetch("trust.tokens_before", version=version, moment_ms=moment_ms, named_max=NAMED_MAX)
    )


async def signed_under(queries: Queries, *, keys: Sequence[str]) -> tuple[int, int]:
    """Return how many open commands, and the specs of how many nodes, are signed under these command roots."""
    row = await queries.fetch_one("trust.signed_under", keys=list(keys))
    assert row is not None, "an aggregate returns one row"
    return row["open_commands"], row["specs"]


async def specs_signed_under(queries: Queries, *, keys: Sequence[str], after: str, page_size: int) -> list[str]:
    """Return the next nodes whose current spec is signed under these command roots."""
    rows = await queries.fetch("trust.specs_signed_under", keys=list(keys), after=after, page_size=page_size)
    return [row["node_id"] for row in rows]


async def holders(queries: Queries) -> list[Holders]:
    """Return how many nodes hold each version, newest first."""
    rows = await queries.fetch("trust.holders", versions_max=VERSIONS_SHOWN_MAX)
    return [Holders(version=row["trust_version"], connected=row["connected"], nodes=row["nodes"]) for row in rows]


async def nodes(
    queries: Queries, *, after: str, page_size: int, version: int = 0, behind_only: bool = False
) -> list[NodeTrust]:
    """Return the next nodes with their versions. `behind_only`: only nodes that hold less than `version`."""
    rows = await queries.fetch(
        "trust.nodes", after=after, page_size=page_size, version=version, behind_only=behind_only
    )
    return [NodeTrust(**{name: row[name] for name in NodeTrust.__dataclass_fields__}) for row in rows]


async def _nodes_behind(
    queries: Queries, statement: str, excepted: Sequence[str], of_excepted: bool, **arguments: int
) -> NodesBehind:
    """Run a statement that finds nodes. It skips those in `excepted`, or with `of_excepted` considers only those."""
    named_max = EXCEPTED_MAX if of_excepted else NAMED_MAX
    return _count_and_names(
        await queries.fetch(
            statement, excepted=list(excepted), of_excepted=of_excepted, named_max=named_max, **arguments
        )
    )


def _count_and_names(rows: Sequence[Row]) -> NodesBehind:
    # The rows are only the first names, and each carries the full count in `total`.
    return NodesBehind(count=rows[0]["total"] if rows else 0, names=tuple(row["name"] for row in rows))


def _key(row: Row) -> TrustedKey:
    return TrustedKey(
        purpose=Purpose(row["purpose"]),
        key_sha256=row["key_sha256"],
        public_der=row["public_der"],
        companion_der=row["companion_der"],
        stage=KeyStage(row["stage"]),
        first_version=row["first_version"],
        changed_at_ms=row["changed_at_ms"],
    )
