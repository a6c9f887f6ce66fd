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
