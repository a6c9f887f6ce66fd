"""The commands in the manual's code blocks, and which of them the player leaves out."""

import re
import textwrap
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
_MANUAL = sorted(path for path in ROOT.glob("docs/*/*.md") if path.parent.name != "reference")
PAGES = {path.name: path for path in (ROOT / "README.md", ROOT / "CONTRIBUTING.md", *_MANUAL)}
assert len(PAGES) == 2 + len(_MANUAL), "two pages have the same name"
HEADING_OR_BLOCK = re.compile(r"^#+ ([^\n]+)$|^( *)```(\w*)\n(.*?)^\2```$", re.MULTILINE | re.DOTALL)

# test_packages.py, test_install_page.py and test_build_release.py run these sections of these pages, as root on
# machines of their own.
INSTALLING = ("install.md", "from-source.md", "postgresql.md")
FROM_PACKAGES = ("Install the server", "Add a node", "Check the installation")
FROM_A_CHECKOUT = ("From a checkout", "Set up a server by hand", "Set up a node by hand")
FROM_A_RELEASE = "The archive for nodes"

_NEEDS_A_GUEST = "needs a guest with an SSH server; tests/hosts boots one"
_NEEDS_A_MACHINE = "needs an empty machine; test_install_script.py has one"
_NEEDS_A_STORE = "needs a store; tests/backups/test_stores.py has MinIO and nginx"
_NEEDS_AN_OUTAGE = "needs a node that is offline; tests/instances has such nodes"
_NEEDS_AN_ISSUER = "needs an OpenID issuer; tests/unit/api/test_single_sign_on.py has one"
# Whole sections, by page and heading.
SECTIONS_LEFT_OUT = {
    ("host-disks.md", "Keep the disks on LVM-thin or ZFS"): "needs a pool of LVM or ZFS",
    ("abuse.md", "Find the VM"): "needs a packet of the past; tests/e2e/test_abuse.py runs the command",
    ("adding-a-machine.md", "Add a machine"): _NEEDS_A_MACHINE,
    ("adding-a-machine.md", "A script for many machines"): _NEEDS_A_MACHINE,
    ("adding-a-machine.md", "Remove bcd"): _NEEDS_A_MACHINE,
    (
        "backup-recovery.md",
        "Restore a disk without the control plane",
    ): "tests/hosts/backups/test_chains.py runs it on real disks",
    **{("stores.md", heading): _NEEDS_A_STORE for heading in ("The recovery key", "S3", "nginx with signed addresses")},
    ("memory-overcommit.md", "Give the host swap"): "would change this machine's swap",
    ("stores.md", "Versioning and Object Lock"): _NEEDS_A_STORE,
    ("stores.md", "Bring back a removed backup"): _NEEDS_A_STORE,
    **{
        ("bgp.md", heading): "needs switches; tests/hosts/network/test_bgp.py runs the page's files"
        for heading in ("Set up a host", "Add the network", "Monitor the sessions")
    },
    **{
        ("pools.md", heading): "needs a storage agent; tests/storage/test_pool_commands.py has one"
        for heading in ("Add a pool", "Create a VM in a pool", "Cache writes", "Watch a pool's space", "Remove a pool")
    },
    **{
        ("volumes.md", heading): "tests/e2e/test_volume_commands.py runs these commands"
        for heading in ("Volumes", "Boot from a volume", "Sell volumes", "Bring a deleted disk back")
    },
    **{
        ("terraform.md", heading): "tests/openstack/test_manual.py runs it with the real tool"
        for heading in ("Get your clouds.yaml", "The openstack command", "Ansible", "Packer")
    },
    ("terraform.md", "Terraform and OpenTofu"): "tests/openstack runs its file with OpenTofu",
    ("bmc.md", "Add a BMC"): "needs a machine of your own",
    ("bookings.md", "When a node is offline or lost"): _NEEDS_AN_OUTAGE,
    ("gpu-nodes.md", "Prepare a node"): "changes the host",
    ("gpu-nodes.md", "Kubernetes"): "changes the host",
    **{
        ("high-availability.md", heading): "needs four machines; tests/high_availability makes them"
        for heading in (
            "Prepare the files",
            "Start etcd",
            "Start PostgreSQL",
            "Start the servers",
            "Start the balancers",
            "Check it",
            "Promote a standby that is behind",
            "Rebuild a standby",
            "Replace a machine",
        )
    },
    **{
        ("from-proxmox.md", heading): "needs Proxmox; test_import.py has a simulated one"
        for heading in ("Get the command onto the old host", "Import a pilot VM", "Import the rest", "The way back")
    },
    ("importing.md", "Keep a private NIC"): "needs Proxmox; tests/hosts/importing/test_import_nics.py plays one",
    ("importing.md", "From libvirt"): "needs libvirt; tests/hosts/importing/test_import_from_libvirt.py has one",
    ("importing.md", "From a vzdump archive"): "needs `vma`; test_import.py makes its folder",
    ("importing.md", "From VMware or an OVA"): "needs virt-v2v",
    ("keys.md", "Rotate the keys of all VMs"): "needs a pool; tests/hosts/storage/test_pool_keys.py has one",
    ("gateways.md", "The second server"): "changes the host",
    ("moves.md", "Move a VM into a pool, or out of one"): "needs a pool; tests/storage/test_migrations.py has one",
    **{
        ("failover.md", heading): "needs a storage pool; tests/storage/test_failover.py has a simulated one"
        for heading in ("Turn it on", "See what was fenced", "When the host returns", "Force a failover")
    },
    ("failover.md", "Wait longer for a slow network"): "needs a pool; tests/storage/test_failover_settings.py has one",
    ("lost-hosts.md", "Recover a VM"): _NEEDS_AN_OUTAGE,
    ("lost-hosts.md", "Declare a host lost"): _NEEDS_AN_OUTAGE,
    ("patching-hosts.md", "Reboot many hosts"): "reboots hosts; `make test-host` does",
    ("patching-hosts.md", "Reboot Ceph servers"): "needs a degraded Ceph; tests/storage/test_rollouts.py simulates one",
    **{
        ("continuous-backup.md", heading): "runs on the server; test_continuous_backup.py and test_lost_server.py do it"
        for heading in ("Turn it on", "Check it", "Restore on a new server", "Go back to a time")
    },
    **{
        ("continuous-backup.md", heading): "needs a bucket; test_backup_buckets.py does it"
        for heading in ("List and verify it from another machine", "Restore after the files were deleted")
    },
    **{
        ("backup-forks.md", heading): "runs on the server; test_backup_forks.py does it"
        for heading in (
            "Settle a fork of the continuous backup",
            "Restore the right history",
            "Keep the server's history",
        )
    },
    ("control-plane-backup.md", "A restore drill"): "starts a server on a fixed port",
    ("control-plane-backup.md", "Every night"): "changes the host",
    ("control-plane-backup.md", "Replace a lost server"): "changes the host",
    ("metal.md", "From an empty rack to a node"): "needs machines that boot from the network; tests/rack has them",
    ("single-sign-on.md", "Sign in"): _NEEDS_AN_ISSUER,
    ("single-sign-on.md", "Take access away"): _NEEDS_AN_ISSUER,
    ("agent.md", "Set it up"): "changes the host; tests/ceph has an agent on real Ceph",
    ("site-agent.md", "Set it up"): "changes the host",
    ("site-agent.md", "Build the ramdisk"): "needs root; `make rack-setup` builds one",
    **{
        ("upstream.md", heading): "tests/hosts/network/test_upstream.py runs it"
        for heading in ("On the server", "On each host", "NAT with addresses of the VLAN")
    },
    **{
        ("upgrades.md", heading): "test_install_page.py runs it on an earlier release"
        for heading in ("Upgrade an installation from source", "Replace a Python that is too old")
    },
    ("hosts.md", "Install the packages"): "changes the host",
    ("pool-hosts.md", "Install the packages"): "changes the host",
    ("pool-hosts.md", "Give the host the pool"): "needs Ceph; tests/hosts/storage/test_pooled_guests.py has it",
    ("hosts.md", "Check and enable the host"): "needs libvirt; tests/stock_host runs both commands",
    ("full-check.md", "Run the check"): _NEEDS_A_GUEST,
    ("first-customer.md", "Test each host"): _NEEDS_A_GUEST,
    ("first-vm.md", "Boot Debian"): "needs the internet; tests/hosts/test_dev.py boots a guest of its own",
}

