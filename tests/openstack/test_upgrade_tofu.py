"""A state that a real OpenTofu wrote against an earlier release plans nothing after the upgrade."""

import contextlib
from pathlib import Path

import httpx
import pytest

from tests.e2e.conftest import WAIT_S, until
from tests.e2e.earlier_stacks import NODE, await_session
from tests.e2e.earlier_stacks import earlier as earlier  # noqa: PLC0414 - a fixture
from tests.openstack.real import CUSTOMER, GIB, customers_machine, need, open_shop, openstack_stack
from tests.openstack.tofu import HEADER, Tofu

pytestmark = [pytest.mark.long, pytest.mark.timeout(1500)]

BEFORE = Path(__file__).with_name("before_upgrade.tf").read_text()
FROM_THE_IMAGE = """
data "openstack_images_image_v2" "newest" {
  visibility  = "private"
  most_recent = true
}

resource "openstack_compute_instance_v2" "copy" {
  name        = "copy"
  flavor_name = "small"
  image_id    = data.openstack_images_image_v2.newest.id
}
"""
# The zones of 0.4.0 are `default` and `main`, and its volumes take only the second.
ZONED_VOLUMES = """
variable "volumes" { default = 1 }

data "openstack_compute_availability_zones_v2" "all" {}

resource "openstack_blockstorage_volume_v3" "data" {
  count             = var.volumes
  size              = 1
  availability_zone = element(data.openstack_compute_availability_zones_v2.all.names, count.index + 1)
}
"""


def add_customer_without_servers(provider):
    provider.post("/v1/customers", {"name": "zeta", "plans": ["pooled"]})
    rights = {"role": "operator", "owner": "zeta", "self_service": True}
    return provider.post("/v1/api-tokens", {"name": "volumes", **rights})["token"]


def sell_plan_with_nat(provider):
    provider.post("/v1/plans", {"name": "inner", "vcpus": 1, "memory_bytes": GIB, "disk_bytes": 10 * GIB})
    provider.patch(f"/v1/customers/{CUSTOMER}", {"plans": ["small", "pooled", "inner"]})


def save_image(real, server_id):
    address, headers = f"{real.stack.ready['api']}/openstack", {"X-Auth-Token": real.token}
    with httpx.Client(base_url=address, headers=headers, timeout=WAIT_S, trust_env=False) as api:
        action = {"createImage": {"name": "golden"}}
        api.post(f"/compute/v2.1/servers/{server_id}/action", json=action).raise_for_status()
        until(lambda: api.get("/image/v2/images?name=golden&status=active").json()["images"], what="the image")


@pytest.mark.parametrize("earlier", ["cd43a1d5"], indirect=True)
def test_an_upgrade_changes_no_plan(earlier, monkeypatch):
    need("tofu")
    with contextlib.ExitStack() as lasting:
        with monkeypatch.context() as patch:
            patch.setenv("PYTHONPATH", str(earlier.source))
            with openstack_stack("--dir", str(earlier.folder)) as stack:
                real = lasting.enter_context(customers_machine(stack, open_shop(stack.client)))
                sell_plan_with_nat(stack.client)
                tofu = Tofu(real, "upgraded", HEADER + BEFORE)
                tofu.apply()
                save_image(real, tofu.state()["openstack_compute_instance_v2.web[0]"]["id"])
                (tofu.folder / "copy.tf").write_text(FROM_THE_IMAGE)
                assert tofu.apply() == {"openstack_compute_instance_v2.copy": ["create"]}
                other = lasting.enter_context(customers_machine(stack, add_customer_without_servers(stack.client)))
                zoned = Tofu(other, "zoned", HEADER + ZONED_VOLUMES)
                zoned.apply()

        with openstack_stack("--dir", str(earlier.folder)) as stack:
            await_session(stack, NODE)
            assert tofu.changes() == {}
            added = "openstack_blockstorage_volume_v3.data[1]"
            assert zoned.apply(volumes=2) == {added: ["create"]}
            assert (zoned.state()[added]["availability_zone"], zoned.changes(volumes=2)) == ("default", {})
            tofu.destroy()
            for kind in ("instances", "volumes", "private-networks"):
                until(lambda kind=kind: not real.native.get(f"/v1/{kind}")["items"], what=f"no {kind}")


@pytest.mark.parametrize("earlier", ["2477ebab"], indirect=True)
def test_an_upgrade_changes_no_plan_of_a_routed_network(earlier, monkeypatch):
    need("tofu")
    with contextlib.ExitStack() as lasting:
        with monkeypatch.context() as patch:
            patch.setenv("PYTHONPATH", str(earlier.source))
            with openstack_stack("--dir", str(earlier.folder)) as stack:
                real = lasting.enter_context(customers_machine(stack, open_shop(stack.client)))
                tofu = Tofu(real, "routed", HEADER + Path(__file__).with_name("routed.tf").read_text())
                tofu.apply()

        with openstack_stack("--dir", str(earlier.folder)) as stack:
            await_session(stack, NODE)
            assert tofu.changes() == {}
            assert list(tofu.apply(stage="second").values()) == [["update"]] * 4
