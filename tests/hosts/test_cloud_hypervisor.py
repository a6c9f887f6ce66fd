"""The runtime `cloud-hypervisor` with its real keeper, against a stand-in for the program and one for systemd-run.

If BC_TEST_CLOUD_HYPERVISOR_API names Cloud Hypervisor's OpenAPI document, the stand-in checks every request against
it. A document in YAML needs PyYAML.
"""

import asyncio
import dataclasses
import os
import signal
import stat
from pathlib import Path

import pytest

from bettercompute.daemon.instance_settings import InstancesSettings
from bettercompute.daemon.instances.cloud_hypervisor import runtime as runtime_module
from bettercompute.daemon.instances.runtime import GuestState
from bettercompute.protocol import messages
from tests.contract.runtimes.contract import RuntimeContract, Subject, boot, boots_of, read_until, state_of, until
from tests.hosts import cloud_hypervisor as stand_in
from tests.hosts.cloud_hypervisor_host import Host, assert_no_violations
from tests.unit.daemon.instances.pci_bus import GPU, ITS_AUDIO, with_probes

LOG_BYTES = 128 << 10


@pytest.fixture
async def host(tmp_path, monkeypatch):
    made = Host(tmp_path)
    # Nothing else, so that this machine's systemd-run and modprobe cannot be reached.
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    for name, value in {"_GUESTS": tmp_path / "run", "_WATCH_S": 0.05, "_LOG_BYTES": LOG_BYTES}.items():
        monkeypatch.setattr(runtime_module, name, value)
    monkeypatch.setattr(runtime_module, "landlock_abi", lambda: 3)
    yield made
    for guest in await made.runtime.look():
        await made.runtime.stop(guest, force=True)
    assert_no_violations(made.notes)


@pytest.fixture
def subject(host):
    return Subject(open=host.open, plan=host.plan, has_screen=False)


class TestContract(RuntimeContract):
    pass


async def test_a_guest_gets_its_size_limits_and_cpus_in_a_scope_of_its_own(host):
    processor = max(os.sched_getaffinity(0))
    guest = await host.boot(
        placement=messages.InstancePlacement(cpus=str(processor), numa_node=0, huge_page_bytes=2 << 20),
        limits=messages.InstanceLimits(disk_iops=500, disk_bytes_per_second=10**6),
    )
    config = dict(host.requests())["vm.create"]
    assert config["cpus"]["affinity"] == [{"vcpu": 0, "host_cpus": [processor]}]
    assert os.sched_getaffinity(host.processes(guest)[0]) == {processor}
    [zone] = config["memory"]["zones"]
    assert (zone["size"], zone["host_numa_node"], zone["hugepage_size"]) == (1 << 30, 0, 2 << 20)
    assert {name: bucket["size"] for name, bucket in config["disks"][0]["rate_limiter_config"].items()} == {
        "ops": 500,
        "bandwidth": 10**6,
    }
    assert [(disk["image_type"], disk["backing_files"]) for disk in config["disks"]] == [
        ("Qcow2", False),
        ("Raw", False),
    ]
    assert config["net"] == [{"tap": "bc-tap", "mac": "52:54:00:00:00:01", "num_queues": 2}]
    options = (host.notes / "scopes").read_text()
    assert "--scope\n" in options
    assert f"--unit=bc-{guest}-" in options
    for private in (host.folder / "run", host.settings.folder / guest / "serial.log"):
        assert not stat.S_IMODE(private.stat().st_mode) & 0o077
    await host.runtime.stop(guest, force=True)
    assert [name for name, _ in host.requests()[:3]] == ["vm.create", "vm.boot", "vm.shutdown"]


async def test_only_a_guest_that_turns_itself_off_counts_as_shut_down(host):
    for key, state in (
        (stand_in.POWER_OFF, GuestState.SHUT_DOWN),
        (stand_in.PANIC, GuestState.CRASHED),
        (stand_in.DEVICE_FAILS, GuestState.CRASHED),
    ):
        guest = await host.boot()
        await host.press(guest, key)
        assert await host.ended(guest) is state, key
    assert "Error running worker" in (host.settings.folder / guest / "cloud-hypervisor.log").read_text()


