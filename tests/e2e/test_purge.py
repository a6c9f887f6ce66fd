"""The scripts of the packages touch only what they may."""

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
