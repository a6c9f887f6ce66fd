"""On a phone, a customer deletes all that it has created through the OpenStack API, and begins at the wrong end."""

import httpx
import pytest
from playwright.sync_api import expect

from bettercompute.openstack import external_network
from tests.e2e.conftest import until
from tests.e2e.console.steps import PHONE, button, close_button, link, row, submit
from tests.e2e.portal.conftest import assert_presentable, branded_stack

pytestmark = [pytest.mark.foreign, pytest.mark.long]

KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8g"
NOVA, NEUTRON = "compute/v2.1", "network/v2.0"
LISTS = ("instances", "volumes", "private-networks", "routers", "reserved-addresses", "addresses", "firewalls")


@pytest.fixture(scope="module")
def stack(tmp_path_factory):
    with branded_stack(tmp_path_factory.mktemp("leftovers"), "--pool", "fast") as running:
        running.run("plans", "add", "shared", "--vcpus", "1", "--memory", "1GiB", "--disk", "10GiB", "--pool", "fast")
        yield running


def apply(customer, cloud):
    """Send the requests of a Terraform project that has one of everything."""

    def create(path, kind, more=None, **fields):
        answer = cloud.post(path, json={kind: fields, **(more or {})})
        assert answer.is_success, answer.text
        return answer.json()[kind].get("id")

    def wait_for(path, state):
        until(lambda: customer.client.get(path)["state"] == state, what=f"{path} {state}")

    create(f"{NOVA}/os-keypairs", "keypair", name="laptop", public_key=KEY)
    group = create(f"{NOVA}/os-server-groups", "server_group", name="apart", policies=["soft-anti-affinity"])
    front, back = (create(f"{NEUTRON}/security-groups", "security_group", name=name) for name in ("front", "back"))
    rule = {"security_group_id": back, "direction": "ingress", "remote_group_id": front}
    create(f"{NEUTRON}/security-group-rules", "security_group_rule", **rule)
    network = create(f"{NEUTRON}/networks", "network", name="inside")
    subnet = create(f"{NEUTRON}/subnets", "subnet", network_id=network, cidr="10.0.0.0/24", ip_version=4)
    router = create(
        f"{NEUTRON}/routers", "router", name="gate", external_gateway_info={"network_id": external_network.ID}
    )
    cloud.put(f"{NEUTRON}/routers/{router}/add_router_interface", json={"subnet_id": subnet}).raise_for_status()
    used, _ = (
        create(f"{NEUTRON}/ports", "port", name=name, network_id=network, security_groups=[front])
        for name in ("used", "spare")
    )
    image = cloud.get("image/v2/images", params={"name": "debian-13"}).json()["images"][0]["id"]
    root = {"source_type": "image", "destination_type": "volume", "uuid": image, "volume_size": 10, "boot_index": 0}
    order = {"flavorRef": "shared", "key_name": "laptop", "networks": [{"port": used}]}
    hints = {"os:scheduler_hints": {"group": group}}
    server = create(f"{NOVA}/servers", "server", hints, name="web", block_device_mapping_v2=[root], **order)
    wait_for("/v1/instances/web", "running")
    create(f"{NEUTRON}/floatingips", "floatingip", floating_network_id=external_network.ID, port_id=used)
    volume = create("volume/v3/volumes", "volume", name="files", size=1)
    wait_for("/v1/volumes/files", "detached")
    create(f"{NOVA}/servers/{server}/os-volume_attachments", "volumeAttachment", volumeId=volume)
    wait_for("/v1/volumes/files", "attached")
    cloud.post(f"{NOVA}/servers/{server}/action", json={"createImage": {"name": "golden"}}).raise_for_status()
    until(lambda: customer.client.get("/v1/instances/web")["workflow"]["ended_at"], what="the image")