async def test_a_guest_whose_hypervisor_or_keeper_is_killed_has_crashed_and_starts_again(host):
    plan = await host.plan()
    for count, (process, number) in enumerate([(0, signal.SIGKILL), (0, signal.SIGTERM), (1, signal.SIGKILL)], 1):
        guest = await boot(host.runtime, plan, count=count)
        os.kill(host.processes(guest)[process], number)
        assert await host.ended(guest) is GuestState.CRASHED


async def test_the_shutdown_of_the_host_presses_the_power_button(host):
    guest = await host.boot()
    assert "--property=KillSignal=SIGPWR\n" in (host.notes / "scopes").read_text()
    for pid in host.processes(guest):
        os.kill(pid, signal.SIGPWR)
    assert await host.ended(guest) is GuestState.OFF
    assert "vm.power-button" in dict(host.requests())


@pytest.mark.parametrize("abi", [0, 2])
async def test_a_kernel_whose_landlock_is_too_old_runs_guests_without_it(host, monkeypatch, abi):
    monkeypatch.setattr(runtime_module, "landlock_abi", lambda: abi)
    (host.notes / "old-kernel").touch()
    assert await state_of(host.runtime, await host.boot()) is GuestState.RUNNING


async def test_a_guest_gets_its_share_of_the_cpus_and_its_time_to_shut_down(host):
    plan = await host.plan(vcpus=4, limits=messages.InstanceLimits(cpu_percent=150), shutdown_timeout_ms=300_000)
    await boot(host.runtime, plan)
    properties = {option.removeprefix("--property=") for option in (host.notes / "scopes").read_text().split()}
    assert {"CPUWeight=400", "CPUQuota=150%", "TimeoutStopSec=300"} <= properties
    plan.entry.limits.cpu_percent = 0
    await host.runtime.limit(plan)
    assert (host.notes / "changes").read_text() == "set-property --runtime bc-1.scope CPUWeight=400 CPUQuota=\n"


async def test_a_guest_gets_its_uuid_the_queues_of_its_tap_and_the_hosts_choice_on_nesting(host):
    host.settings = InstancesSettings(folder=host.settings.folder, firmware=host.settings.firmware, nested=False)
    plan = await host.plan(vcpus=4, machine_uuid="11111111-2222-4333-8444-555555555555")
    await boot(host.open(), dataclasses.replace(plan, tap=dataclasses.replace(plan.tap, queues=4)))
    config = dict(host.requests())["vm.create"]
    assert config["platform"] == {"uuid": plan.entry.machine_uuid}
    assert (config["net"][0]["num_queues"], config["cpus"]["nested"]) == (8, False)


async def test_the_console_outlasts_kdump_and_a_reboot_until_another_is_opened(host):
    guest = await host.boot()
    with await host.runtime.open_console(guest, "serial") as first:
        first.send(stand_in.KDUMP + stand_in.REBOOT)
        await read_until(first, b"boot 2\r\n")
        with await host.runtime.open_console(guest, "serial") as second:
            second.send(b"\x03\r~")
            await read_until(second, b"\x03\r~")
            assert await asyncio.get_running_loop().sock_recv(first, 1) == b""
    assert (await state_of(host.runtime, guest), await boots_of(host.runtime, guest)) == (GuestState.RUNNING, 2)


async def test_an_endless_serial_line_fills_no_disk_and_waits_for_no_console(host):
    guest = await host.boot()
    with await host.runtime.open_console(guest, "serial") as unread:
        unread.send(stand_in.FLOOD + b"~")

        async def is_over():
            return await host.runtime.read_log(guest, last_bytes=1) == b"~"

        await until(is_over)
    assert sum(path.stat().st_size for path in (host.settings.folder / guest).glob("serial.log*")) <= 2 * LOG_BYTES
    assert await host.runtime.read_log(guest, last_bytes=1000) == stand_in.FLOOD * 999 + b"~"


