"""What the command line says about a customer's account."""

import json
from functools import partial

import pytest

from bettercompute.cli import output


@pytest.fixture
def run(bettercompute):
    return partial(bettercompute, token="secret-admin")


async def test_people_read_terminated_and_programs_still_read_suspended(run, monkeypatch):
    await run("customers", "add", "acme")
    assert "terminated" not in (await run("customers", "suspend", "acme")).stdout
    await run("customers", "terminate", "acme", "--yes", "--why", "cancelled")
    shown = (await run("customers", "show", "acme")).stdout
    assert ("terminated" in shown, "suspended" in shown) == (True, False)
    assert json.loads((await run("customers", "show", "acme", "--json")).stdout)["state"] == "suspended"
    assert "acme\tsuspended" in (await run("customers", "list")).stdout
    monkeypatch.setattr(output, "on_terminal", lambda: True)
    assert "acme,suspended" in (await run("customers", "list", "--csv")).stdout
    assert "terminated" in (await run("customers", "list")).stdout
    assert "terminated" not in (await run("customers", "resume", "acme")).stdout


async def test_a_credit_mentions_a_shop_only_to_its_customers(run):
    await run("api-tokens", "create", "web", "--role", "shop", "--customer-prefix", "web-")
    for name, has_shop in (("acme", False), ("web-7", True)):
        await run("customers", "add", name)
        done = await run("ledger", "credit", name, "1", "--why", "outage")
        assert (done.exit_code, "shop" in done.stderr) == (0, has_shop)
    assert "has never had anything" in (await run("ledger", "credit", "nobody", "1", "--why", "outage")).stderr
