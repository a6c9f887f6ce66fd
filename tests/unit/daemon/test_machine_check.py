"""`machine.check` on a simulated machine, with stand-ins that answer as smartctl, hdparm, stress-ng and fio do."""

import json
import random
from dataclasses import replace

import pytest

from bettercompute.daemon.config import DaemonConfig
from bettercompute.daemon.handlers import machine_check
from bettercompute.daemon.inventory.host import HostRoot
from bettercompute.daemon.ramdisk import tools
from bettercompute.daemon.ramdisk.machine import Machine
from bettercompute.daemon.ramdisk.work import RamdiskWork
from bettercompute.daemon.recording import privacy
from bettercompute.metal import burn_in, checks, smart
from bettercompute.metal.boot_file import BootFile
from bettercompute.protocol import messages
from bettercompute.testing.rack.hardware import PretendMachine
from tests.hosts import dcgmi
from tests.unit.daemon.handler_bench import handler_bench

DISK = "PRETEND001-A"
EDAC = "sys/devices/system/edac/mc/mc0"
READ = json.dumps({"jobs": [{"error": 0, "read": {"io_bytes": 1 << 30, "bw_bytes": 1 << 20}}]})
PASSED = {"smart_status": {"passed": True}}


def report(status=0, said="", **fields):
    return json.dumps({"smartctl": {"exit_status": status, "messages": [{"string": said}] * bool(said)}} | fields)


def in_text(line):
    """What fails on an ATA or SCSI disk is not among smartctl's messages."""
    return json.dumps({"smartctl": {"exit_status": 2, "output": ["smartctl 7.3", line]}})


def ata(name, raw, status=0, **attribute):
    table = [{"name": name, "when_failed": "", "raw": {"value": 1 << 40, "string": raw}} | attribute]
    return report(status, **PASSED, ata_smart_attributes={"table": table})


def nvme(passed=True, **log):
    return report(0 if passed else 8, smart_status={"passed": passed}, nvme_smart_health_information_log=log)


class Host:
    def __init__(self, folder):
        self.machine = PretendMachine(rack_folder=folder, number=1)
        self.machine.build()
        self.machine.start_kernel(hostname="ramdisk", machine_id="0" * 32, command_line="")
        self.folder, self.write = self.machine.folder, self.machine.write
        self.write({f"{EDAC}/ce_count": "0", f"{EDAC}/ue_count": "0"})
        self.program("bin/stress-ng", "true")
        self.program("bin/fio", f"[ $1 = --readonly ] && echo '{READ}'")
        self.program(
            "bin/dmesg", f"echo '[    0.2] mce: [Hardware Error]: of the last boot'; cat {self.folder}/kmsg; :"
        )
        self.hdparm(security=0x21)

    def program(self, name, script):
        self.write({f"usr/{name}": f"#!/bin/sh\n{script}"})
        (self.folder / "usr" / name).chmod(0o700)

    def under_load(self, files):
        self.program(
            "bin/stress-ng", "\n".join(f"echo '{text}' > {self.folder}/{path}" for path, text in files.items())
        )

    def hdparm(self, *, security):
        words = " ".join(f"{security * (index == 128):04x}" for index in range(256))
        self.program("sbin/hdparm", f"[ $1 = --Istdout ] && echo {words} || : > {self.folder}/erased")

    async def run(self, **payload):
        boot = BootFile(workflow_id="w1", mac_address="", join_string="", assertion=b"")
        work = RamdiskWork(Machine(root=HostRoot(self.folder, HostRoot.live().calls), boot=boot, pretend=True))
        async with handler_bench(
            self.folder, DaemonConfig(), lambda given: machine_check.create_handler(replace(given, ramdisk=work))
        ) as bench:
            return await bench.run("machine.check", messages.MachineCheckPayload(**{"workflow_id": "w1"} | payload))

    async def findings(self, burn_in_ms=10_000):
        """Return a line for each check that is not ok."""
        ended = await self.run(burn_in_ms=burn_in_ms)
        assert not ended.reason, ended.message
        self.checks = messages.MachineCheckResult.FromString(ended.result).checks
        assert not (self.folder / "erased").exists()
        assert not any(disk.path.stat().st_blocks for disk in self.machine.disks if disk.path.exists())
        return [
            f"{one.outcome} {one.subject.partition(' (')[0] or one.name} {one.reason}: {one.message}"
            for one in self.checks
            if one.outcome != "ok"
        ]


