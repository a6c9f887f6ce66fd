"""Walk through every page, tab and dialog of the portal, for a customer with one server and then with 200."""

import shlex

import pytest
from playwright.sync_api import expect

from tests.e2e.conftest import until
from tests.e2e.console.steps import button, headline
from tests.e2e.console.walk import DARK_DESK, DARK_PHONE, HOSTILE, LIGHT_DESK, LIGHT_PHONE, LOOKS, NOWHERE, Walk
from tests.e2e.portal.conftest import Customer, assert_presentable, branded_stack

pytestmark = [pytest.mark.foreign, pytest.mark.long, pytest.mark.timeout(1800)]


KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8g"
ISO = {"name": "installer", "format": "iso", "url": "https://images.invalid/installer.iso", "sha256": "1" * 64}
BELONGINGS = f"""
plans add shared --vcpus 1 --memory 1GiB --disk 10GiB --pool fast
customers add acme --plans small,large,shared --quota backups=5,snapshots=5,networks=3,floating=3,gpus=4
volumes create data --size 10GiB --pool fast --owner acme --title {shlex.quote(HOSTILE)}
firewalls add web --allow tcp/22,tcp/443 --owner acme
firewalls add spare --allow tcp/80 --owner acme
networks add backend --private --owner acme --range 10.0.0.0/24 --title {shlex.quote(HOSTILE)}
networks add spare --private --owner acme --range 10.0.1.0/24
"""
# The walk must find at least these, so that one which loses its way fails.
PAGES = {
    *("", "create", "firewalls", "firewalls/ID", "networks", "networks/floating-ips", "gpus", "gpus/ID", "dedicated"),
    *(
        "dedicated/r7-01",
        "volumes",
        "networks/routers",
        "networks/reserved-ips",
        *(f"account/{tab}" for tab in ("keys", "tokens", "spread", "backups", "quotas", "cost")),
    ),
}
TABS = {
    "servers/ID",
    *(f"servers/ID/{tab}" for tab in ("console", "networking", "backups", "resize", "reinstall", "rescue")),
    *(f"servers/ID/{tab}" for tab in ("activity", "delete")),
}


class PortalWalk(Walk):
    base = "/portal/"

    def audit(self):
        assert_presentable(self.page)


@pytest.fixture
def customer(tmp_path):
    """A customer with one of everything, on a stack of its own that has the hosts for 200 servers."""
    with branded_stack(tmp_path, "--nodes", "4", "--pool", "fast") as stack:
        staff = stack.client
        for line in BELONGINGS.strip().splitlines():
            stack.run(*shlex.split(line))
        staff.post("/v1/images", ISO)
        staff.post("/v1/routers", {"owner": "acme", "name": "way-out", "network": "spare"})
        staff.post("/v1/reserved-addresses", {"owner": "acme", "network": "spare", "address": "10.0.1.9"})
        staff.post("/v1/ssh-keys", {"owner": "acme", "name": HOSTILE, "public_key": KEY})
        staff.post("/v1/machines", {"machines": [{"name": "r7-01", "mac": "02:00:00:00:00:01"}]})
        staff.post("/v1/machine-confirmations", {"machines": ["r7-01"], "tenant": "acme"})
        staff.post("/v1/bookings", {"owner": "acme", "gpus": 1, "duration_ms": 86_400_000})
        staff.post("/v1/instances", order_of("shop", title=HOSTILE, labels={"note": HOSTILE}, join=["backend"]))
        until_all_run(staff)
        for line in ("set shop --volume 10GiB --restart", "backup shop", "snapshot shop --name before"):
            stack.run("instances", *line.split(), "--wait")
        for name in ("shop-ip", "spare-ip"):
            staff.post("/v1/addresses", {"name": name, "owner": "acme", "network": "public"})
        stack.run("addresses", "assign", "shop-ip", "shop", "--wait")
        token = stack.run("api-tokens", "create", "deploy", "--role=operator", "--owner=acme", "--self-service")
        yield Customer(stack, "acme", token.stdout.strip(), staff)


def order_of(name, **fields):
    usual = {"owner": "acme", "plan": "small", "image": "debian-13", "firewalls": ["web"], "ssh_key_names": [HOSTILE]}
    return {"name": name, **usual, **fields}


def until_all_run(staff):
    until(lambda: not any(staff.pages("/v1/instances", state="starting")), what="the start of all servers")


def test_every_view_is_accessible_fits_the_window_and_keeps_text_as_text(customer, page):
    staff = customer.stack.client
    customer.sign_in(page, person=HOSTILE)
    one = PortalWalk(page, "1", looks=(DARK_PHONE, LIGHT_DESK))
    one.through("/portal/", f"/portal/{NOWHERE}")
    # Choosing a plan is no link.
    shop = staff.get("/v1/instances/shop")["instance_id"]
    one.through(f"/portal/servers/{shop}/resize?plan=large")
    button(page, "Sign out").click()
    expect(headline(page)).to_have_text("You are signed out")
    one.look_at("signed out", LOOKS, audited=one.looks)

    for number in range(2, 201):
        staff.post("/v1/instances", order_of(f"web-{number}", labels={"env": "prod", "shard": str(number % 8)}))
    until_all_run(staff)
    # The fixture's brand is pale. This walk has the colours of a provider who has chosen none.
    page.route("**/portal/brand.css", lambda route: route.fulfill(content_type="text/css", body=""))
    customer.sign_in(page)
    expect(page.locator("tbody tr")).to_have_count(200)
    many = PortalWalk(page, "200", looks=(LIGHT_PHONE, DARK_DESK))
    many.through("/portal/", is_wanted=lambda kind: not kind.startswith(("servers/", "gpus", "dedicated", "create?")))

    assert not one.faults + many.faults, "\n".join(one.faults + many.faults)
    assert one.pages >= PAGES | TABS
    assert many.pages >= {"", "create", "firewalls/ID", "networks", "account/cost"}
    assert {name for name, _ in one.dialogs} >= {"Open a port…", "Restore…", "Delete server…", "Book GPUs…"}
    assert one.shows_hostile_text >= {"", "create", "servers/ID", "networks", "volumes", "account/keys"}
