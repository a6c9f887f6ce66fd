# One of each resource, for test_tofu.py. The names are as OpenStack's users write them.

variable "flavor" { default = "small" }
variable "role" { default = "web" }
variable "power" { default = "active" }
variable "gigabytes" { default = 1 }

data "openstack_images_image_v2" "demo" {
  name        = "demo"
  most_recent = true
}

data "openstack_compute_flavor_v2" "web" {
  name = var.flavor
}

data "openstack_networking_network_v2" "public" {
  name = "public"
}

resource "openstack_compute_keypair_v2" "me" {
  name       = "my_key"
  public_key = file("key.pub")
}

resource "openstack_networking_secgroup_v2" "ssh" {
  name        = "allow_ssh"
  description = "SSH, DNS and ping"
}

resource "openstack_networking_secgroup_rule_v2" "ssh" {
  security_group_id = openstack_networking_secgroup_v2.ssh.id
  description       = "The office"
  direction         = "ingress"
  ethertype         = "IPv4"
  protocol          = "tcp"
  port_range_min    = 22
  port_range_max    = 22
  remote_ip_prefix  = "198.51.100.0/24"
}

resource "openstack_networking_secgroup_rule_v2" "dns" {
  security_group_id = openstack_networking_secgroup_v2.ssh.id
  direction         = "ingress"
  ethertype         = "IPv6"
  protocol          = "udp"
  port_range_min    = 53
  port_range_max    = 54
}

resource "openstack_networking_secgroup_rule_v2" "ping" {
  security_group_id = openstack_networking_secgroup_v2.ssh.id
  direction         = "ingress"
  ethertype         = "IPv4"
  protocol          = "icmp"
  remote_ip_prefix  = "0.0.0.0/0"
}

resource "openstack_networking_network_v2" "backend" {
  name           = "My Net"
  admin_state_up = true
}

resource "openstack_networking_subnet_v2" "backend" {
  name       = "My Subnet"
  network_id = openstack_networking_network_v2.backend.id
  cidr       = "10.0.1.0/24"
  ip_version = 4
}

resource "openstack_compute_instance_v2" "web" {
  name            = "Web Server"
  image_id        = data.openstack_images_image_v2.demo.id
  flavor_id       = data.openstack_compute_flavor_v2.web.id
  key_pair        = openstack_compute_keypair_v2.me.name
  security_groups = [openstack_networking_secgroup_v2.ssh.name]
  metadata        = { role = var.role, "was-${var.role}" = "yes" }
  tags            = [var.role, "shop"]
  user_data       = "#cloud-config\npackages: [nginx]\n"

  network {
    uuid = data.openstack_networking_network_v2.public.id
  }
  network {
    uuid        = openstack_networking_subnet_v2.backend.network_id
    fixed_ip_v4 = "10.0.1.5"
  }
}

resource "openstack_compute_instance_v2" "database" {
  name                = "database"
  image_name          = "demo"
  flavor_name         = "pooled"
  power_state         = var.power
  stop_before_destroy = true
  force_delete        = true

  network {
    name = "public"
  }
}

resource "openstack_blockstorage_volume_v3" "data" {
  name                 = "Shop Data"
  size                 = var.gigabytes
  metadata             = { backup = "nightly" }
  enable_online_resize = true
}

resource "openstack_compute_volume_attach_v2" "data" {
  instance_id = openstack_compute_instance_v2.database.id
  volume_id   = openstack_blockstorage_volume_v3.data.id
}
