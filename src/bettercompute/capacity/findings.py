"""Evaluate what `capacity check --full` has observed of its test guest, and summarize the findings.

That command boots a test VM on a host and tries it out in steps, such as logging in and finding its GPUs. A *finding*
is the result of one step, and each of `checks` is such a result as a dict, with the step's `name`. `console` is the
text of the VM's serial console.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from enum import StrEnum
from typing import Final, NamedTuple

from bettercompute.text.quoting import printable

__all__: list[str] = []

OK: Final = "ok"
WARNING: Final = "warning"
FAILED: Final = "failed"
SKIPPED: Final = "skipped"
INCOMPLETE: Final = "incomplete"

GPU_SCRIPT: Final = """
for d in /sys/bus/pci/devices/*; do
  echo pci $(cat $d/class $d/vendor) $(od -An -N2 -tx1 $d/config | tr -d ' ') $(head -n 6 $d/resource)
done
if command -v nvidia-smi >/dev/null; then echo smi; timeout 120 nvidia-smi -L 2>&1; fi
true
"""
"""The shell script that lists the GPUs inside the test guest. It needs no root."""

_GPU_CLASSES: Final = ("0x03", "0x12")  # the PCI classes of display controllers and of processing accelerators
_NVIDIA: Final = "0x10de"
# The PCI vendor ids of the display adapters that QEMU emulates.
_EMULATED_VENDORS: Final = ("0x1234", "0x1af4", "0x1b36", "0x1013", "0x15ad")
# A `pci` line of `GPU_SCRIPT`. The groups are the fields of `_PciDevice`.
_PCI_LINE: Final = re.compile(r"^pci (0x\w\w)\w{4} (0x\w{4}) (\w{4})((?: 0x[0-9a-f]{16}){18})$", re.MULTILINE)
# Every GPU maps its memory through a BAR of at least this size.
_BAR_BYTES_MIN: Final = 128 << 20

# Console output which shows that the boot has failed.
_BOOT_FAILED: Final = re.compile(
    r"Kernel panic.*|No bootable (?:device|option).*|emergency mode|grub rescue>|\(initramfs\)"
)
_CLOUD_INIT: Final = re.compile(r"Cloud-init v\.|cloud-init\[\d+\]|ci-info:")
_CLOUD_INIT_ENDED: Final = re.compile(r"Cloud-init v\. \S+ finished")
_KEY_USER: Final = re.compile(r"Authorized keys from \S+ for user (\w[\w.-]*)", re.ASCII)
_LOGIN_PROMPT: Final = re.compile(r"\blogin: ")


class Finding(NamedTuple):
    """The result of one step."""

    outcome: str
    reason: str
    message: str


class _PciDevice(NamedTuple):
    base_class: str
    vendor_id: str
    config_start: str
    """The first two bytes of its configuration space: `ffff` if the device does not answer."""
    bars: str
    """The start, the end and the flags of each of its six BARs, in hex."""


class SshPortState(StrEnum):
    """The result of a connection attempt to the guest's SSH port."""

    OPEN = "open"
    REFUSED = "refused"
    SILENT = "silent"


def passed(message: str) -> Finding:
    """Return the finding of a step that has worked."""
    return Finding(OK, "", message)


def outcome_of(checks: Iterable[Mapping[str, str]]) -> str:
    """Return `failed`, `incomplete` or `ok`."""
    outcomes = {check["outcome"] for check in checks}
    if FAILED in outcomes:
        return FAILED
    return INCOMPLETE if SKIPPED in outcomes else OK


def summary(checks: Sequence[Mapping[str, str]]) -> str:
    """Return one line, such as `incomplete: 4 ok; not tried: migration`."""
    parts = [f"{sum(check['outcome'] == OK for check in checks)} ok"]
    for outcome, title in ((FAILED, "failed"), (WARNING, "warnings"), (SKIPPED, "not tried")):
        if names := dict.fromkeys(check["name"] for check in checks if check["outcome"] == outcome):
            parts.append(f"{title}: {', '.join(names)}")
    overall = outcome_of(checks)
    return f"{'passed' if overall == OK else overall}: {'; '.join(parts)}"


def has_boot_finished(console: str) -> bool:
    """Return whether a guest's boot has come to an end, good or bad."""
    # The login prompt appears before cloud-init's last stage, so it marks the end only in a guest without cloud-init.
    end_marker = _CLOUD_INIT_ENDED if _CLOUD_INIT.search(console) else _LOGIN_PROMPT
    return bool(_BOOT_FAILED.search(console) or end_marker.search(console))


def find_ssh_key_user(console: str) -> str:
    """Return the account to which cloud-init says that it gave the key. Empty: it has not said."""
    found = _KEY_USER.search(console)
    return found[1] if found else ""


def diagnose_login_failure(port: SshPortState, console: str, *, user: str, ssh_said: str) -> Finding:
    """Name the cause for which the host cannot log in to a guest that runs."""
    no_cloud_init = "its console shows no cloud-init: use a cloud image, or install cloud-init in this one"
    if _CLOUD_INIT.search(console) and not has_boot_finished(console):
        fix = "if it is only slow, raise --step-timeout"
        return Finding(FAILED, "timeout", f"the guest's cloud-init has not finished: {fix}")
    if port is SshPortState.REFUSED:
        problem = "the guest has its IP address, but nothing listens on port 22"
        return Finding(FAILED, "no-sshd", f"{problem}: install and enable an SSH server in the image")
    if port is SshPortState.OPEN and "Permission denied" not in ssh_said:
        return Finding(FAILED, "ssh-failed", f"port 22 is open, but ssh says: {ssh_said}; fix the image's SSH server")
    if port is SshPortState.OPEN and not _CLOUD_INIT.search(console):
        return Finding(FAILED, "no-cloud-init", f"the guest does not know the SSH key, and {no_cloud_init}")
    if port is SshPortState.OPEN:
        fix = "name the image's default user with --user, and let its cloud-init read the data source NoCloud"
        return Finding(FAILED, "key-refused", f"cloud-init has run, but {user} cannot log in with the SSH key: {fix}")
    # Port 22 is silent, so only the console shows how far the boot has got.
    stuck = _BOOT_FAILED.search(console)
    if not stuck and _CLOUD_INIT.search(console):
        problem = "cloud-init has run, but the guest does not answer its own host"
        fix = "open port 22 in the image's firewall, and let its cloud-init configure a virtio NIC from NoCloud"
        return Finding(FAILED, "no-guest-network", f"{problem}: {fix}")
    if not stuck and _LOGIN_PROMPT.search(console):
        return Finding(FAILED, "no-cloud-init", f"the guest has booted without its IP address, and {no_cloud_init}")
    clue = stuck[0] if stuck else console.strip().rpartition("\n")[2]
    seen = f"its console says `{printable(clue.strip())[:200]}`" if clue else "its serial console is empty"
    fix = "check the image's file and its --firmware, or give a slow guest more --memory or --step-timeout"
    return Finding(FAILED, "no-boot", f"the guest does not boot, and {seen}: {fix}")


def evaluate_guest_gpus(printed: str, *, count: int) -> Finding:
    """Judge the PCI devices that `GPU_SCRIPT` has printed in a guest that was given `count` GPUs."""
    found = [gpu for gpu in _gpus_in(printed) if gpu.vendor_id not in _EMULATED_VENDORS]
    if len(found) < count:
        fix = "look for vfio-pci's errors in `dmesg` on the host"
        return Finding(FAILED, "gpu-not-seen", f"the guest sees {len(found)} of {count} GPUs on its PCI bus: {fix}")
    for gpu in found:
        if gpu.config_start == "ffff":
            fix = "it may not survive a reset, so power-cycle the host, and update the GPU's firmware"
            return Finding(FAILED, "gpu-not-answering", f"the GPU does not answer the guest: {fix}")
        numbers = [int(text, 16) for text in gpu.bars.split()]
        bars = zip(numbers[0::3], numbers[1::3], strict=True)  # start and end; an unmapped BAR starts at 0
        if not any(start and end - start + 1 >= _BAR_BYTES_MIN for start, end in bars):
            fix = "turn on Above 4G Decoding in the host's firmware, and use an image with a current kernel"
            return Finding(FAILED, "gpu-bar-unmapped", f"the guest could not map the GPU's memory: {fix}")
    return passed("the guest sees it, and has mapped its memory")


def count_nvidia_gpus(printed: str) -> int:
    """Count NVIDIA's GPUs in what `GPU_SCRIPT` has printed. nvidia-smi knows no others."""
    return sum(gpu.vendor_id == _NVIDIA for gpu in _gpus_in(printed))


def _gpus_in(printed: str) -> list[_PciDevice]:
    devices = [_PciDevice(*groups) for groups in _PCI_LINE.findall(printed)]
    return [device for device in devices if device.base_class in _GPU_CLASSES]


def evaluate_nvidia_driver(printed: str, *, count: int) -> Finding:
    """Judge what nvidia-smi has printed in `GPU_SCRIPT`."""
    _, has_smi, smi_output = printed.partition("\nsmi\n")
    if not has_smi:
        return Finding(SKIPPED, "no-nvidia-smi", "the image has no nvidia-smi: give --image with NVIDIA's driver")
    names = re.findall(r"^GPU \d+: ([^(\n]+)", smi_output, re.MULTILINE)
    if len(names) < count:
        fix = "install a driver in the image that supports this GPU"
        return Finding(FAILED, "gpu-driver-failed", f"nvidia-smi says `{printable(smi_output.strip())[:300]}`: {fix}")
    return passed(f"it lists {printable(names[0].strip())[:100]}")