@pytest.fixture
def host(tmp_path, monkeypatch):
    host = Host(tmp_path)
    monkeypatch.setitem(tools._ENVIRONMENT, "PATH", f"{host.folder}/usr/sbin")
    return host


async def test_a_sound_machine_passes_and_names_each_method_of_purging(host):
    assert await host.findings() == []
    assert [one.name for one in host.checks] == [*["smart"] * 2, *["purge"] * 2, *["burn-in"] * 5]
    assert host.checks[2].message == "by ata-enhanced-secure-erase"


async def test_what_cannot_be_tried_is_skipped(host):
    for path in ("usr/sbin/smartctl", "usr/bin/dmesg", f"{EDAC}/ce_count"):
        (host.folder / path).unlink()
    host.write(
        {"sys/bus/pci/devices/0000:17:00.0/vendor": "0x10de", "sys/bus/pci/devices/0000:17:00.0/class": "0x030200"}
    )
    assert [line.partition(":")[0] for line in await host.findings()] == [
        f"skipped {DISK} no-smart",
        "skipped PRETEND001-B no-smart",
        "skipped GPUs no-dcgm",
        "skipped ECC no-ecc-counters",
        "skipped kernel log no-kernel-log",
    ]


async def test_a_ramdisk_without_the_programs_or_of_another_workflow_gives_no_verdict(host):
    (host.folder / "usr/bin/fio").unlink()
    assert (await host.run(burn_in_ms=10_000)).reason == "old-ramdisk"
    (host.folder / "state").rename(host.folder / "earlier")
    assert (await host.run(workflow_id="w2")).reason == "wrong-boot"


def a_bad_module(host):
    host.write({f"{EDAC}/dimm3/dimm_label": "CPU0_DIMM_B1"})
    host.under_load({f"{EDAC}/dimm3/dimm_ce_count": "12", f"{EDAC}/ce_count": "12"})


def a_loose_cable(host):
    host.write({"dev/sda.smart": ata("UDMA_CRC_Error_Count", "3")})
    host.under_load({"dev/sda.smart": ata("UDMA_CRC_Error_Count", "5")})


def a_bad_sector(host):
    failed = READ.replace('"error": 0', '"error": 5')
    said = "fio: io_u error on file: Input/output error"
    host.program("bin/fio", f"case \"$*\" in *dev/sda*) echo {said}; echo '{failed}'; exit 1;; esac; echo '{READ}'")


def a_bad_gpu(host):
    result = {"entity_group": "GPU", "entity_id": 3, "status": "Fail", "warnings": [{"warning": "it miscalculates"}]}
    tests = [{"category": "Hardware", "tests": [{"name": "diagnostic", "results": [result]}]}]
    host.write(
        {"sys/bus/pci/devices/0000:17:00.0/vendor": "0x10de", "sys/bus/pci/devices/0000:17:00.0/class": "0x030200"}
    )
    answer, engine = json.dumps({"DCGM Diagnostic": {"test_categories": tests}}), host.folder / "engine"
    host.program("bin/nv-hostengine", f": > {engine}; exec sleep 600")
    host.program("bin/dcgmi", f"[ -e {engine} ] || exit 255; [ $1 = diag ] || exit 0; echo '{answer}'; exit 226")


