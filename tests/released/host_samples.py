"""A provider with a storage pool, an imported VM, a TPM, an ISO file, and a customer who uses OpenStack's API.

`python -m tests.released.host_samples COMMIT` writes `hosts/COMMIT.tar.gz`: the database with the API's answers, a real
host's folder of instances, the backup storage, our data in Ceph, and what an import keeps on the old host. It needs
0.5.0 or later, Ceph, and what `tests/hosts` needs. What `samples.py` says about keys and host names applies here too.
"""

import contextlib
import gzip
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import httpx
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from tests import nginx_store
from tests.ceph.cluster import ceph_cluster
from tests.e2e.conftest import WAIT_S, until
from tests.hosts import namespaces, sector
from tests.hosts.ceph_pool import PATIENTLY, add_pool, storage_agent
from tests.hosts.machine import Machine
from tests.hosts.provider import NODE, WAIT, providing
from tests.openstack.customer import order, path_of
from tests.proxmox import node as proxmox
from tests.released import history, samples
from tests.released.chain_samples import STORE, EarlierProvider
from tests.unit.vms.images.image_samples import iso

FOLDER = history.HERE / "hosts"
RELEASES = sorted(path.name.removesuffix(".tar.gz") for path in FOLDER.glob("*.tar.gz"))
# The name of each backup is that of its VM.
BACKED_UP = ("web-101", "vault")
OWN_LISTS = (
    *("instances", "images", "networks", "private-networks", "ssh-keys", "firewalls", "addresses", "volumes"),
    *("deleted-disks", "reverse-dns", "address-blocks", "stores", "pools", "fences", "customers", "plans", "locations"),
)
OPENSTACK_LISTS = (
    *("compute/servers/detail", "compute/os-keypairs", "image/images", "volume/volumes/detail"),
    *("network/networks", "network/subnets", "network/ports", "network/security-groups"),
)


class Seller(EarlierProvider):
    settings = "[api]\nopenstack = true\n"

    def do(self, *lines):
        for line in lines:
            self.run(*line.split())

    def ask(self, token, path, body=None):
        url, method = self.stack.ready["api"] + path, "POST" if body else "GET"
        with self.machine.network.entered():
            answer = httpx.request(method, url, json=body, headers=headers_of(token), trust_env=False, timeout=WAIT_S)
        assert answer.is_success, answer.text
        return answer.json()


def headers_of(token):
    return {"authorization": f"Bearer {token}", "x-auth-token": token}


def open_shop(provider):
    """Return the tokens of an admin, a shop and a customer."""
    Path("sector.raw.gz").write_bytes(gzip.compress(sector.SECTOR))
    Path("rescue.iso").write_bytes(iso(0, 0xEF))
    provider.do(
        "images add demo --file sector.raw.gz --title Demo",
        "images add rescue --file rescue.iso",
        "networks add public --range 192.0.2.100-192.0.2.120 --reverse-dns ip-{dashed-ip}.example.net",
        "locations set default --title Oslo",
        "prices set --currency USD --volume-gib 0.04 --traffic-tb 1",
        "plans add small --memory 64MiB --disk 16MiB --pool fast --network public --traffic 2TB --monthly 5",
        "customers add acme --plans small --quota instances=9,networks=2,snapshots=9,backups=9,floating=1,disk=9GiB",
        "networks add backend --private --owner acme --range 10.0.0.0/24 --title Databases",
        "firewalls add web --allow tcp/443=shop --owner acme",
        "addresses add shop-ip --network public --owner acme",
    )
    roles = {"staff": "admin", "shop": "shop --customer-prefix web-", "acme": "operator --owner acme --self-service"}
    tokens = {
        name: provider.json("api-tokens", "create", name, "--role", *role.split())["token"]
        for name, role in roles.items()
    }
    provider.ask(tokens["shop"], "/v1/customers", {"name": "web-7"})
    return tokens


def order_by_openstack(provider, token):
    key = Ed25519PrivateKey.generate().public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode()
    for path, body in {
        "compute/os-keypairs": {"keypair": {"name": "laptop", "public_key": key}},
        "compute/servers": order("app", key_name="laptop", metadata={"env": "prod"}, security_groups=[{"name": "web"}]),
        "volume/volumes": {"volume": {"size": 1, "name": "Logs", "metadata": {"env": "prod"}}},
    }.items():
        provider.ask(token, path_of(path), body)
    until(lambda: provider.show("app")["state"] == "running", what="the server", **PATIENTLY)


def import_two(provider, old):
    """Switch one VM over, and leave the import of another open."""
    for vmid, options in ((101, "--finish --no-check"), (102, "")):  # a boot sector answers at no IP address
        old.add_volume(volume := f"local-lvm:vm-{vmid}-disk-0", sector.SECTOR + samples.WRITTEN.encode())
        old.add_volume(drive := f"local-lvm:vm-{vmid}-cloudinit", proxmox.iso(proxmox.SEED))
        disks = {"scsi0": f"{volume},size=4M", "ide2": f"{drive},media=cdrom"}
        old.add_vm(vmid, disks | {"machine": "pc-i440fx-6.0", "ipconfig0": f"ip=192.0.2.{vmid + 10}/24"})
        provider.do(f"instances import proxmox:{vmid} --owner acme --node {NODE} {options}")
    provider.do(
        "instances transfer web-101 --to web-7 --why sold --yes",
        "reverse-dns set 192.0.2.111 mail.example.com",
        "addresses block 192.0.2.111 --why flood --for 1h",
    )