# Each row names one command, by its page and a part of its line.
EXCEPTIONS = {
    ("README.md", "make test"): "runs the tests themselves",
    ("CONTRIBUTING.md", "make test"): "runs the tests themselves",
    ("CONTRIBUTING.md", "make check"): "runs the tests themselves",
    ("CONTRIBUTING.md", "make setup"): "changes the environment that the tests run in",
    ("try.md", "dev --nodes 3"): "the page's test starts that stack itself",
    ("access.md", "api-tokens recover"): "runs on the server; test_server_upkeep.py has one",
    ("api.md", "openapi-python-client"): "test_generated_clients.py runs it from its lock",
    ("api.md", "openapi-typescript"): "test_generated_clients.py runs it from its lock",
    ("commands.md", "--follow --grep"): "needs a running systemd journal",
    ("customers.md", "ssh debian@web-1 -i"): _NEEDS_A_GUEST,
    ("customers.md", "rsync"): _NEEDS_A_GUEST,
    ("gpu-health.md", "diag.dcgm"): "needs a GPU and DCGM",
    ("from-source.md", "compileall"): "writes into the host's Python",
    ("gpu-passthrough.md", "create train-1"): "needs a host with GPUs and 128 GiB",
    ("integrations.md", "ansible-playbook"): "needs an SSH server; test_integrations.py has one",
    ("integrations.md", "--follow"): "does not end; test_integrations.py runs it",
    ("joining.md", "bcd join # on the machine"): "needs Debian 13; `make test-tpm` joins with a TPM",
    **{
        ("releasing.md", words): "runs the tests themselves; test_release_check.py tries it on a small project"
        for words in (".ci/run", "# go on", "# show each", "ONLY=tpm", "ONLY=quick", "SINCE=")
    },
    **{("releasing.md", words): "publishes a release" for words in ("results.txt # ", "git tag", "git push")},
    ("scripts.md", "apt-get"): "changes the host",
    ("switches.md", "site.httpProxy"): "needs a switch",
    ("testing.md", "SEED=1..200"): "tests/sim/test_seeds.py runs as many seeds",
    ("testing.md", "test_every_view.py"): "runs the tests themselves",
    ("testing.md", "test_portal_journey.py"): "runs the tests themselves",
    ("testing.md", "rack-setup"): "installs packages",
    ("testing.md", "test-rack"): "boots guests for many minutes",
    ("testing.md", "test-host"): "boots a host and its guests for many minutes",
    ("tunnels.md", "--user postgres"): "needs a user of that name",
    ("tunnels.md", "ansible"): "needs ansible, which the locks do not have",
    ("whmcs.md", "unzip"): "needs WHMCS; tests/instances/shop_modules unpacks the archive",
}