@pytest.mark.long
async def test_a_hypervisor_that_hangs_is_killed(host):
    guest = await host.boot()
    await host.press(guest, stand_in.HANG)
    await host.runtime.stop(guest, force=False)
    assert await state_of(host.runtime, guest) is GuestState.RUNNING
    await host.runtime.stop(guest, force=True)
    assert await host.runtime.look() == {}


async def test_a_card_is_taken_from_the_hosts_drivers_and_given_back(host, monkeypatch):
    monkeypatch.setattr(Path, "write_text", with_probes(Path.write_text))
    bus = host.bus
    bus.add_card()
    bus.bind(ITS_AUDIO, "vfio-pci")  # The operator has bound it at boot, so it stays there.
    guest = await host.boot(device_ids=[GPU])
    config = dict(host.requests())["vm.create"]
    assert config["devices"] == [{"path": f"/sys/bus/pci/devices/{function}"} for function in (GPU, ITS_AUDIO)]
    assert {"path": "/dev/vfio/7", "access": "rw"} in config["landlock_rules"]

    def written(driver):
        files = [bus.device(GPU) / "driver_override", bus.folder / f"sys/bus/pci/drivers/{driver}/unbind"]
        texts = [path.read_text() for path in (*files, bus.folder / "sys/bus/pci/drivers_probe")]
        (bus.folder / "sys/bus/pci/drivers_probe").unlink()
        return texts

    assert written("nvidia") == ["vfio-pci\n", GPU, GPU]
    await host.open().stop(guest, force=True)
    assert written("vfio-pci") == ["\n", GPU, GPU]
    assert not (bus.device(ITS_AUDIO) / "driver_override").exists()


async def test_a_card_that_vfio_does_not_take_fails_the_start_and_is_given_back(host):
    host.bus.add_card()
    host.bus.bind(ITS_AUDIO, "vfio-pci")
    plan = await host.plan(device_ids=[GPU])
    assert (await host.refusal(plan)).startswith(f"host-error: vfio-pci has not taken {GPU}")
    await host.runtime.stop(plan.entry.allocation_id, force=True)
    assert (host.bus.device(GPU) / "driver_override").read_text() == "\n"


async def test_a_failed_start_names_its_fix(host):
    plan = await host.plan()
    missing = dataclasses.replace(plan.disks[0], path=Path("/absent.qcow2"))
    said = await host.refusal(dataclasses.replace(plan, disks=(missing,)))
    assert said.startswith("start-failed: cloud-hypervisor: vm.boot was refused")
    assert "No such file or directory (os error 2): see " in said
    (host.notes / "old").touch()
    assert (await host.refusal(plan)).endswith("found: install Cloud Hypervisor 52 or later on the host")
    for path, cure in (
        ("bin/cloud-hypervisor", "install Cloud Hypervisor 52"),
        ("bin/systemd-run", "needs a host that runs systemd"),
        ("CLOUDHV.fd", "name it by `firmware` under [instances]"),
        ("root/dev/kvm", "no-kvm: the host has no /dev/kvm"),
    ):
        (host.folder / path).unlink()
        assert cure in await host.refusal(plan)


def test_the_check_of_requests_finds_what_differs():
    schema = {"type": "object", "required": ["size"], "properties": {"mode": {"type": "string", "enum": ["Tty"]}}}
    schema["properties"]["size"] = {"type": "array", "items": {"type": "integer", "minimum": 1}}
    body = {"content": {"application/json": {"schema": {"$ref": "#/components/schemas/Vm"}}}}
    operation = {"requestBody": body, "responses": {"204": {}}}
    document = {"paths": {"/make": {"put": operation}}, "components": {"schemas": {"Vm": schema}}}

    def found(value, method="PUT"):
        return list(stand_in.violations(document, method, "make", value, 204, None))

    assert found({"size": [1], "mode": "Tty"}) == []
    assert found({"size": [0, True]}) == ["make.size[] cannot be 0", "make.size[] is no integer"]
    assert found({"mode": "tty", "seize": 1}) == [
        "make lacks size",
        "make.mode cannot be 'tty'",
        "make.seize is unknown or deprecated",
    ]
    assert found(None, "GET") == ["GET make is unknown"]
