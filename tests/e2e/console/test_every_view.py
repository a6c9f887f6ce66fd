"""Walk through every page, tab and dialog of the console, on an empty installation and on one with everything."""

import re
import shlex
from urllib.parse import parse_qsl, urlsplit

import pytest

from tests.e2e.conftest import dev_stack
from tests.e2e.console.conftest import sign_in
from tests.e2e.console.walk import DARK_PHONE, HOSTILE, LIGHT_DESK, Walk
from tests.e2e.portal.conftest import branded_stack

pytestmark = [pytest.mark.foreign, pytest.mark.long, pytest.mark.timeout(2400)]

TITLE = shlex.quote(HOSTILE)
BUSINESS = f"""
customers add acme --title {TITLE} --plans small,large --quota backups=5,snapshots=5,networks=3,floating=3,gpus=4
customers set acme --spending-limit 100
volumes create data --size 10GiB --pool fast --owner acme --title {TITLE}
firewalls add web --allow tcp/22,tcp/443 --owner acme
networks add backend --private --owner acme --range 10.0.0.0/24 --title {TITLE}
instances create shop --owner acme --plan small --image debian-13 --firewall web --join backend --title {TITLE} --wait
instances backup shop --wait
instances snapshot shop --name before --wait
addresses add shop-ip --owner acme --network public
addresses assign shop-ip shop --wait
bookings create --owner acme --gpus 1 --until 24h
ledger credit acme 2.50 --why {TITLE}
"""
SIDEBAR = {"", "images", "backups", "customers", "plans", "nodes", "networks", "storage", "runs", "approvals"}
SIDEBAR |= {"events", "health", "audit", "settings"}
# They narrow or order a view, and make no other one.
NARROWING = {"find", "sort", "after", "actor", "action", "target", "node", "steps", "period", "month", "from", "by"}


class ConsoleWalk(Walk):
    base = "/console/"

    def kind_of(self, address):
        url = urlsplit(address)
        path = re.sub(r"[0-9a-f-]{36}|(?<=node-)\d+", "ID", url.path.removeprefix(self.base))
        asked = {f"tab={value}" if name == "tab" else name for name, value in parse_qsl(url.query)}
        return "?".join([path, *sorted(asked - NARROWING)])


def walk_through(page, stack, name):
    sign_in(page, stack, view="")
    walk = ConsoleWalk(page, name, looks=(DARK_PHONE, LIGHT_DESK))
    walk.through("/console/", "/console/join")
    assert not walk.faults, "\n".join(walk.faults)
    return walk


def test_every_view_of_a_new_installation_is_accessible_and_fits_the_window(page):
    with dev_stack("--nodes", "1") as stack:
        assert walk_through(page, stack, "empty").pages >= SIDEBAR


def test_every_view_is_accessible_fits_the_window_and_keeps_text_as_text(page, tmp_path):
    with branded_stack(tmp_path, "--nodes", "2", "--pool", "fast", "--machines", "1") as stack:
        for line in BUSINESS.strip().splitlines():
            stack.run(*shlex.split(line))
        stack.client.post("/v1/routers", {"owner": "acme", "name": "way-out", "network": "backend"})
        stack.client.post("/v1/reserved-addresses", {"owner": "acme", "network": "backend", "address": "10.0.0.9"})
        stack.run("machines", "add", "--file", stack.ready["machines_file"])
        walk = walk_through(page, stack, "full")
    assert walk.pages >= SIDEBAR | {"instances", "instances/ID", "customers?name", "nodes/node-ID", "gpus", "machines"}
    assert {name for name, _ in walk.dialogs} >= {"Suspend…", "Terminate…", "Restore…", "Credit…"}
    assert walk.shows_hostile_text >= {"instances", "instances/ID", "customers", "customers?name"}