@dataclass(frozen=True)
class Block:
    heading: str
    language: str
    text: str


@dataclass(frozen=True)
class Step:
    """A command with its comment, and the lines that the page shows below it."""

    heading: str
    command: str
    shown: tuple[str, ...]

    def has(self, part):
        return part in " ".join(self.command.split())


def blocks(page):
    heading = ""
    for title, _, language, text in HEADING_OR_BLOCK.findall(PAGES[page].read_text("utf-8")):
        if title:
            heading = title
        else:
            yield Block(heading, language, textwrap.dedent(text))


def steps(page):
    """Yield every command of a page. A block that begins with `#!` is a file."""
    for block in blocks(page):
        text = block.text.replace("\\\n", "")
        if block.language == "console":
            for part in re.split(r"^\$ ", text, flags=re.MULTILINE)[1:]:
                command, *shown = part.splitlines()
                yield Step(block.heading, command, tuple(shown))
        elif block.language == "sh" and not text.startswith("#!"):
            yield from (Step(block.heading, line, ()) for line in text.splitlines() if line and line[0] != "#")


def steps_to_play(page):
    parts = [part for name, part in EXCEPTIONS if name == page]
    elsewhere = (*FROM_PACKAGES, *FROM_A_CHECKOUT, FROM_A_RELEASE) if page in INSTALLING else ()
    elsewhere += tuple(heading for name, heading in SECTIONS_LEFT_OUT if name == page)
    return [step for step in steps(page) if step.heading not in elsewhere and not any(map(step.has, parts))]