def test_each_thing_that_is_in_use_leads_to_the_way_out(stack, new_customer, page):
    customer = new_customer("--plans", "shared,small")
    with httpx.Client(base_url=f"{stack.ready['api']}/openstack/", headers={"x-auth-token": customer.token}) as cloud:
        apply(customer, cloud)
    page.set_viewport_size(PHONE)
    main, dialog = page.get_by_role("main"), page.get_by_role("dialog")

    def obstacle(text):
        return dialog.get_by_role("listitem").filter(has_text=text)

    customer.sign_in(page, "networks")
    expect(main).to_contain_text("Router gate")
    assert_presentable(page)
    button(page, "Delete network…").click()
    expect(button(obstacle("The server web is connected to it"), "Disconnect…")).to_be_visible()
    assert_presentable(page)
    close_button(dialog).click()
    link(page, "Reserved IPs").click()
    expect(button(row(page, "used"), "Disconnect…")).to_be_visible()
    assert_presentable(page)

    customer.sign_in(page, "firewalls/front")
    button(page, "Delete…").click()
    expect(button(obstacle("The server web uses it"), "Remove firewall…")).to_be_visible()
    assert_presentable(page)
    button(obstacle("The reserved IP"), "Delete…").click()
    submit(page, "Delete reservation")
    button(page, "Delete…").click()
    button(obstacle("A rule of the firewall back"), "Edit rules…").click()
    button(dialog, "Remove rule 1").click()
    submit(page, "Save rules")

    customer.sign_in(page, "account/spread")
    button(page, "Delete…").click()
    button(obstacle("The server web is in it"), "Change group…").click()
    dialog.get_by_role("combobox").select_option(label="None")
    submit(page, "Save")
    expect(row(page, "apart")).not_to_contain_text("web")
    button(page, "Delete…").click()
    submit(page, "Delete group")
    link(page, "SSH keys").click()
    button(page, "Remove…").click()
    submit(page, "Remove key")
    link(page, "Backups").click()
    main.get_by_text("1 backup").click()
    button(row(page, "golden"), "Delete…").click()
    submit(page, "Delete")

    customer.sign_in(page, "networks/routers")
    assert_presentable(page)
    button(page, "Delete…").click()
    expect(dialog).to_contain_text("loses that access")
    submit(page, "Delete router")
    link(page, "Floating IPs").click()
    button(page, "Delete…").click()
    submit(page, "Delete floating IP")

    customer.sign_in(page, "volumes")
    button(row(page, "files"), "Delete…").click()
    button(obstacle("The server web has it attached"), "Detach…").click()
    submit(page, "Detach")
    expect(row(page, "files")).to_contain_text("Detached")
    button(row(page, "files"), "Delete…").click()
    submit(page, "Delete volume")
    button(row(page, "Boot volume"), "Delete…").click()
    link(obstacle("The server web boots from it"), "Delete the server").click()
    button(page, "Delete server…").click()
    submit(page, "Delete", {"Type web to confirm": "web"})
    expect(main).to_contain_text("You have no servers yet")
    customer.sign_in(page, "volumes")
    expect(main).to_contain_text("Detached")
    button(page, "Delete…").click()
    submit(page, "Delete volume")

    # The port that the server had keeps its security group.
    customer.sign_in(page, "networks")
    button(page, "Delete network…").click()
    expect(dialog).to_contain_text("Its reserved IPs are deleted too")
    submit(page, "Delete network")
    for firewall in list(customer.client.pages("/v1/firewalls")):
        customer.sign_in(page, f"firewalls/{firewall['name']}")
        button(page, "Delete…").click()
        submit(page, "Delete firewall")

    for name in (*LISTS, "ssh-keys", "spread-groups"):
        assert list(customer.client.pages(f"/v1/{name}")) == [], name
    assert list(customer.client.pages("/v1/images", backups=True)) == []
    customer.sign_in(page, "account/cost")
    for kind in ("Server", "Volume", "Floating IP"):
        expect(main).to_contain_text(f"{kind}, deleted")


def test_a_detached_router_stays_in_its_list(customer, page):
    customer.client.post("/v1/private-networks", {"title": "<b>Inside", "name": "inside", "range": "10.0.0.0/24"})
    customer.client.post("/v1/routers", {"title": "<i>Gate", "network": "inside"})
    customer.sign_in(page, "networks")
    expect(button(page, "Remove IP range…")).to_have_count(0)
    button(page, "Detach…").click()
    submit(page, "Detach router")
    expect(button(page, "Remove IP range…")).to_be_visible()
    link(page, "Routers").click()
    expect(row(page, "<i>Gate")).to_contain_text("Detached")
    button(page, "Delete…").click()
    submit(page, "Delete router")
    expect(page.get_by_role("main")).to_contain_text("No routers")