FAULTS = {
    "failed ECC memory-errors: ECC errors in CPU0_DIMM_B1: 12: replace": a_bad_module,
    f"failed {DISK} disk-errors: new errors on its cable: 2: reseat the disk": a_loose_cable,
    f"failed {DISK} disk-errors: a read has failed (io_u error on file: Input/output error)": a_bad_sector,
    "failed GPUs diag-failed: diagnostic failed on GPU 3: it miscalculates": a_bad_gpu,
    f"failed {DISK} disk-failing: its spare blocks are used up: replace": lambda host: host.write(
        {"dev/sda.smart": nvme(passed=False, critical_warning=1)}
    ),
    "failed kernel log machine-check: Machine check events logged": lambda host: host.under_load(
        {"kmsg": "[  412.7] mce: [Hardware Error]: Machine check events logged"}
    ),
    "failed CPU and memory wrong-results: vm: detected 3 bit errors": lambda host: host.program(
        "bin/stress-ng", "echo 'stress-ng: fail:  [77] vm: detected 3 bit errors while stressing memory' >&2; exit 2"
    ),
    "skipped CPU and memory burn-in-incomplete: stress-ng has not done its work (vm: no memory": lambda host: (
        host.program("bin/stress-ng", "echo 'stress-ng: info:  [77] vm: no memory, skipping stressor'")
    ),
    "failed CPU and memory burn-in-incomplete": lambda host: host.program("bin/stress-ng", "exit 139"),
    f"failed {DISK} disk-silent": lambda host: host.program(
        "sbin/smartctl",
        f"case \"$*\" in --json=o*dev/sda) echo '{in_text('Read Device Identity failed: Input/output error')}';;"
        f" *) echo '{report(**PASSED)}';; esac",
    ),
    f"failed {DISK} disk-read-only": lambda host: host.write({"sys/block/sda/ro": "1"}),
}


@pytest.mark.parametrize("verdict", FAULTS)
async def test_a_planted_fault_is_named_by_its_cause(host, verdict):
    FAULTS[verdict](host)
    [found] = await host.findings()
    assert found.startswith(verdict)


@pytest.mark.parametrize(
    ("security", "verdict"),
    [(0x29, "warning {} no-purge: the firmware has frozen its security"), (0x27, "failed {} disk-locked")],
)
async def test_frozen_and_locked_disks_are_found_without_a_wipe(host, security, verdict):
    host.hdparm(security=security)
    assert (await host.findings(burn_in_ms=0))[0].startswith(verdict.format(DISK))


async def test_the_members_of_a_raid_volume_are_asked_and_a_disk_that_is_passed_through_only_once(host):
    scan = {"devices": [{"name": "/dev/bus/0", "type": kind} for kind in ("scsi", "megaraid,0", "megaraid,1")]}
    answers = {
        "*--scan": json.dumps(scan),
        "*dev/sda": report(2, "DELL or MegaRaid controller, please try adding -d megaraid,N"),
        "*megaraid,0*": report(12, serial_number="MEMBER", smart_status={"passed": False}),
        "*": report(4, serial_number="PRETEND001-B", **PASSED),
    }
    cases = " ".join(f"{pattern}) echo '{answer}';;" for pattern, answer in answers.items())
    host.program("sbin/smartctl", f'case "$*" in {cases} esac')
    await host.findings(burn_in_ms=0)
    assert [(one.subject.split()[0], one.outcome) for one in host.checks if one.name == "smart"] == [
        (DISK, "skipped"),
        ("PRETEND001-B", "ok"),
        ("MEMBER", "failed"),
    ]


def plug_in(host, count, *, first=0x17, vendor="0x10de", kind="0x030200", device="0x2330"):
    for bus in range(first, first + count):
        files = {"vendor": vendor, "class": kind, "device": device}
        host.write({f"sys/bus/pci/devices/0000:{bus:02x}:00.0/{name}": text for name, text in files.items()})


@pytest.mark.parametrize(
    ("board", "program", "script", "verdicts"),
    [
        ("H100", "nv-fabricmanager", ": > {}", []),
        ("B200", "nvidia-fabricmanager-start.sh", ": > {}", []),
        ("H100", "nv-fabricmanager", "echo other version; exit 1", ["skipped GPUs burn-in-incomplete"]),
        ("H100", "other", "", ["skipped GPUs no-fabric-manager"]),
        ("Instinct", "other", "", ["skipped AMD GPUs no-gpu-test"]),
    ],
)
async def test_a_sound_gpu_server_never_fails(host, board, program, script, verdicts):
    if board == "Instinct":
        plug_in(host, 8, vendor="0x1002", kind="0x120000")
    else:
        plug_in(host, 8, device="0x2901" if board == "B200" else "0x2330")
        plug_in(host, 4 * (board == "H100"), first=5, kind="0x068000")
    fabric = host.folder / "fabric"
    host.write({"report": json.dumps(dcgmi.report(3))})
    host.program(f"bin/{program}", script.format(fabric))
    host.program("bin/dcgmi", f"[ $1 = diag ] || exit 0; [ -e {fabric} ] && cat {host.folder}/report")
    assert [line.partition(":")[0] for line in await host.findings()] == verdicts


