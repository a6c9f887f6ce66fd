"""The same games, with a database that is backed up and restored at any points.

Each resource then costs what it did before the restore, or `recovery list` accounts for the difference.
"""

from collections import Counter
from datetime import UTC, datetime
from fractions import Fraction
from itertools import pairwise

import pytest

from bettercompute.models.times import rfc3339
from bettercompute.store import instances
from tests.instances import played_pool
from tests.instances.greedy.bill import ROUNDING
from tests.instances.greedy.game import game  # noqa: F401 - a fixture
from tests.instances.shop import YEAR, api_context, context, folder, shop, store  # noqa: F401 - fixtures
from tests.instances.shop_gpus import gpus  # noqa: F401 - a fixture
from tests.instances.shop_restores import back_up
from tests.seeds import seeds

# ruff: noqa: F811 - fixtures

SEEDS = seeds(30, in_every_run=[1])


async def costs(shop):
    """Return the amounts up to now, by resource and kind."""
    sums = Counter()
    for month in range(1, datetime.fromtimestamp(shop.now_ms // 1000, UTC).month + 1):
        for one in (await shop.ask("GET", "ledger/costs", owner="acme", month=f"{YEAR}-{month:02}"))["items"]:
            sums[one["resource_id"], one["kind"]] += Fraction(one["amount"])
    return sums


async def settle(game, decisions, *, price_changes):
    """Do what docs/reference/after-a-restore.md says, as far as it needs no record of the customer's calls."""
    shop = game.shop
    for name, version in (one["id"].split("/") for one in decisions if one["kind"] == "plan"):
        terms = {"hourly": game.bill.plans[name, int(version)]["hourly"], "as_version": int(version)}
        await shop.ask("PATCH", f"plans/{name}", terms)
    for change in price_changes:
        await shop.ask("PATCH", "prices", change)
    adopted = [one["id"] for one in decisions if one["kind"] == "adopted"]
    gone = {one.instance_id for one in await instances.get_many(shop.database, adopted) if one.awaits_host}
    for key in adopted:
        await shop.ask("POST", "ledger/accept", {"resource_ids": [key], "waive": key in gone})
    await shop.ask("POST", "recovery/confirm", {"topic": "changes"})
    await shop.close_days()


def is_lost(resource_id, kind, history):
    """Return whether nobody can know what a resource cost, so that only the entry about the lost time can tell of it.

    `history` has the holdings from the backup to the restore.
    """
    if kind == "traffic":  # all instances share one pool
        return True
    states = [held.terms().get((resource_id, kind) if kind == "backup" else resource_id) for held in history]
    if kind == "backup":
        return any((before or set()) - (after or set()) for before, after in pairwise(states))
    changes = sum(before != after for before, after in pairwise(states))
    last = history[-1]
    on_hosts = {entry.instance_id for entry in last.entries}
    assigned = {one.prefix for entry in last.entries for one in entry.floating_addresses}
    on_hosts |= {one["address_id"] for one in last.addresses if one["prefix"] in assigned}
    on_hosts |= {one["booking_id"] for one in last.bookings}
    return changes > 1 or (kind == "booking" and changes) or (states[0] is None and resource_id not in on_hosts)


@pytest.mark.parametrize("seed", SEEDS)
async def test_a_restore_changes_no_amount_that_recovery_list_does_not_account_for(game):
    shop = game.shop
    await game.play(game.dice.randint(20, 60))
    backup, first, prices_known = await back_up(shop), len(game.history) - 1, len(game.price_changes)
    game.log.append("the database is backed up")
    await game.play(game.pick([3, 10, 40]))
    await game.wait()
    before = await costs(shop)

    records = await played_pool.records(shop)
    await backup.restore()
    await played_pool.adopt(shop, records)
    await shop.scan()
    node = game.gpus.nodes["g1"]
    await game.gpus.connect(node, True)
    for _ in range(3):  # the node learns that its spec is old, reports its bookings, and gets them back
        await game.gpus.until(lambda: node.signed is not None)
    decisions = (await shop.ask("GET", "recovery"))["decisions"]
    await settle(game, decisions, price_changes=game.price_changes[prices_known:])
    after = await costs(shop)

    [lost_time] = [one for one in decisions if (one["kind"], one["id"]) == ("topic", "ledger")]
    assert f"and {rfc3339(shop.now_ms)}" in lost_time["text"]
    named = {one["id"] for one in decisions}
    unexplained = {
        key: (float(before[key]), float(after[key]))
        for key in before.keys() | after.keys()
        if abs(before[key] - after[key]) > ROUNDING and key[0] not in named and not is_lost(*key, game.history[first:])
    }
    assert not unexplained
    assert any(before.values())
