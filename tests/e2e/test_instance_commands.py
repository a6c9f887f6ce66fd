"""What operators type about instances, against one development stack whose nodes pretend their guests."""

import hashlib
import json
from pathlib import Path

import pytest

from tests.e2e.conftest import dev_stack, until
from tests.unit.cli.image_server import image_server
from tests.unit.cli.ssh_key_samples import KEY, PRIVATE
from tests.unit.vms.images.image_samples import qcow2

WAIT = ("--wait", "2m")


@pytest.fixture(scope="module")
def stack():
    with dev_stack("--runtime", "files", "--instances", "1", "--gpus", "1") as running:
        yield running


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with image_server(tmp_path_factory.mktemp("images")) as running, pytest.MonkeyPatch.context() as patch:
        patch.setenv("no_proxy", "127.0.0.1")
        running.files |= {
            "/good": qcow2(),
            "/latest/other?sig=made-up": qcow2(disk_bytes=12 << 30),
            "/truncated": qcow2(clusters=9)[:4096],
            "/backing": qcow2(backing_at=200),
            "/data": qcow2(features=4),
        }
        yield running


def rows(stack, *arguments):
    return [json.loads(line) for line in stack.run(*arguments, "--json").stdout.splitlines()]


def changed(stack, *arguments):
    [instance] = rows(stack, "instances", *arguments, *WAIT)
    return instance


def test_an_instance_from_create_to_delete(stack, server, tmp_path):
    (tmp_path / "key.pub").write_text(f"{KEY}\r\n", encoding="utf-16")
    (tmp_path / "data").write_text("#cloud-config\n")
    files = ("--ssh-key", str(tmp_path / "key.pub"), "--user-data", str(tmp_path / "data"))
    made = stack.run("instances", "create", "web", "--image", "demo", "--volume", "2GiB", *files, *WAIT)
    assert made.stdout.startswith("web: running on node-1, 10.213.")
    assert "better-compute instances ssh USER@web" in made.stderr
    assert KEY in stack.run("spec", "get", "node-1", "--json").stdout

    changed(stack, "set", "web", "--allow", "tcp/80", "--bandwidth", "100Mbit", "--disk-rate", "50MiB", "--why", "a&b")
    [volume] = changed(stack, "stop", "web")["volumes"]
    changed(stack, "set", "web", "--memory", "2GiB", "--grow-volume", f"{volume['volume_id']}=3GiB")
    shown = stack.run("instances", "show", "web").stdout
    for fact in (
        "stopped since",
        "Your SSH key logs in as",
        "2 GiB",
        f"{volume['volume_id']}  3 GiB",
        "tcp/80",
        "network 100Mbit, each disk 50 MiB/s",
    ):
        assert fact in shown

    assert changed(stack, "start", "web")["state"] == changed(stack, "restart", "web")["state"] == "running"
    stack.run("images", "add", "tools", "--url", f"{server.url}/good")
    rescued = changed(stack, "rescue", "web", "--image", "tools")
    assert rescued["rescue_image"] == "tools"
    assert not changed(stack, "rescue", "web", "--off")["rescue_image"]
    assert changed(stack, "password", "web")["password"] != rescued["password"]
    (secret := tmp_path / "password").write_text("correct horse\n")
    rebuilt = changed(stack, "rebuild", "web", "--image", "tools", "--password-file", str(secret), "--ssh-password")
    assert (rebuilt["image"], rebuilt["login"]["user"], rebuilt["has_ssh_keys"]) == ("tools", "root", False)
    stack.run("images", "remove", "tools")
    assert changed(stack, "rebuild", "web")["rebuilds"] > 0

    instance_id = changed(stack, "delete", "web", "--why", "gekündigt")["instance_id"]
    reasons = {entry["action"]: entry["why"] for entry in rows(stack, "audit") if entry["why"]}
    assert (reasons["instance.set"], reasons["instance.delete"]) == ("a&b", "gekündigt")
    assert "web" not in stack.run("instances", "list").stdout
    assert instance_id in stack.run("instances", "list", "--all").stdout
    assert rows(stack, "instances", "show", instance_id)[0]["state"] == "deleted"
    [used] = rows(stack, "instances", "usage", "web", "--from", "2020-01")
    assert rows(stack, "instances", "usage", instance_id) == [used | {"from": None}]
    assert f"\t{used['running_ms']}\t" in stack.run("instances", "usage").stdout
    assert rows(stack, "instances", "usage", "--until", "2020-01") == []