XID, SXID = "NVRM: Xid (PCI:0000:17:00): ", "nvidia-nvswitch2: SXid (PCI:0000:07:00.0): "
DCGM_REPORTS = {
    "passes": dcgmi.report(3),
    "skips": dcgmi.report(3, skipped=dict.fromkeys(("diagnostic", "targeted_stress", "targeted_power"), range(8))),
    "cannot run": dcgmi.report(3, errors={"memory": [dcgmi.error("busy", 3)]}),
}


@pytest.mark.parametrize(
    ("dcgm", "line", "verdicts"),
    [
        ("passes", XID + "64, Row Remapper Error", ["failed GPUs gpu-dead"]),
        ("passes", XID + "109, pid=7, name=nvvs, CTX SWITCH TIMEOUT", ["failed GPUs gpu-dead"]),
        ("passes", XID + "43, pid=7, name=nvvs, Ch 00000008", []),
        ("passes", SXID + "12020, Fatal, egress sequence ID error", ["failed GPUs gpu-dead"]),
        ("passes", SXID + "12028, Non-fatal, egress non-posted PRIV error", []),
        ("skips", XID + "48, an uncorrectable error", ["failed GPUs gpu-dead"]),
        ("skips", XID + "43, pid=7, name=nvvs, Ch 00000008", ["skipped GPUs diag-skipped"]),
        ("cannot run", XID + "48, an uncorrectable error", ["failed GPUs gpu-dead"]),
        ("cannot run", XID + "43, pid=7, name=nvvs, Ch 00000008", ["skipped GPUs burn-in-incomplete"]),
        ("is missing", XID + "79, GPU has fallen off the bus.", ["failed GPUs gpu-dead"]),
    ],
)
async def test_a_fatal_xid_fails_whatever_dcgm_says(host, dcgm, line, verdicts):
    plug_in(host, 8, device="0x26b9")
    host.under_load({"kmsg": f"[  412.7] {line}"})
    if dcgm in DCGM_REPORTS:
        host.write({"report": json.dumps(DCGM_REPORTS[dcgm])})
        host.program("bin/dcgmi", f"[ $1 = diag ] || exit 0; cat {host.folder}/report")
    assert [line.partition(":")[0] for line in await host.findings()] == verdicts


@pytest.mark.parametrize(
    ("program", "count", "card", "subject"),
    [
        ("stress-ng", 1, {}, "GPUs"),
        ("stress-ng", 2, {}, "GPUs"),
        ("dcgmi", 1, {}, "GPUs"),
        ("stress-ng", 1, {"vendor": "0x1002", "kind": "0x120000"}, "AMD GPUs"),
    ],
)
async def test_a_gpu_that_leaves_the_bus_fails(host, program, count, card, subject):
    plug_in(host, count, **card)
    host.program(f"bin/{program}", f"rm -rf {host.folder}/sys/bus/pci/devices/0000:17:00.0")
    [found] = await host.findings()
    assert found.startswith(f"failed {subject} gpu-dead: 0000:17:00.0 has left the bus")


async def test_a_gpu_that_has_left_the_bus_before_the_load_fails(host):
    host.write({"kmsg": f"[ 9.1] {XID}79, GPU has fallen off the bus."})
    assert [line.partition(":")[0] for line in await host.findings()] == ["failed GPUs gpu-dead"]


