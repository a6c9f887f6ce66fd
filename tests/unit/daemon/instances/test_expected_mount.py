"""A host whose disks' file system is not mounted takes no VMs. The kernel's table of mounts is made up."""

from dataclasses import replace

import pytest

from bettercompute.daemon.config import DaemonConfig
from bettercompute.daemon.instance_settings import InstancesSettings
from bettercompute.daemon.instances.disks.expected_mount import MOUNT_FILE
from bettercompute.daemon.instances.hosting import LocalHosting, Means
from bettercompute.daemon.inventory.host import HostRoot

ROOT = "20 1 8:1 / / rw - ext4 /dev/sda1 rw"
DISKS = "30 20 8:17 / {}/data/disks rw - xfs /dev/sdb1 rw"
REPLACED = "41 20 0:52 / {}/data/disks rw - zfs tank/disks rw"
PARENT = "31 20 8:33 / {}/data rw - xfs /dev/sdc1 rw"
BOUND_ELSEWHERE = "32 20 8:1 /srv/disks {}/data/disks rw - ext4 /dev/sda1 rw"
# What `ReadWritePaths=` adds, without and with PARENT.
SANDBOX = "50 20 8:1 {0}/data/disks {0}/data/disks rw - ext4 /dev/sda1 rw"
SANDBOX_IN_PARENT = "51 31 8:33 /disks {}/data/disks rw - xfs /dev/sdc1 rw"


@pytest.fixture
def boot(tmp_path):
    """Return a function that starts a host with some mounts, and returns its verdict on the folder."""
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "state").mkdir()

    async def start(*mounts, folder="data/disks", state="state"):
        table = "".join(f"{line.format(tmp_path)}\n" for line in (ROOT, *mounts))
        (tmp_path / "proc/self/mountinfo").write_text(table)
        config = DaemonConfig(state_dir=tmp_path / state, instances=InstancesSettings(folder=tmp_path / folder))
        means = Means(
            world=None,
            boot_id="boot",
            root=lambda: replace(HostRoot.live(), folder=tmp_path),
            config=lambda: config,
            driver=lambda _name: None,
            keeps_trash=lambda: False,
        )
        verdicts = await LocalHosting("cloud-hypervisor", config, means).examine()
        return next(verdict for verdict in verdicts if verdict.name == "folder")

    return start


@pytest.mark.parametrize(
    ("before", "after", "missing"),
    [
        ([DISKS], [], "data/disks"),
        ([PARENT], [], "data"),
        ([PARENT, DISKS], [PARENT], "data/disks"),
        ([DISKS], [SANDBOX], "data/disks"),
        ([BOUND_ELSEWHERE], [], "data/disks"),
    ],
)
async def test_a_missing_mount_keeps_vms_out_until_it_returns(boot, tmp_path, before, after, missing):
    assert not (await boot(*before)).reason
    for _ in range(2):
        verdict = await boot(*after)
        assert (verdict.reason, verdict.closes, verdict.check.outcome) == ("no-folder", "instances", "failed")
        assert verdict.message.startswith(f"{tmp_path / missing} is not mounted")
    assert not (await boot(*before)).reason


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ([], [DISKS]),
        ([PARENT], [PARENT, DISKS]),
        ([DISKS], [REPLACED]),
        ([SANDBOX], []),
        ([PARENT, SANDBOX_IN_PARENT], [PARENT]),
    ],
)
async def test_harmless_changes_pass(boot, before, after):
    assert not (await boot(*before)).reason
    assert not (await boot(*after)).reason


async def test_a_mount_that_is_added_later_is_expected_too(boot):
    await boot()
    await boot(DISKS)
    assert (await boot()).reason


async def test_another_folder_passes(boot):
    await boot(PARENT)
    assert not (await boot(folder="data/other")).reason


async def test_a_link_is_followed_and_may_change(boot, tmp_path):
    link = tmp_path / "link"
    link.symlink_to("data/disks")
    await boot(PARENT, folder="link")
    assert (await boot(folder="link")).reason
    link.unlink()
    link.symlink_to("elsewhere")
    assert not (await boot(folder="link")).reason


async def test_deleting_the_named_file_accepts_the_change(boot, tmp_path):
    await boot(DISKS)
    record = tmp_path / "state" / MOUNT_FILE
    assert (await boot()).message.endswith(f"delete {record}")
    record.unlink()
    assert not (await boot()).reason


async def test_a_damaged_or_unwritable_record_stops_nothing(boot, tmp_path):
    (tmp_path / "state" / MOUNT_FILE).write_bytes(b"\xff\0\0")
    assert not (await boot()).reason
    assert not (await boot(DISKS, state="absent")).reason