def use_tpms_and_volumes(provider, ceph):
    """Return the mark of a paused VM, which exists only during a snapshot."""
    small = f"--tpm --owner acme --memory 128MiB --disk 16MiB --node {NODE} --wait 5m"
    provider.do(
        f"instances create vault --iso rescue --secure-boot --timezone Europe/Oslo --join backend {small}",
        "instances stop vault --force --wait 5m",
        "instances snapshot vault --name first --wait 5m",
        f"instances create gone --image demo {small}",
        "instances delete gone --yes --wait 5m",
        f"instances create db --image demo --pool fast --volume 8MiB {small}",
    )
    mark = provider.file("db", "paused")
    with provider.started("instances", "snapshot", "db", "--name", "good", *WAIT) as process:
        until(mark.exists, what="the pause", pause_s_max=0.02)
        files = {f"instances/{mark.relative_to(provider.path())}": mark.read_bytes()}
        assert process.wait() == 0
    provider.do("instances revert db good --yes --wait 5m")
    # Only the volumes below get a data pool, so the sample has both kinds of image.
    ceph.add_pool("data")
    ceph.run("rbd", "config", "pool", "set", ceph.pool, "rbd_default_data_pool", "data")
    provider.do(
        "volumes create data --size 1GiB --pool fast --owner acme",
        "volumes attach data db --wait 5m",
        "volumes create old --size 1GiB --pool fast --owner acme",
        "volumes attach old db --wait 5m",
        "instances stop db --force --wait 5m",
        "volumes detach old --wait 5m",
        "volumes delete old --yes",
        "instances start db --wait 5m",
    )
    return files


def fail_over(provider, second):
    provider.do(f"instances create moved --image demo --plan small --owner acme --node {second.node_id} --wait 5m")
    second.kill_bcd()
    second.machine.reboot()
    until(lambda: provider.json("nodes", "show", second.node_id)["state"] != "connected", what="the outage")
    provider.do(f"capacity lost {second.node_id} --why burnt --yes")
    arrived = {"node_id": NODE, "state": "running"}
    until(lambda: provider.show("moved").items() >= arrived.items(), what="the failover", **PATIENTLY)


def kept_in(ceph):
    """Return what the release keeps in a pool beside the disks' data, as Ceph's own programs read it."""

    def read(*arguments):
        ceph.run("rados", "-p", ceph.pool, *arguments, file := Path("object").absolute())
        return file.read_bytes()

    def metadata(image):
        return ceph.run("rbd", "-p", ceph.pool, "image-meta", "list", "--format=json", image).encode()

    names = ceph.run("rados", "-p", ceph.pool, "listomapkeys", "bc_records").split()
    objects = [name for name in ceph.run("rados", "-p", ceph.pool, "ls").split() if name.endswith(".firmware")]
    return {
        **{f"pool/bc_records/{name}": read("getomapval", "bc_records", name) for name in names},
        **{f"pool/{name}": read("get", name) for name in objects},
        **{f"pool/image-meta/{name}": metadata(name) for name in ceph.run("rbd", "ls", ceph.pool).split()},
    }


def answers_of(provider, tokens):
    asked = [
        *((tokens["staff"], f"/v1/{name}") for name in OWN_LISTS),
        *((tokens["acme"], path_of(path)) for path in OPENSTACK_LISTS),
        (tokens["shop"], "/v1/instances"),
    ]
    answers = [(*one, provider.ask(*one)) for one in asked]
    return {"api": provider.stack.ready["api"], "now_ms": time.time_ns() // 1_000_000, "answers": answers}


def write_sample(release, folder):
    old, machine = proxmox.Node(folder / "proxmox"), Machine(folder / "host")
    os.environ |= {"PYTHONPATH": str(history.unpack(release, folder / "source")), **old.environment}
    gpus = [sys.executable, "-m", "tests.released.gpu_samples", folder / "devices"]
    subprocess.run(gpus, cwd=history.HERE.parents[1], check=True)
    with contextlib.ExitStack() as stack:
        site = stack.enter_context(namespaces.site())
        ceph = stack.enter_context(ceph_cluster(site.router, folder / "ceph", store="bluestore"))
        storage = stack.enter_context(
            nginx_store.of_the_manual(folder / "nginx", signed=True, network=site.router, address=namespaces.FAR)
        )
        stack.callback(machine.erase)
        stack.callback(machine.power_off)
        machine.power_on(site.host)
        provider = stack.enter_context(providing(machine, folder, kind=Seller))
        stack.enter_context(storage_agent(provider, site.router, ceph))
        second = stack.enter_context(provider.second_host(site))
        provider.add_store(STORE, nginx_store.LINK_KEY, "--http", storage.url, "--link-key")
        add_pool(provider, second, ceph, "--failover")
        tokens = open_shop(provider)
        fail_over(provider, second)
        order_by_openstack(provider, tokens["acme"])
        import_two(provider, old)
        files = use_tpms_and_volumes(provider, ceph)
        for name in BACKED_UP:
            provider.back_up(name, "--name", name, "--over-quota")
        files |= kept_in(ceph)
        files["answers.json"] = json.dumps(answers_of(provider, tokens), indent=1).encode()
        files["fleet.backup"] = samples.back_up_database(provider.stack, provider.run, folder)
        provider.kill_bcd()
        folders = {
            "instances": provider.path(),
            "backups": storage.path(storage.url),
            "old-host": old.folder / "state",
            "devices": folder / "devices",
        }
        FOLDER.mkdir(exist_ok=True)
        samples.pack(FOLDER / f"{release}.tar.gz", files, folders=folders)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary, contextlib.chdir(temporary):
        write_sample(sys.argv[1], Path(temporary))