async def test_dcgm_has_no_cause_to_warn_of_persistence_mode(host):
    plug_in(host, 8, device="0x26b9")
    warns = dcgmi.report(3, errors={"software": [dcgmi.error("persistence", 0)]})
    host.write({"report": json.dumps(warns), "passes": json.dumps(dcgmi.report(3))})
    host.program("bin/nvidia-smi", f"[ $1 = --persistence-mode=1 ] && cp {host.folder}/passes {host.folder}/report")
    host.program("bin/dcgmi", f"[ $1 = diag ] || exit 0; cat {host.folder}/report")
    assert await host.findings() == []


def gpu_verdict(printed, models="a" * 8):
    gpus = {f"0000:0{bus}:00.0": model for bus, model in enumerate(models)}
    return burn_in.gpu_verdict(json.dumps(printed), errors="", timed_out=False, gpus=gpus, log="")


@pytest.mark.parametrize("version", [3, 4])
@pytest.mark.parametrize(
    ("said", "gpus", "models", "skipped", "outcome"),
    [
        ("an illegal memory access was encountered", [3], "a" * 8, (), "failed"),
        ("unspecified launch failure", [3, 5], "a" * 8, (), "failed"),
        ("uncorrectable ECC error encountered", [3], "a" * 8, (), "failed"),
        ("out of memory", [3], "a" * 8, (), "skipped"),
        ("an illegal memory access was encountered", range(8), "a" * 8, (), "skipped"),
        ("an illegal memory access was encountered", [None], "a" * 8, (), "skipped"),
        ("an illegal memory access was encountered", [0], "a" * 8, range(1, 8), "skipped"),
        ("an illegal instruction was encountered", [0], "b" + "a" * 7, (), "skipped"),
    ],
)
def test_a_crash_fails_a_gpu_only_if_its_like_have_run_the_same_test(said, gpus, models, skipped, outcome, version):
    printed = {"error_id": 51, "error_severity": 1, "error_category": 6, "warning": f"Error using CUDA API '{said}'"}
    errors = {"diagnostic": [dcgmi.Error(gpu, printed) for gpu in gpus]}
    found = gpu_verdict(dcgmi.report(3, version=version, errors=errors, skipped={"diagnostic": skipped}), models)
    assert found.outcome == outcome


def test_a_warning_of_the_software_hides_none_of_the_hardware():
    printed = dcgmi.report(3, errors={"software": [dcgmi.error("persistence", 5)]})
    [memory, *_] = printed["DCGM Diagnostic"]["test_categories"][1]["tests"]
    memory["results"][3]["warnings"] = [dcgmi.error("hot", 3).printed]
    assert gpu_verdict(printed).message.endswith("memory says: hot of number 3; software says: persistence of number 5")


def not_started(*gpus):
    return "".join(f"[ 9.1] NVRM: GPU 0000:0{gpu}:00.0: RmInitAdapter failed! (0x62:0x40:2028)\n" for gpu in gpus)


@pytest.mark.parametrize("version", [3, 4])
@pytest.mark.parametrize(
    ("models", "errors", "log", "verdict"),
    [
        ("a" * 8, [], "", "ok "),
        ("a" * 9, [], "", "failed gpu-dead"),
        ("a" * 8 + "b", [], "", "skipped burn-in-incomplete"),
        ("a" * 8, ["busy"], "", "skipped burn-in-incomplete"),
        ("a" * 8, ["busy", "hot"], "", "failed diag-failed"),
        ("a" * 8, ["xid"], "", "failed diag-failed"),
        ("a" * 8, ["persistence"], "", "warning diag-warning"),
        ("aa", None, "", "skipped burn-in-incomplete"),
        ("aa", None, not_started(0, 1), "skipped burn-in-incomplete"),
        ("aa", None, not_started(1), "failed gpu-dead"),
        ("a", None, "NVRM: GPU 0000:00:00.0: GPU has fallen off the bus.", "failed gpu-dead"),
    ],
)
def test_gpus_fail_for_their_own_faults_and_not_for_the_ramdisks(models, errors, log, verdict, version):
    printed = dcgmi.report(3, version=version, errors={"memory": [dcgmi.error(name, 3) for name in errors or ()]})
    gpus = {f"0000:0{bus}:00.0": model for bus, model in enumerate(models)}
    output = "Error: no driver" if errors is None else json.dumps(printed)
    found = burn_in.gpu_verdict(output, errors="", timed_out=False, gpus=gpus, log=log)
    assert f"{found.outcome} {found.reason}" == verdict


