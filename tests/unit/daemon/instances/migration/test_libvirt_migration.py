"""What a real libvirt cannot be made to show in a test: a host that is too busy, and exact progress."""

from bettercompute.daemon.instances.migration import libvirt_migration
from bettercompute.daemon.instances.programs import ProgramFailed


async def test_a_host_whose_virsh_is_slow_finds_that_no_job_is_left(monkeypatch):
    asked = []

    async def slow_virsh(command, *_, timeout_s, **__):
        asked.append(command)
        assert len(asked) < 10, "it never waits long enough for the answer"
        if timeout_s < 10:
            raise ProgramFailed("virsh", f"it did not end within {timeout_s} s")
        return ""

    monkeypatch.setattr(libvirt_migration, "virsh", slow_virsh)
    await libvirt_migration.LibvirtMigration(define=None).end("allocation", ends=None)
    assert asked[-1] == "domjobinfo"


def test_mirrored_disks_are_only_their_share_of_the_progress():
    def percent(**job):
        return libvirt_migration._percent_copied(job, memory_bytes=600)

    assert percent(data_total=200, data_remaining=200) == 0
    assert percent(data_total=200, data_remaining=0) == 25
    assert percent(data_total=800, data_remaining=400, memory_total=600) == 50
    assert percent(data_total=800, data_remaining=0, memory_total=600) == 99
