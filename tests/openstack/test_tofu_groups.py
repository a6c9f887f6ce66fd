"""Security groups with the real OpenTofu, which works on the rules of one group in parallel."""

import pytest

from tests.openstack.real import real  # noqa: F401 - a fixture
from tests.openstack.tofu import HEADER, Tofu

pytestmark = pytest.mark.long

GROUPS = """
variable "name" { default = "allow_ssh" }

locals {
  rules = {
    ssh   = { protocol = "tcp", first = 22, last = 22 }
    ssh6  = { protocol = "tcp", first = 22, last = 22, version = "IPv6", source = "::/0" }
    udp   = { protocol = "17", first = 1, last = 65535, source = "192.0.2.7/24" }
    ping  = { protocol = "icmp", first = 8, last = 0 }
    ping6 = { protocol = "ipv6-icmp", version = "IPv6" }
    mtu   = { protocol = "icmp", first = 3, last = 4 }
    vrrp  = { protocol = "112", group = openstack_networking_secgroup_v2.web.id }
    out   = { protocol = "tcp", first = 443, last = 443, direction = "egress" }
    any   = { source = "198.51.100.1/32" }
  }
}

resource "openstack_networking_secgroup_v2" "web" {
  name                 = var.name
  tags                 = ["prod", "team a"]
  delete_default_rules = true
}

resource "openstack_compute_secgroup_v2" "nova" {
  name        = "nova"
  description = "by Nova's routes"
  dynamic "rule" {
    for_each = [{ cidr = "0.0.0.0/0" }, { self = true }, { group = openstack_networking_secgroup_v2.web.id }]
    content {
      ip_protocol   = "icmp"
      from_port     = -1
      to_port       = -1
      cidr          = try(rule.value.cidr, null)
      self          = try(rule.value.self, null)
      from_group_id = try(rule.value.group, null)
    }
  }
}

data "openstack_networking_secgroup_v2" "default" { name = "default" }

resource "openstack_networking_secgroup_rule_v2" "rule" {
  for_each          = local.rules
  security_group_id = openstack_networking_secgroup_v2.web.id
  description       = each.key
  direction         = try(each.value.direction, "ingress")
  remote_group_id   = try(each.value.group, null)
  ethertype         = try(each.value.version, "IPv4")
  protocol          = try(each.value.protocol, null)
  port_range_min    = try(each.value.first, null)
  port_range_max    = try(each.value.last, null)
  remote_ip_prefix  = try(each.value.source, null)
}

resource "openstack_compute_instance_v2" "web" {
  name            = "web"
  flavor_name     = "small"
  image_name      = "demo"
  security_groups = [openstack_networking_secgroup_v2.web.name, data.openstack_networking_secgroup_v2.default.name]
  network { name = "public" }
}
"""


def test_rules_do_not_drift_and_a_renamed_group_stays_on_its_server(real):  # noqa: F811 - a fixture
    tofu = Tofu(real, "groups", HEADER + GROUPS, needs_version_1=True)  # version 3 has dropped Nova's groups
    tofu.apply()
    allowed = set(real.native.get("/v1/instances/web")["allow"])
    assert (len(allowed), tofu.changes()) == (9, {})
    [outbound] = real.native.get("/v1/firewalls/allow-ssh")["outbound_rules"]
    assert outbound["rule"] == "out:tcp/443@0.0.0.0/0"

    assert set(map(tuple, tofu.apply(name="My Web").values())) == {("update",)}
    server = real.native.get("/v1/instances/web")
    assert ({one["title"] for one in server["firewalls"]}, set(server["allow"])) == ({"My Web", ""}, allowed)
    assert tofu.changes(name="My Web") == {}

    tofu.destroy(name="My Web")
    assert [one["name"] for one in real.native.get("/v1/firewalls")["items"]] == ["default"]