def test_a_backup_is_made_cloned_restored_and_removed(stack):
    folder = Path(stack.ready["state_dir"])

    def boots(instance):
        [disk] = folder.glob(f"nodes/node-1/**/{instance['allocation_id']}/root.data")
        return disk.read_text().count("boot")

    changed(stack, "create", "shop", "--image", "demo")
    made = stack.run("instances", "backup", "shop", "--name", "saved", "--keep", "1", *WAIT)
    assert made.stdout == "shop: backup saved is in the backup storage\n"
    _, listed = stack.run("images", "list", "--backup-of", "shop").stdout.splitlines()
    assert {"saved", "shop"} <= set(listed.split())
    clone = changed(stack, "create", "clone", "--image", "saved", "--gpus", "1")
    assert (boots(clone), len(clone["device_ids"])) == (2, 1)

    [file] = folder.glob("store/*00000000.img")
    file.write_text("altered\n")
    altered = stack.run("instances", "rebuild", "shop", "--image", "saved", "--volumes", *WAIT, check=False)
    assert (altered.returncode, "image-hash" in altered.stderr) == (1, True)
    assert "instances rebuild shop --cancel" in altered.stderr
    assert changed(stack, "rebuild", "shop", "--cancel")["image"] == "demo"
    stack.run("images", "remove", "saved")
    stack.run("instances", "delete", "shop", "clone", *WAIT)
    until(lambda: not file.exists(), what="an empty store")


def test_one_wrong_name_does_not_hold_up_the_others(stack):
    assert [one["name"] for one in rows(stack, "instances", "create", "db-[1-2]", "--image", "demo")] == [
        "db-1",
        "db-2",
    ]
    done = stack.run("instances", "delete", "db-1", "typo", "db-2", *WAIT, check=False)
    assert (done.returncode, done.stdout) == (2, "db-1: deleted\ndb-2: deleted\n")
    assert "typo" in done.stderr


def test_hosts_are_disabled_previewed_and_enabled(stack):
    assert "node-1\tdisabled" in stack.run("capacity", "disable", "node-1").stdout
    refused = stack.run("capacity", "preview", check=False)
    assert (refused.returncode, "disabled  node-1" in refused.stdout) == (1, True)
    [host] = rows(stack, "capacity", "enable", "node-1", "--keep-memory", "8GiB", *WAIT)
    assert host["total"]["memory_bytes"] == 56 << 30
    assert "of 56 GiB" in stack.run("capacity", "show", "node-1").stdout
    assert rows(stack, "capacity", "preview", "--memory", "32GiB")[0]["node_id"] == "node-1"


def test_a_network_is_added_and_removed(stack):
    assert "for 8 instances" in stack.run("networks", "add", "public", "--range", "203.0.113.8/29").stdout
    assert "public\tpublic\t0\t8\t203.0.113.8/29" in stack.run("networks", "list").stdout
    assert rows(stack, "networks", "remove", "public") == [{"name": "public", "removed": True}]


def test_a_network_whose_guests_may_get_no_name_server_says_so_until_it_is_changed(stack):
    def said(*arguments):
        return " ".join(stack.run("networks", *arguments).stderr.split())

    assert "get no name server unless" in said("add", "six", "--range", "2001:db8:6::/56")
    assert "reach none of its name servers" in said("set", "six", "--nameserver", "192.0.2.53")
    assert said("set", "six", "--add-range", "198.51.100.7") == ""
    [network] = rows(stack, "networks", "set", "six", "--nameserver", "default")
    assert (network["ranges"], network["nameservers"]) == (["2001:db8:6::/56", "198.51.100.7/32"], [])
    stack.run("networks", "remove", "six")


def test_an_image_is_read_once_and_only_replaced_on_request(stack, server):
    good, other = f"{server.url}/good", f"{server.url}/latest/other?sig=made-up"
    server.asked.clear()
    sha512 = hashlib.sha512(qcow2()).hexdigest().upper()
    [image] = rows(stack, "images", "add", "os", "--url", good, "--sha512", f"{sha512}  os.qcow2")
    assert (image["sha256"], image["disk_bytes"]) == (hashlib.sha256(qcow2()).hexdigest(), 1 << 30)
    known = ("--url", good, "--sha256", image["sha256"], "--format", "qcow2")
    assert server.asked == ["/good"]
    assert rows(stack, "images", "add", "os", *known) == [image]
    for different in (("--url", other), (*known, "--firmware", "uefi")):
        assert "--replace" in stack.run("images", "add", "os", *different, check=False).stderr
    assert set(server.asked) == {"/good"}
    assert "same owner" in stack.run("images", "add", "os", *known, "--replace", "--owner", "a", check=False).stderr

    assert "`latest`" in stack.run("images", "add", "os", "--url", other, "--replace").stderr
    for listing in (("images", "list"), ("audit", "--json")):
        printed = stack.run(*listing).stdout
        assert ("/latest/other?..." in printed, "made-up" in printed) == (True, False)


