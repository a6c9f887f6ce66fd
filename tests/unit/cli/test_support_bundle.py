"""What `support-bundle` keeps and writes. tests/e2e has it with a real control plane and nodes."""

import io
import json
import os
import random
import stat
import string
import tarfile
from datetime import UTC, datetime

import pytest
import structlog

from bettercompute.cli import better_compute, support_bundle
from bettercompute.cli.bundle_privacy import WITHHELD, BundleRedactor
from bettercompute.daemon import logs
from bettercompute.daemon.config import LogSettings
from bettercompute.errors import Unavailable
from tests.e2e.conftest import run_here

PREFIX = "2027-01-04T10:00:00+0000 host bcd[7]: "


def filtered(*messages):
    privacy, log = BundleRedactor(), "\n".join(PREFIX + message for message in messages)
    privacy.learn(log)
    return privacy.log(log)


@pytest.mark.parametrize(
    "message",
    [
        "ConnectionRefusedError: [Errno 111] Connection refused after 30s",
        "NVRM: Xid (PCI:0000:3b:00): 79, GPU has fallen off the bus",
        "vfio-pci 0000:41:00.0: not ready 65535ms after FLR; giving up",
        "NVRM: Xid (PCI:0000:0b:00): 119, Timeout after 6s of waiting for RPC response from GPU0 GSP!",
        "pcieport 0000:40:01.1: AER: Uncorrected (Non-Fatal) error received",
        "DMAR: [DMA Read NO_PASID] Request device [41:00.0] fault addr 0xfed00000 [fault reason 0x06] PTE Read access",
        "EDAC MC0: 1 CE memory read error on CPU_SrcID#0_MC#0_Chan#1_DIMM#0",
        "vfio-pci 0000:01:00.0: Unable to change power state from D3cold to D0, device inaccessible",
        "vfio-pci 0000:01:00.0: BAR 1: can't reserve [mem 0x38000000000-0x39fffffffff 64bit pref]",
        "Device is ineligible for IOMMU domain attach due to platform RMRR requirement.",
        "NVRM: Attempting to remove device 0000:01:00.0 with non-zero usage count!",
        "mce: [Hardware Error]: CPU 3: Machine Check: 0 Bank 5: bea0000000000108",
        "nvme nvme0: controller is down; will reset: CSTS=0xffffffff, PCI_STATUS=0x10",
        "watchdog: BUG: soft lockup - CPU#3 stuck for 22s!",
        "nvme0n1: No space left on device",
        '{"event": "a guest was started", "reason": "no-kvm", "timestamp": "2027-01-04T10:00:00.123456Z"}',
    ],
)
def test_a_message_without_names_stays_as_it_is(message):
    assert filtered(message) == f"{PREFIX}{message}\n"


@pytest.mark.parametrize(
    ("message", "private"),
    [
        ("no instance of blue-storage", "blue"),
        ("cannot resolve shop.window.de", "window"),
        ("Key (name)=(Jürgen) already exists", "rgen"),
        ("disk 1324021056789 has failed", "1324021056789"),
        ('{"event": "an instance was deleted", "name": "backup"}', "backup"),
        ('{"exception": [{"frames": [{"locals": {"text": "open the door"}}]}]}', "door"),
        ('oor"}, "locals": {"text": "open the door"}}]}]}', "door"),
        pytest.param('{"a": ' * 600 + '"door"' + "}" * 600, "door", id="deeply nested"),
        ('{"why": "invalid: #!/bin/sh\\nopen the door"}', "door"),
    ],
)
def test_what_nobody_has_named_as_private_is_left_out(message, private):
    assert private not in filtered(message)


def filtered_kernel_line(message, *, vm_name=""):
    privacy, prefix = BundleRedactor(), PREFIX.replace("bcd[7]", "kernel")
    privacy.add_title(vm_name)
    privacy.learn(prefix + message)
    return privacy.log(prefix + message).removeprefix(prefix).rstrip("\n")


