"""`--csv`: a spreadsheet gets whole values, and evaluates none of them."""

from __future__ import annotations

import csv
import io

import pytest
from typer.testing import CliRunner

from bettercompute.cli.application import app
from bettercompute.cli.client import ApiClient
from bettercompute.cli.tables import Table

OWNER = "=1+1"
REASON = '<!channel> "now",\nplease'
NODES = [f"gpu-{number}" for number in range(9)]
TIME = "2026-12-24T10:00:00.000Z"
USAGE = {"instance_id": "i", "name": "web", "owner": OWNER, "day": "2026-12-24", "running_ms": 5, "cpu_ms": 1}
USAGE |= {"received_bytes": 2, "sent_bytes": 3}
BOOKING = {"booking_id": "b", "state": "ended", "owner": OWNER, "gpus": 8, "model": None, "reason": REASON}
BOOKING |= {"starts_at": TIME, "ends_at": TIME, "node_ids": NODES, "allocations": []}
MACHINE = dict.fromkeys(("name", "mac", "site", "state", "image", "in_ramdisk", "node_state", "step", "boot_step"), "")
MACHINE |= {"tenant": OWNER, "workflow": {"state": "failed", "reason": REASON}, "labels": {}}
ERASURE = {"ended_at": TIME, "level": "clear", "asked_by": "ann", "verified": True, "tenant": OWNER}
ERASURE |= {"disks": [{"serial": "@SUM(A1)", "model": REASON, "method": "zero"}]}
LINE = dict.fromkeys(("kind", "name", "item", "unit", "per", "currency", "reference", "resource_id", "service"), "")
LINE |= dict.fromkeys(("plan_version", "vcpus", "memory_bytes", "disk_bytes", "quantity", "price", "cap"), "1")
LINE |= {"owner": OWNER, "day": "2026-12-24", "line_id": 1, "amount": "-2.50", "covered": False}


@pytest.mark.parametrize(
    ("command", "item", "cells"),
    [
        ("instances usage --daily", USAGE, {"owner": "'=1+1", "running_ms": "5"}),
        ("bookings list", BOOKING, {"owner": "'=1+1", "notes": REASON, "node_ids": " ".join(NODES), "ends_at": TIME}),
        ("ledger list", LINE, {"owner": "'=1+1", "amount": "-2.50", "covered": "false"}),
        ("machines list", MACHINE, {"tenant": "'=1+1", "reason": REASON, "power": ""}),
        ("machines erasures m", ERASURE, {"tenant": "'=1+1", "disk": "'@SUM(A1)", "model": REASON, "ended": TIME}),
    ],
)
def test_lists_are_whole_and_stay_text(command, item, cells, monkeypatch):
    def printed(pages):
        monkeypatch.setattr(ApiClient, "pages", lambda *_, **__: iter(pages))
        result = CliRunner().invoke(app, [*command.split(), "--csv", "--api", "http://api.invalid"])
        assert result.exit_code == 0, result.output
        return csv.DictReader(io.StringIO(result.stdout))

    assert [{name: row[name] for name in cells} for row in printed([item] * 501)] == [cells] * 501
    assert set(printed([]).fieldnames) >= set(cells), "an empty list has its header"


@pytest.mark.parametrize("text", ["=1", "+1", "-1+1", "@A1", " =1", "\t=1", "\r=1", "\n=1", "=\n1", "\uff1d1"])
def test_what_a_spreadsheet_would_evaluate_gets_an_apostrophe(text):
    _, record = Table(["text", "number", "nothing"]).comma_separated([[text, -1, None]])
    assert list(csv.reader(io.StringIO(record, newline=""))) == [[f"'{text}", "-1", ""]]
