"""The examples of docs/guide/terraform.md, run by the real tools with the product's own clouds.yaml."""

import json
import re
import shutil
import sys
from pathlib import Path

import pytest

from tests.e2e.conftest import until
from tests.e2e.manual.pages import ROOT, blocks, steps
from tests.openstack.real import need, real  # noqa: F401 - a fixture

PAGE = "terraform.md"
EXAMPLES, CLIENTS = ROOT / "docs/examples/openstack", ROOT / "build/openstack"


def commands(heading):
    return [step.command for step in steps(PAGE) if step.heading == heading]


class Project:
    """A customer's folder with the examples, `key.pub` and `clouds.yaml`."""

    def __init__(self, machine):
        self.machine, self.native, self.folder = machine, machine.native, machine.home / "project"
        shutil.copytree(EXAMPLES, self.folder)
        shutil.copy(machine.home / "key.pub", self.folder)
        self.environment = {
            "PATH": f"{CLIENTS / 'bin'}:{Path(sys.executable).parent}:{machine.environment['PATH']}",
            "ANSIBLE_COLLECTIONS_PATH": str(CLIENTS),
        }
        access = {"BETTER_COMPUTE_API": machine.stack.ready["api"], "BETTER_COMPUTE_TOKEN": machine.token}
        self.shell("\n".join(commands("Get your clouds.yaml")), **access)
        (machine.home / ".config/openstack/clouds.yaml").unlink()

    def shell(self, line, **variables):
        return self.machine.run("sh", "-ec", line, cwd=self.folder, env=self.environment | variables).stdout

    def openstack(self, *lines):
        need(CLIENTS / "bin/openstack")
        program = (CLIENTS / "bin/python", "-P", Path(__file__).with_name("forking_command.py"))
        return self.machine.run(*program, *lines, cwd=self.folder).stdout

    def server(self, title):
        [found] = (one for one in self.native.pages("/v1/instances") if one["title"] == title)
        return found

    def titles(self):
        return [one["title"] for one in self.native.pages("/v1/instances")]

    def backups(self):
        return {one["title"]: one["name"] for one in self.native.pages("/v1/images") if one["backup_of"]}


@pytest.fixture(scope="module")
def project(real):  # noqa: F811 - the fixture
    file = {"url": "https://images.invalid/debian-12", "sha256": "0" * 64, "format": "qcow2"}
    real.stack.client.post("/v1/images", {"name": "debian-12", **file})
    return Project(real)


def test_the_page_shows_the_files_that_are_run():
    shown = {block.text for block in blocks(PAGE) if block.language != "sh"}
    assert shown == {path.read_text() for path in EXAMPLES.iterdir()}


@pytest.mark.long
def test_the_openstack_command_takes_a_server_through_its_life(project):
    lines = commands("The openstack command")
    resize, delete = (next(at for at, one in enumerate(lines) if word in one) for word in ("resize", "server delete"))

    listed = project.openstack(*lines[:resize]).partition("$ openstack server list")[2]
    server = project.server("web-1")
    assert (server["state"], server["ssh_key_names"], len(server["firewalls"])) == ("running", ["me"], 1)
    assert re.search(rf"web-1 +\| ACTIVE +\| public=.*{server['addresses'][0]}.*\| debian-12 +\| small", listed)

    project.openstack(
        *lines[resize:delete], "openstack image set --property a=b before-upgrade", "openstack availability zone list"
    )
    server = project.server("web-1")
    assert (server["state"], server["plan"]) == ("running", "large")
    assert server["image"] == project.backups()["before-upgrade"]
    assert project.native.get(f"/v1/images/{server['image']}")["labels"] == {"a": "b"}

    shown = project.openstack(
        "openstack image set --tag good --min-ram 64 --hidden before-upgrade",
        "openstack image list --hidden --tag good",
        "openstack quota show",
        "openstack quota show --usage",
        "openstack limits show --absolute",
        "openstack console url show web-1",
    )
    for expected in (r"before-upgrade +\| active", r"instances +\| +20 +\| +1 ", "/portal/servers/.*/console"):
        assert re.search(expected, shown), shown

    project.openstack(*lines[delete:])
    assert "web-1" not in project.titles()
    assert "before-upgrade" not in project.backups()


@pytest.mark.long
def test_a_playbooks_second_run_changes_nothing_and_the_inventory_has_its_server(project):
    need(CLIENTS / "bin/ansible-playbook")
    play, inventory = commands("Ansible")
    assert "changed=4 " in project.shell(play)
    assert "changed=0 " in (again := project.shell(play)), again

    hosts = json.loads(project.shell(inventory))
    assert hosts["role_web"]["hosts"] == ["web-2"]
    assert project.server("web-2")["addresses"][0] in str(hosts["_meta"]["hostvars"]["web-2"]["ansible_host"])


@pytest.mark.long
def test_packer_builds_an_image_from_which_a_server_is_made(project):
    need("packer")
    build, create = commands("Packer")
    # A simulated guest has no SSH server.
    template = project.folder / "image.pkr.hcl"
    text = re.sub(r'  provisioner "shell" \{.*?\}\n', "", template.read_text(), flags=re.DOTALL)
    template.write_text(
        text.replace(
            "  ssh_username", '  communicator = "none"\n  image_tags = ["v1"]\n  image_min_disk = 10\n  ssh_username'
        )
    )

    project.shell(build)
    until(lambda: "web-image" not in project.titles(), what="its server's deletion")
    assert not [key for key in project.native.pages("/v1/ssh-keys") if key["name"].startswith("packer")]

    project.native.post("/v1/ssh-keys", {"name": "me", "public_key": (project.folder / "key.pub").read_text()})
    project.openstack(create)
    server = project.server("web-3")
    assert (server["state"], server["image"]) == ("running", project.backups()["web-image"])