@pytest.mark.parametrize(
    "message",
    [
        "Out of memory: Killed process 4121 (qemu-system-x86) total-vm:17825792kB, anon-rss:16777216kB",
        "qemu-system-x86 invoked oom-killer: gfp_mask=0x140cca(GFP_HIGHUSER_MOVABLE|__GFP_COMP), order=0",
        "I/O error, dev sda, sector 1953525160 op 0x0:(READ) flags 0x80700 phys_seg 1 prio class 2",
        "EXT4-fs error (device sdb1): ext4_find_entry:1683: inode #13107201: comm systemd: reading directory lblock 0",
        "BUG: kernel NULL pointer dereference, address: 0000000000000008",
        "WARNING: CPU: 3 PID: 1234 at arch/x86/kvm/mmu/spte.c:1234 make_spte.isra.0+0x12/0x30 [kvm]",
        " ? asm_sysvec_apic_timer_interrupt+0x1a/0x20",
        "Modules linked in: vhost_net irqbypass nvidia_uvm(POE) zfs(PO)",
        "TCP: request_sock_TCP: Possible SYN flooding on port 443. Sending cookies.",
        "hrtimer: interrupt took 12345678 ns",
    ],
)
def test_the_kernels_own_words_and_quantities_stay(message):
    assert filtered_kernel_line(message) == message


@pytest.mark.parametrize(
    ("message", "private"),
    [
        ("Out of memory: Killed process 7 (zorbatron)", "zorbatron"),
        ("RAX: 746572636573796d RBX: ffff9a0c81e5c000", "746572636573796d"),  # a register may hold text
        ("RAX: 746572636573796d RBX: ffff9a0c81e5c000", "9a0c81e5c000"),
        ("RAX: 00000000cb007107", "cb007107"),  # or an IP address
        ("usb 1-1: reset of 1324021056789 failed", "1324021056789"),
        ("audit: name=/data/zorbatron/main.c:12", "zorbatron"),
        ("CIFS: cannot reach flooding.example.com", "flooding"),
        ("device flooding-blue entered promiscuous mode", "flooding"),
        ("bad sector 203.0.113.7", "203.0.113"),
        ("Modules linked in: tun, at zorbatron.example.com", "zorbatron"),
        (" bpf_prog_6deef7357e7b4530_zorbatron+0x1a/0x20", "zorbatron"),
        ("device hrtimer is down", "hrtimer"),  # the VM's name
        ("hrtimer+0x1a/0x20", "hrtimer"),
    ],
)
def test_what_is_private_in_a_kernel_line_is_left_out(message, private):
    assert private not in filtered_kernel_line(message, vm_name="hrtimer")


def test_the_kernels_words_are_safe_only_in_its_lines():
    assert "flooding" not in filtered("no instance flooding")
    assert "1953525160" not in filtered("sector 1953525160")


@pytest.mark.parametrize("seed", range(5))
def test_a_random_secret_is_left_out_wherever_it_stands(seed):
    chance = random.Random(seed)
    for _ in range(50):
        secret = "".join(chance.choices(string.ascii_letters + string.digits, k=chance.randint(8, 40)))
        before, after = (chance.choice(" '\"=:/@(\\\t{é") for _ in range(2))
        text = f"failed{before}{secret}{after}"
        assert secret not in filtered(text, json.dumps({"why": text, secret: [secret]}))
        assert secret not in filtered_kernel_line(text)


def test_a_setting_has_its_value_only_if_that_is_known_to_be_safe():
    values = {"api": {"port": 1, "pin": 4711, "key": ""}, "reboot": {"allowed": True, "command": ["ipmitool", "-P"]}}
    assert BundleRedactor().settings(values) == {
        "api": {"port": 1, "pin": WITHHELD, "key": ""},
        "reboot": {"allowed": True, "command": [WITHHELD, WITHHELD]},
    }


