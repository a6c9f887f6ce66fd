"""What a provider has sold with a release: a guest with a backup, booked GPUs, a machine, and the bill for them.

`python -m tests.released.samples COMMIT` writes `COMMIT.tar.gz`, a sample of what that release stores about them. Its
keys and passwords are those of a development stack that existed only for this. Nodes report the host name and
/etc/machine-id, so run it where those are made up, such as under `unshare --mount --uts`.
"""

import contextlib
import io
import json
import sys
import tarfile
import tempfile
import time
from functools import partial
from pathlib import Path

from bettercompute.testing.thread_connection import ThreadConnection
from tests.e2e.conftest import until
from tests.e2e.earlier_stacks import NODE, Earlier, earlier_stack, rows
from tests.released import history

RELEASES = sorted(path.name.removesuffix(".tar.gz") for path in history.HERE.glob("*.tar.gz"))
STACK = ("--runtime", "files", "--gpus", "3", "--machines", "1")
WAIT = ("--wait", "2m")
WRITTEN = "what the customer has saved\n"
USER_DATA = "#cloud-config\ntimezone: Europe/Oslo\n"
# The closed days stay below it, and the next day reaches it.
MONTHLY_CAP = "0.75"
# The fields of each list that no restart changes.
LASTING = {
    "instances": ("instance_id", "allocation_id", "name", "owner", "state", "node_id", "addresses", "volumes", "allow"),
    "images": ("name", "owner", "sha256", "backup_of", "size_bytes", "volumes"),
    "bookings": ("booking_id", "owner", "state", "starts_at", "ends_at", "allocations"),
    "machines": ("name", "mac", "serial", "state", "image", "tenant"),
}


def holdings(run):
    """Return what customers have. `run` runs a command line, and returns what it has printed."""
    return {
        area: [
            {name: one[name] for name in names}
            for one in rows(run(area, "list", "--json"))
            if one.get("owner") or one.get("tenant")
        ]
        for area, names in LASTING.items()
    }


def volume_of(instances, instance):
    """Return the file of a pretended guest's volume, in a host's folder of instances."""
    return instances / instance["allocation_id"] / f"volume-{instance['volumes'][0]['volume_id']}.data"


def state_of(earlier):
    return earlier.folder / "nodes" / NODE / "state"


def sell(earlier, stack):
    """Sell one of each with the release's own command line, and return the `holdings`."""

    def run(*arguments):
        return earlier.run(stack, *arguments)

    user_data = earlier.folder / "user-data"
    user_data.write_text(USER_DATA)
    system = ("--image", "demo", "--user-data", user_data)
    made = run(
        "instances", "create", "web", *system, "--owner=acme", "--volume=1GiB", "--allow=tcp/443", "--json", *WAIT
    )
    volume_of(state_of(earlier) / "instances", rows(made)[0]).write_text(WRITTEN)
    run("instances", "backup", "web", "--name", "nightly", *WAIT)
    run("bookings", "create", "--gpus", "2", "--until", "4h", "--owner", "acme", *WAIT)
    run("machines", "add", "--file", stack.ready["machines_file"])
    run("machines", "inspect", "machine-1")
    run("machines", "rotate", "machine-1")
    run("machines", "deploy", "machine-1", *system, "--disk", "smallest", "--tenant", "acme", "--yes")
    sold = holdings(run)
    assert all(sold.values())
    return sold


def bill(run, stack):
    """Give what was sold its prices and three days of age, and return the lines of the days that the release closes."""
    run("customers", "add", "acme")
    run("prices", "set", "--currency=USD", "--volume-gib=0.04", "--backup-gib=0.01", "--gpu=2", "--machine=199")
    [web] = rows(run("instances", "show", "web", "--json"))
    size = (f"--vcpus={web['vcpus']}", f"--memory={web['memory_bytes']}B", f"--disk={web['disk_bytes']}B")
    run("plans", "add", "small", *size, "--hourly", "0.01", "--monthly", MONTHLY_CAP)
    run("instances", "set", "web", "--plan", "small", *WAIT)
    run("ledger", "credit", "acme", "2.50", "--why", "outage")
    with ThreadConnection(stack.ready["database"], application_name="tests") as connection:
        connection.script(
            "UPDATE intervals SET since = since - interval '3 days', until = until - interval '3 days';"
            "UPDATE price_lists SET since = since - interval '3 days';"
            "UPDATE ledger_state SET began_at = began_at - interval '3 days'"
        )
        closed = "SELECT FROM ledger_state WHERE open_day >= (began_at AT TIME ZONE 'UTC')::date + 3"
        until(lambda: connection.query(f"{closed} AND closing_step IS NULL"), what="three closed days")
    return list(stack.client.pages("/v1/ledger"))


def back_up_database(stack, run, folder):
    """Return the backup file of the stack in `folder/dev`."""
    with ThreadConnection(stack.ready["database"], application_name="tests") as connection:
        # The inventory describes the computer on which this runs.
        connection.script("DELETE FROM inventory_sections; DELETE FROM inventory_hashes")
    (folder / "config.toml").write_text('state_dir = "dev"\n')
    run("db", "backup", folder / "fleet.backup", "--config", folder / "config.toml")
    return (folder / "fleet.backup").read_bytes()


def pack(path, files, *, folders):
    """Write an archive that names no user and no time."""
    for name, source in folders.items():
        files |= {f"{name}/{one.relative_to(source)}": one.read_bytes() for one in source.rglob("*") if one.is_file()}
    with tarfile.open(path, "w:gz") as sample:
        for name, content in sorted(files.items()):
            member = tarfile.TarInfo(name)
            member.size = len(content)
            sample.addfile(member, io.BytesIO(content))


def write_sample(release, folder):
    if time.gmtime().tm_mday <= 3:
        sys.exit("error: the three closed days must count towards this month's cap: run this on the 4th or later")
    earlier = Earlier(history.unpack(release, folder / "source"), folder / "dev")
    with earlier_stack(earlier, *STACK) as stack:
        run = partial(earlier.run, stack)
        files = {
            "sold.json": json.dumps(sell(earlier, stack), indent=1).encode(),
            "ledger.json": json.dumps(bill(run, stack), indent=1).encode(),
            "fleet.backup": back_up_database(stack, run, folder),
            "bmc-password": Path(stack.ready["machines"][0]["folder"], "bmc/password").read_bytes(),
        }
    folders = {
        "store": earlier.folder / "store",
        "instances": state_of(earlier) / "instances",
        "devices": state_of(earlier) / "pretended-gpus/records",
    }
    pack(history.HERE / f"{release}.tar.gz", files, folders=folders)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary, contextlib.chdir(temporary):
        write_sample(sys.argv[1], Path(temporary))
