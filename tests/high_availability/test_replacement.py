"""A machine that has lost its disk becomes a member of etcd again, by the commands of the manual."""

import pytest

from tests.e2e.manual import pages
from tests.high_availability.layout import ETCD_MEMBERS, prepared, until

pytestmark = pytest.mark.long


def commands_under(heading):
    return [step.command for step in pages.steps("high-availability.md") if step.heading == heading]


def test_etcd_bears_the_next_failure_after_a_member_was_replaced(tmp_path):
    variables = [command for command in commands_under("Check it") if command.startswith("export ETCDCTL_")]
    [health_check] = (command for command in commands_under("Check it") if command.startswith("etcdctl "))
    with prepared(tmp_path) as layout:
        db1, db2, server1 = (layout.machines[name] for name in ETCD_MEMBERS)

        def succeeds(command):
            return server1.run("\n".join(["set -e", *variables, command, "echo done"]), check=False).endswith("done\n")

        layout.install_files()
        for machine in (db1, db2, server1):
            layout.start_etcd(machine)
        until(lambda: succeeds(health_check), what="three members")

        db1.cut_power()
        db1.boot()
        db1.run("rm -r /var/lib/etcd/better-compute")
        layout.start_etcd(db1)
        until(lambda: "has already been bootstrapped" in (db1.disk / "etcd.log").read_text(), what="the refusal")
        assert not succeeds(health_check)

        for command in commands_under("Replace a machine"):
            until(lambda command=command: succeeds(command), what=command)
        db1.run("rm -rf /var/lib/etcd/better-compute; echo ETCD_INITIAL_CLUSTER_STATE=existing >> /etc/default/etcd")
        layout.start_etcd(db1)
        until(lambda: succeeds(health_check), what="the new member")

        db2.cut_power()
        until(lambda: succeeds("etcdctl put survived yes"), what="a majority without db2")
