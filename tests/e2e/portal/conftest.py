"""One provider with a brand and plans for all tests of the portal, and a new customer for each test."""

from __future__ import annotations

import contextlib
import itertools
import re
import shlex
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Page, expect

from bettercompute.cli.client import ApiClient
from tests.e2e.conftest import Stack, dev_stack, far_from_now, until
from tests.e2e.console.conftest import assert_accessible, browser, new_page, page

__all__ = ["browser", "new_page", "page"]  # fixtures

BRAND = "Example Cloud"
SHOP_URL = "https://shop.example.com/account"
SUPPORT_URL = "https://example.com/support"
# So pale that every page tests the derived colours.
COLOR = "#8fd6ff"
LOGO = """<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 32 32">
<circle cx="16" cy="16" r="14" style="fill: #1283c4"/><script>localStorage.setItem("logo", "ran")</script></svg>"""
SETUP = """
prices set --currency EUR --volume-gib 0.04 --backup-gib 0.01 --snapshot-gib 0.02 --address 1.50
prices set --traffic-tb 1 --gpu 2.50
locations set default --title Frankfurt
networks add public --range 198.18.0.0/22 --range 2001:db8:100::/48
images add debian-13 --url https://images.invalid/debian-13.qcow2 --format qcow2 --sha256 {hash}
images add ubuntu-24.04 --url https://images.invalid/ubuntu-24.04.qcow2 --format qcow2 --sha256 {hash}
backup-plans add nightly --at '{at}' --keep-daily 7
plans add small --vcpus 1 --memory 1GiB --disk 10GiB --traffic 2TB --hourly 0.008 --monthly 5 {terms}
plans add large --vcpus 2 --memory 2GiB --disk 20GiB --traffic 4TB --hourly 0.016 --monthly 10 {terms}
""".format(
    hash="0" * 64, at=far_from_now(), terms="--network public --optional-backup-plan nightly --backups-monthly 1"
)
QUOTAS = "instances=10,disk=500GiB,backups=10,snapshots=10,networks=3,floating=3"
# The product's name, an option of the command line, a host, a UUID, and the internal name of a link's session.
FORBIDDEN = re.compile(r"(?i)better.compute|(?<![\w-])--[a-z]{2,}|\bnode-\d|[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-|link\+")
_TEXTS = """() => [document.title, document.body.innerText, ...["title", "aria-label", "placeholder", "alt", "download"]
  .flatMap((name) => [...document.querySelectorAll(`[${name}]`)].map((one) => one.getAttribute(name)))].join("\\n")"""
_FITS = "[...document.querySelectorAll('html, main')].every((one) => one.scrollWidth <= one.clientWidth)"
_numbers = itertools.count(1)


@dataclass(frozen=True)
class Customer:
    """An account, with a token that has self-service and a client that uses it."""

    stack: Stack
    name: str
    token: str
    client: ApiClient

    def order(self, name: str, **fields: Any) -> dict[str, Any]:
        """Order a server, and return it when it runs."""
        made = self.client.post("/v1/instances", {"name": name, "plan": "small", "image": "debian-13", **fields})
        path = f"/v1/instances/{made['instance_id']}"
        return until(lambda: (found := self.client.get(path))["state"] == "running" and found, what=f"{name} running")

    def link(self, **fields: Any) -> str:
        """Return a sign-in link, as a shop makes it. `fields` are `role`, `self_service` and `person`."""
        return self.stack.client.post(f"/v1/customers/{self.name}/links", {"self_service": True, **fields})["url"]

    def sign_in(self, page: Page, view: str = "", **fields: Any) -> Page:
        """Open `/portal/VIEW` by a sign-in link, and wait until it has loaded."""
        page.goto(self.link(**fields).replace("/portal/#", f"/portal/{view}#"))
        expect(page.locator(".sidebar")).to_be_visible()
        expect(page.locator("[aria-busy=true]")).to_have_count(0)
        return page


@pytest.fixture(scope="session")
def stack(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stack]:
    """Tests share its prices and plans, so they add their own instead of changing these."""
    with branded_stack(tmp_path_factory.mktemp("brand")) as running:
        yield running


@contextlib.contextmanager
def branded_stack(folder: Path, *options: str) -> Iterator[Stack]:
    """Run a provider with the brand and the plans above. `options` are further ones of `dev`."""
    (folder / "logo.svg").write_text(LOGO)
    (folder / "brand.toml").write_text(
        f'[brand]\nname = "{BRAND}"\nlogo = "{folder}/logo.svg"\ncolor = "{COLOR}"\n'
        f'shop_url = "{SHOP_URL}"\nsupport_url = "{SUPPORT_URL}"\n'
        "[api]\nopenstack = true\nportal_token_days = 90\n"
    )
    with dev_stack("--runtime", "files", "--gpus", "4", "--config", str(folder / "brand.toml"), *options) as running:
        for line in SETUP.strip().splitlines():
            running.run(*shlex.split(line))
        yield running


@pytest.fixture
def new_customer(stack: Stack) -> Iterator[Callable[..., Customer]]:
    """Adds a customer, with further options of `customers set`. Its servers are deleted after the test."""
    added: list[Customer] = []

    def add(*options: str) -> Customer:
        name = f"acme-{next(_numbers)}"
        stack.run("customers", "add", name, "--plans", "small,large", "--quota", QUOTAS)
        if options:
            stack.run("customers", "set", name, *options)
        created = stack.run("api-tokens", "create", f"{name}-ops", "--role=operator", "--owner", name, "--self-service")
        token = created.stdout.strip()
        added.append(Customer(stack, name, token, ApiClient(address=stack.ready["api"], token=token)))
        return added[-1]

    yield add
    for one in added:
        one.client.close()
        for instance in list(stack.client.pages("/v1/instances", owner=one.name)):
            # A protected one stays, and takes little of the host.
            stack.run("instances", "delete", instance["instance_id"], "--yes", check=False)


@pytest.fixture
def customer(new_customer: Callable[..., Customer]) -> Customer:
    """A new customer without servers, who may order `small` and `large`."""
    return new_customer()


@pytest.fixture
def signed_in(customer: Customer, page: Page) -> Page:
    """The first page of `customer`."""
    return customer.sign_in(page)


def assert_presentable(page: Page) -> None:
    """Fail if what the page shows now has a barrier, is wider than the window, or has words that are for staff."""
    assert FORBIDDEN.findall(page.evaluate(_TEXTS)) == [], page.url
    assert page.evaluate(_FITS), f"{page.url} is too wide"
    assert_accessible(page)