def test_fio_that_cannot_start_does_not_blame_the_disk():
    output = READ.replace('"error": 0', '"error": 11')
    found = burn_in.disk_read_verdict("", 1, output, errors="fio: pid=7, err=11/func=io_queue_init", timed_out=False)
    assert (found.outcome, found.reason) == ("skipped", "burn-in-incomplete")


REPORTS = [
    (report(4 | 32 | 64, **PASSED), "ok "),
    (report(0, smart_support={"available": False}, **PASSED), "skipped no-smart"),
    (report(4), "skipped no-smart"),
    (report(8), "failed disk-failing"),
    (report(128, **PASSED), "warning disk-worn"),
    (ata("Reallocated_Sector_Ct", "0 (2100 0)"), "ok "),
    (ata("Percent_Lifetime_Remain", "100", when_failed="now"), "warning disk-worn"),
    (report(**PASSED, endurance_used={"current_percent": 93}), "warning disk-worn"),
    (ata("Host_Reads_GiB", "9000", id=198), "ok "),
    (ata("Airflow_Temperature_Cel", "56", 32, when_failed="now", flags={"prefailure": False}), "ok "),
    (ata("Reallocated_Sector_Ct", "8"), "warning disk-worn"),
    (ata("Current_Pending_Sector", "1"), "failed disk-unreadable"),
    (ata("Spin_Up_Time", "9", 16, when_failed="now", flags={"prefailure": True}), "failed disk-failing"),
    (report(**PASSED, scsi_grown_defect_list=3), "warning disk-worn"),
    (report(**PASSED, scsi_error_counter_log={"read": {"total_uncorrected_errors": 1}}), "warning disk-worn"),
    (nvme(num_err_log_entries=5_000, percentage_used=4), "ok "),
    (nvme(percentage_used=97), "warning disk-worn"),
    (nvme(passed=False, critical_warning=2), "failed disk-failing"),
    (report(2, "Smartctl open device: /dev/nvme0n1 failed: No such device"), "failed disk-silent"),
    *(
        (report(2, f"Read NVMe Identify Controller failed: {why}"), verdict)
        for why, verdict in {
            "NVME_IOCTL_ADMIN_CMD: Interrupted system call": "failed disk-silent",
            "NVME_IOCTL_ADMIN_CMD: Resource temporarily unavailable": "failed disk-silent",
            "Internal Error (0x006)": "failed disk-silent",
            "NVMe Status 0x06": "failed disk-silent",
            "NVMe Status 0x4006": "failed disk-silent",
            "NVMe Status 0x4002": "skipped no-smart",
        }.items()
    ),
    (in_text("Read SMART Data failed: scsi error medium or hardware error (serious)"), "failed disk-silent"),
    (in_text("Standard Inquiry (64 bytes) failed [No such device]"), "failed disk-silent"),
    (in_text("device Test Unit Ready  [medium or hardware error (serious)]"), "failed disk-silent"),
    (in_text("Read Device Identity failed: scsi error unsupported scsi opcode"), "skipped no-smart"),
    (in_text("Log Sense failed, IE page [Input/output error]"), "skipped no-smart"),
    ("", "skipped no-smart"),
]


def test_smart_is_judged_by_the_report_and_not_by_the_exit_status_alone():
    found = [smart.verdict("", smart.read(text)) for text, _ in REPORTS]
    assert [f"{one.outcome} {one.reason}" for one in found] == [verdict for _, verdict in REPORTS]


def test_reports_with_any_value_in_any_place_get_a_verdict():
    chance = random.Random(1)

    def damaged(value):
        if chance.random() < 0.15:
            return chance.choice([None, True, -1, 10**400, float("inf"), "\0", [], [[]], {}])
        if isinstance(value, dict):
            return {key: damaged(each) for key, each in value.items()}
        return [damaged(each) for each in value] if isinstance(value, list) else value

    for text in [*(text for text, _ in REPORTS if text), READ] * 50:
        changed = json.dumps(damaged(json.loads(text)))
        health = smart.read(changed)
        found = [smart.verdict("", health), burn_in.disk_read_verdict("", 0, changed, errors="", timed_out=False)]
        assert all(one.message.isprintable() and (one.outcome == "ok") == (not one.reason) for one in found)
        assert smart.verdict_after_load("", before=health, after=health) is None


