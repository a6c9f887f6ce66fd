"""The scripts of the packages touch only what they may."""

import re

import pytest

from tests.e2e.installing import ROOT, skip_unless_it_runs
from tests.e2e.new_machine import NewMachine


async def test_a_late_purge_leaves_a_node_that_the_script_has_installed_since(tmp_path):
    skip_unless_it_runs("unshare", "--mount", "--pid", "--fork", "true")
    steps = "".join((ROOT / "packaging/package" / name).read_text() for name in ("services.sh", "bcd.sh"))
    files = "/etc/bcd/config.toml /etc/systemd/system/bcd.service /var/lib/bcd/identity"
    machine = NewMachine(tmp_path)
    try:
        await machine.must("sh", "-ec", f"mkdir -p /etc/bcd /var/lib/bcd; touch {files}")
        for program, left in (("/opt/bcd/bin/bcd", files.split()), ("/usr/bin/bcd", [])):
            await machine.must("tee", "/etc/systemd/system/bcd.service", typed=f"ExecStart={program} node\n")
            said = await machine.must("sh", "-ec", f"name=bcd\n{steps}purge")
            assert (sorted(await machine.files()), "another installation" in said) == (left, bool(left))
    finally:
        machine.stop()


async def test_a_service_is_left_alone_where_the_policy_of_debian_forbids_it(tmp_path):
    skip_unless_it_runs("unshare", "--mount", "--pid", "--fork", "true")
    steps = (ROOT / "packaging/package/services.sh").read_text().replace("/usr/sbin/policy-rc.d", "/run/bin/policy")
    machine = NewMachine(tmp_path)
    try:
        for verdict, asked in ((101, ""), (0, "try-restart bcd.service\n")):
            policy = f'#!/bin/sh\n[ "$*" = "bcd restart" ] && exit {verdict}\n'
            await machine.must("sh", "-ec", "cat >/run/bin/policy; chmod +x /run/bin/policy", typed=policy)
            said = await machine.must("sh", "-ec", f"name=bcd\n{steps}: >/run/systemctl.log; restart_units")
            assert (await machine.must("cat", "/run/systemctl.log"), "forbids" in said) == (asked, not asked)
    finally:
        machine.stop()


# The programs only log their calls. test_packages.py has the real ones.
LOGGING_SERVER = """
program() { echo "$*" >>/run/calls; }
systemctl() { program "$@"; }
as_service() { :; }
runuser() { :; }
write_configuration() { :; }
gateway_names() { echo localhost; }
backups=/run/backups
mkdir -p /etc/sysusers.d /etc/better-compute $state $backups
echo 'u better-compute -' >/etc/sysusers.d/better-compute.conf
printf '#!/bin/sh\\n' >/run/bin/systemctl
"""


@pytest.mark.parametrize(
    ("before", "folder"),
    [
        (":", "/run/backups"),
        ("touch $config", "/run/backups"),
        ("touch $backups/of-a-lost-server", r"/run/backups-\w+"),
        ("""echo 'dsn = "postgresql:///fleet"' >$config""", None),
        ("touch $units/better-compute-backup.timer", None),
        ("touch $config; systemd-sysusers better-compute.conf", None),  # an upgrade
    ],
)
async def test_only_a_new_server_with_the_embedded_database_gets_nightly_backups(tmp_path, before, folder):
    skip_unless_it_runs("unshare", "--mount", "--pid", "--fork", "systemd-sysusers", "--version")
    steps = "".join((ROOT / "packaging/package" / name).read_text() for name in ("services.sh", "better-compute.sh"))
    steps = steps.replace("/usr/bin/better-compute", "program")
    machine = NewMachine(tmp_path)
    try:
        await machine.must("sh", "-ec", f"name=better-compute\n{steps}{LOGGING_SERVER}{before}; after_installation")
        calls = await machine.must("cat", "/run/calls")
    finally:
        machine.stop()
    if folder:
        assert re.search(rf"install-units --backups {folder}\nenable better-compute-backup.timer\n", calls)
    else:
        assert "backup" not in calls