def test_the_storage_of_a_development_stack_takes_a_copy(stack, tmp_path):
    (tmp_path / "own.qcow2").write_bytes(qcow2(disk_bytes=3 << 30))
    [image] = rows(stack, "images", "add", "own", "--file", str(tmp_path / "own.qcow2"), "--title", "Our own")
    assert image["url"] == f"image:{image['sha256']}"
    assert "\tOur own\tyes\n" in stack.run("images", "list").stdout
    assert "Our own" in stack.run("images", "show", "own").stdout


def test_a_customer_sees_its_own_images_and_no_url(stack, server):
    for owner in ("acme", "zeta"):
        stack.run("images", "add", f"of-{owner}", "--url", f"{server.url}/good", "--owner", owner)
    [made] = rows(stack, "api-token", "create", "acme", "--role", "operator", "--owner", "acme")
    customer = type(stack)(stack.ready | {"operator_token": made["token"]}, stack.client, stack.process)
    urls = {image["name"]: image["url"] for image in rows(customer, "images", "list")}
    assert ({"demo", "of-acme"} <= set(urls), "of-zeta" in urls, set(urls.values())) == (True, False, {None})
    assert customer.run("images", "remove", "of-acme", check=False).returncode == 2
    for owner, said in ((("--owner", "acme"), "there is no image 'of-zeta'"), ((), "`--owner zeta`")):
        assert said in stack.run("instances", "create", "x", "--image", "of-zeta", *owner, check=False).stderr


CREATE = ("instances", "create", "--image", "demo")


@pytest.mark.parametrize(
    ("arguments", "cure"),
    [
        ((*CREATE, "x", "--vcpus", "0"), "at least 1"),
        (("instances", "set", "demo-1", "--disk", "5GiB"), "give a larger size"),
        ((*CREATE, "x", "--cpu-limit", "2"), "200% for two"),
        ((*CREATE, "x", "--shutdown-timeout", "31m"), "30m at most"),
        (("instances", "set", "demo-1", "--connections", "3"), "give from 100"),
        (("networks", "add", "x", "--range", "10.213.7.0/24"), "overlap"),
        (("networks", "add", "x", "--range", "192.0.2.0/28", "--range", "192.0.2.8-192.0.2.20"), "overlap"),
        ((*CREATE, "x", "--ssh-key", "{private}"), "give its .pub file"),
        ((*CREATE, "x</name><disk>"), "use up to 63 lower-case letters"),
        ((*CREATE, "x\ny"), "use up to 63 lower-case letters"),
        (("images", "add", "x", "--url", "{url}/good", "--sha256", "1" * 64), "from the same build"),
        (("images", "add", "x", "--url", "{url}/good", "--sha512", "1" * 128), "from the same build"),
        (("images", "add", "x", "--url", "{url}/good", "--sha256", "1" * 128), "goes to --sha512"),
        (("images", "add", "x", "--url", "{url}/truncated"), "copy it to its server again"),
        (("images", "add", "x", "--url", "{url}/backing"), "qemu-img convert"),
        (("images", "add", "x", "--url", "{url}/data"), "qemu-img convert"),
        ((*CREATE, "x", "--gpu-model", "H100"), "add --gpus N"),
        (("instances", "backup", "demo-1", "--keep", "0"), "give 1 to 1,000"),
        (("instances", "backup", "a", "b", "--name", "both"), "give one instance"),
        (("instances", "backup", "demo-1", "--cancel"), "no backup of instance demo-1 is running"),
        (("dev", "--runtime", "files", "--accelerator", "fast"), "kvm or tcg"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_bad_input_is_refused_with_its_fix_and_changes_nothing(stack, server, tmp_path, arguments, cure):
    def everything():
        paths = ("/v1/instances", "/v1/images", "/v1/networks")
        return [(one["name"], one.get("disk_bytes")) for path in paths for one in stack.client.pages(path)]

    (tmp_path / "key").write_text(PRIVATE)
    before = everything()
    done = stack.run(*(word.format(url=server.url, private=tmp_path / "key") for word in arguments), check=False)
    [line] = done.stderr.splitlines()
    assert (done.returncode, done.stdout, line.startswith("error: ")) == (2, "", True)
    assert cure in line
    assert everything() == before