async def test_a_sas_disk_is_asked_for_its_unreadable_sectors(host):
    sas = {**PASSED, "device": {"protocol": "SCSI"}}
    host.program(
        "sbin/smartctl",
        f"case \"$*\" in *--log=defects*dev/sda) echo '{report(**sas, scsi_pending_defects={'count': 40})}';;"
        f" *--log=defects*) exit 1;; *) echo '{report(**sas)}';; esac",
    )
    [found] = [line for line in await host.findings(burn_in_ms=0) if "not-asked" not in line]
    assert found.startswith(f"failed {DISK} disk-unreadable: unreadable sectors: 40")


def apei(severity, *sections, number=2):
    lines = [f"event severity: {severity}", *(f" section_type: {one}" for one in sections), " device_id: 0000:43:00.0"]
    return "".join(f"[ 9.1] {{{number}}}[Hardware Error]: {line}\n" for line in lines)


def aer(severity, status):
    lines = [f"PCIe Bus Error: severity={severity}, type=Transaction Layer", f"  error status/mask={status}/00400000"]
    return "".join(f"[ 9.2] mlx5_core 0000:43:00.0: {line}\n" for line in lines)


@pytest.mark.parametrize(
    ("log", "verdict"),
    [
        (apei("corrected", "PCIe error"), "warning pcie-warning"),
        (apei("recoverable", "PCIe error"), "failed pcie-errors"),
        (apei("corrected", "PCIe error", "memory error"), "failed machine-check"),
        (apei("corrected", "PCIe error") + apei("corrected", "memory error", number=3), "failed machine-check"),
        (aer("Corrected", "00000001"), "warning pcie-warning"),
        (aer("Correctable", "00000001") + aer("Uncorrectable (Fatal)", "00000020"), "failed pcie-errors"),
        (aer("Uncorrected (Non-Fatal)", "00104000"), "failed pcie-errors"),
        (aer("Uncorrected (Non-Fatal)", "00500000"), "warning pcie-warning"),
    ],
)
def test_a_pcie_error_fails_a_machine_only_if_the_hardware_has_lost_data(log, verdict):
    found = burn_in.log_verdict(before="", after=log)
    assert f"{found.outcome} {found.reason}" == verdict
    assert "0000:43:00.0" in found.message or found.reason == "machine-check"
    assert burn_in.log_verdict(before=log, after=log).outcome == "ok"
    assert burn_in.log_verdict(before="", after=privacy.filter_program_output("dmesg", log.encode()).decode()) == found


@pytest.mark.parametrize(("class_code", "outcome"), [(0x010802, "ok"), (0x010400, "failed")])
def test_the_maker_of_an_nvme_disk_may_differ_and_that_of_a_raid_controller_not(class_code, outcome):
    def parts(vendor_id):
        hardware = messages.NodeInventory()
        hardware.pci.functions.add(class_code=class_code, vendor_id=vendor_id)
        return checks.count_parts(hardware)

    assert checks.compare_parts(parts(0x144D), like="m1", expected=parts(0x1344)).outcome == outcome


@pytest.mark.parametrize(
    ("was_hot", "new_errors", "fix"),
    [(True, 1, "replace the disk"), (False, 1, "replace the disk"), (False, 0, "check the cooling")],
)
def test_new_errors_of_a_hot_disk_are_not_blamed_on_the_cooling(was_hot, new_errors, fix):
    def health(*, is_hot, errors):
        log = {"critical_warning": 0b10 * is_hot, "media_errors": errors}
        return smart.read(report(smart_status={"passed": not is_hot}, nvme_smart_health_information_log=log))

    before, after = health(is_hot=was_hot, errors=0), health(is_hot=True, errors=new_errors)
    assert smart.verdict_after_load(DISK, before=before, after=after).message.endswith(fix)