def test_a_traceback_of_bcd_has_no_local_variables():
    stream, before, password = io.StringIO(), structlog.get_config(), "made-up"
    try:
        logs.set_up(LogSettings(format="json"), stream=stream)
        try:
            raise ValueError("it broke")
        except ValueError:
            structlog.get_logger().exception("a task failed")
    finally:
        structlog.configure(**before)
    assert "it broke" in stream.getvalue()
    assert password not in stream.getvalue()


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Run the command on a machine without an API, whose journalctl never stops having lines."""
    program = tmp_path / "journalctl"
    program.write_text(f"#!/bin/sh\nseq 900 -1 1 | sed 's/^/{PREFIX}line /'\n")
    program.chmod(0o700)
    monkeypatch.setattr(support_bundle, "BCD_CONFIG", tmp_path / "no" / "config.toml")
    monkeypatch.setattr(support_bundle, "LOG_BYTES_MAX", 1_000)
    (tmp_path / "config.toml").write_text("dsn = postgresql://bc:Xk4vTq9z@db/bc")
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "HOME": str(tmp_path), "BETTER_COMPUTE_API": "no-url"}
    words = ("better-compute", "support-bundle", "--config", str(tmp_path / "config.toml"))
    return lambda *more: run_here(better_compute.main, *words, *more, environment=environment, check=False)


def test_a_broken_server_gives_the_newest_lines_and_says_what_is_missing(run, tmp_path):
    done = run(str(tmp_path / "out"), "--json")
    assert done.returncode == 0
    assert "everything from the API" in [one["what"] for one in json.loads(done.stdout)["missing"]]
    with tarfile.open(tmp_path / "out") as archive:
        files = {one.name.partition("/")[2]: archive.extractfile(one).read().decode() for one in archive}
    assert files["server/journal.log"].endswith("line 900\n")
    assert len(files["server/journal.log"]) <= 1_000
    for gap in ("older lines of server/journal.log", "it is not valid TOML", "everything from the API"):
        assert gap in files["README.txt"]


def test_a_file_is_replaced_only_on_request_and_not_through_a_link(run, tmp_path):
    (tmp_path / "other").write_text("kept")
    (tmp_path / "out").symlink_to(tmp_path / "other")
    refused = run(str(tmp_path / "out"))
    assert (refused.returncode, "--replace" in refused.stderr) == (2, True)
    assert run(str(tmp_path / "out"), "--replace").returncode == 0
    assert (tmp_path / "other").read_text() == "kept"
    assert (tmp_path / "out").lstat().st_mode == stat.S_IFREG | 0o600


@pytest.mark.parametrize("more", [("--node", "n[1-21]"), ("--node", "a", "--selector", "b"), ("--since", "soon")])
def test_wrong_options_write_nothing(run, tmp_path, more):
    assert run(str(tmp_path / "out"), *more).returncode == 2
    assert not (tmp_path / "out").exists()


class OldNodesWithoutDoctor:
    """An API with more nodes than fit, all of the first release."""

    def get(self, path, **query):
        if path == "/v1/doctor":
            raise Unavailable("the database does not answer", reason="database")
        if path == "/v1/nodes":
            return {"items": [{"node_id": f"n{number}"} for number in range(query["limit"])]}
        return {"state": "failed", "reason": "upload-not-allowed"} if "commands" in path else {"state": "connected"}

    def post(self, *_, **__):
        return {"commands": [{"id": "1"}]}

    def pages(self, *_, **__):
        return iter(())


def test_one_failure_costs_no_other_part():
    bundle = support_bundle._Bundle(since=datetime.now(UTC))
    bundle.add_fleet(OldNodesWithoutDoctor(), [], "gpu")
    files = bundle.filtered()
    assert sum(name.endswith("node.json") for name in files) == support_bundle.NODES_MAX
    for cause in (b"the database does not answer", b"only the first 20", b"too old to send logs"):
        assert cause in files["README.txt"]


def test_no_request_starts_after_the_time_limit(monkeypatch):
    monkeypatch.setattr(support_bundle, "COLLECT_TIMEOUT_S", -1)
    bundle = support_bundle._Bundle(since=datetime.now(UTC))
    bundle.add_fleet(OldNodesWithoutDoctor(), ["n1"], None)
    assert list(bundle.filtered()) == ["README.txt"]
