"""Plans and price lists. Every version stays, because the ledger needs it."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from dataclasses import asdict, replace

from bettercompute.billing.plans import Plan
from bettercompute.billing.tariff import PriceList, Tariff
from bettercompute.store.columns import columns
from bettercompute.store.database import Queries, Row, Transaction

__all__ = ["add_plan", "lock", "plan", "plans", "price_lists", "put_prices", "tariff", "withdraw_plan"]


async def lock(transaction: Transaction) -> None:
    """Lock plans and prices against concurrent changes."""
    await transaction.execute("catalog.lock")


async def plan_versions(queries: Queries, versions: Collection[tuple[str, int]]) -> dict[tuple[str, int], Plan]:
    """Return plans by name and version. A restored database may lack some."""
    if not versions:
        return {}
    rows = await queries.fetch("catalog.plan_versions", **columns(list(versions), "names", "versions"))
    return {(row["name"], row["version"]): _plan(row) for row in rows}


async def plans(queries: Queries, *, with_former: bool = False) -> list[Plan]:
    """Return the plans that are on sale, sorted by name. `with_former` adds withdrawn and replaced versions."""
    return list(map(_plan, await queries.fetch("catalog.plans", with_former=with_former)))


async def plan(queries: Queries, name: str, *, version: int | None = None) -> Plan | None:
    """Return a version of a plan, or the one that is on sale."""
    return next(map(_plan, await queries.fetch("catalog.plan", name=name, version=version)), None)


async def withdraw_plan(transaction: Transaction, name: str) -> None:
    """Withdraw a plan from sale."""
    await transaction.execute("catalog.withdraw_plan", name=name)


async def add_plan(transaction: Transaction, new: Plan) -> Plan:
    """Put a plan on sale in place of its former version, and return it with its number."""
    await withdraw_plan(transaction, new.name)
    [row] = await transaction.fetch("catalog.add_plan", name=new.name, terms=_terms(new))
    return replace(new, version=row["version"])


async def retitle_plan(transaction: Transaction, changed: Plan) -> None:
    """Store the title and the description of the version that is on sale."""
    texts = json.dumps({"title": changed.title, "description": changed.description})
    await transaction.execute("catalog.retitle_plan", name=changed.name, texts=texts)


async def add_version(transaction: Transaction, forgotten: Plan) -> None:
    """Store a plan version that a restored database has lost, under its original number.

    It goes on sale if it is the newest.
    """
    stored_versions = [
        stored.version for stored in await plans(transaction, with_former=True) if stored.name == forgotten.name
    ]
    is_newest = forgotten.version > max(stored_versions, default=0)
    if is_newest:
        await withdraw_plan(transaction, forgotten.name)
    await transaction.execute(
        "catalog.add_version",
        on_sale=is_newest,
        name=forgotten.name,
        version=forgotten.version,
        terms=_terms(forgotten),
    )


async def price_lists(queries: Queries) -> list[PriceList]:
    """Return every price list, the oldest first."""
    return [
        PriceList(row["since_ms"], json.loads(row["prices"]), json.loads(row["gpu_price_names"]))
        for row in await queries.fetch("catalog.price_lists")
    ]


async def put_prices(
    transaction: Transaction, prices: Mapping[str, int], *, gpu_price_names: Mapping[str, str] | None = None
) -> None:
    """Let a price list apply from now on."""
    await transaction.execute("catalog.put_prices", **_price_columns(prices, gpu_price_names or {}))


async def put_past_prices(transaction: Transaction, past: PriceList) -> None:
    """Store a price list that has applied since an earlier time."""
    columns = _price_columns(past.prices, past.gpu_price_names)
    await transaction.execute("catalog.put_past_prices", since_ms=past.since_ms, **columns)


async def tariff(queries: Queries) -> Tariff:
    """Return all prices that there have been."""
    return Tariff(await plans(queries, with_former=True), await price_lists(queries))


def _price_columns(prices: Mapping[str, int], gpu_price_names: Mapping[str, str]) -> dict[str, str]:
    return {"prices": json.dumps(prices), "gpu_price_names": json.dumps(dict(gpu_price_names))}


def _terms(plan: Plan) -> str:
    return json.dumps({key: value for key, value in asdict(plan).items() if key not in ("name", "version")})


def _plan(row: Row) -> Plan:
    terms = {key: value for key, value in json.loads(row["terms"]).items() if key in Plan.__dataclass_fields__}
    terms.setdefault("traffic_pooled", False)  # a plan that 0.3.0 stored lacks this term
    terms |= {key: tuple(terms.get(key, ())) for key in ("deny_out", "sites")}  # JSON has only lists
    return Plan(**terms | {"name": row["name"], "version": row["version"]})
