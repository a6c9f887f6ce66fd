"""The `system` section: DMI data, machine id, boot id, and the container or hypervisor, if any.

This is one section of a node's hardware inventory. `Findings` reads the host's files and records each failed read as a
*gap*. The section lists its gaps in `unreadable`. A missing file is a gap for `findings.expected`, but not for
`findings.optional`. `findings.firmware` also treats a vendor's placeholder text as a gap.
"""

from __future__ import annotations

import contextlib

from bettercompute.daemon.inventory.findings import Findings
from bettercompute.daemon.inventory.host import NOT_FOUND, HostRoot, Unreadable
from bettercompute.daemon.kernel_text import fields
from bettercompute.protocol import messages

DMI = "sys/class/dmi/id"
DEVICE_TREE = "sys/firmware/devicetree/base"
SECURE_BOOT_VARIABLE = "sys/firmware/efi/efivars/SecureBoot-8be4df61-93ca-11d2-aa0d-00e098032b8c"

# The fixed inode number of the initial pid namespace (PROC_PID_INIT_INO): any other means that this is a container.
FIRST_PID_NAMESPACE = "pid:[4026531836]"
UNNAMED_CONTAINER = "container"
UNNAMED_HYPERVISOR = "vm"
# Container technologies by the marker files that they leave in their file system; `run/systemd/container` holds the
# name itself.
_CONTAINER_MARKERS = (
    (".dockerenv", "docker"),
    ("run/.containerenv", "podman"),
    ("var/run/secrets/kubernetes.io", "kubernetes"),
    ("proc/vz", "openvz"),
)
# The Windows Subsystem for Linux marks its kernel release; LXC marks the environment of its first process.
_WSL_RELEASE = "microsoft"
_LXC_VARIABLE = "container="
_HYPERVISORS_BY_DMI = (
    ("amazon ec2", "amazon"),
    ("google compute engine", "google"),
    ("vmware", "vmware"),
    ("virtualbox", "virtualbox"),
    ("innotek", "virtualbox"),
    ("xen", "xen"),
    ("parallels", "parallels"),
    ("openstack", "kvm"),
    ("kvm", "kvm"),
    ("qemu", "kvm"),
    ("bhyve", "bhyve"),
)
_HYPERVISORS = frozenset({name for _, name in _HYPERVISORS_BY_DMI} | {"hyperv", UNNAMED_HYPERVISOR})
_TPM_VERSIONS = {1: "1.2", 2: "2.0"}


def collect(root: HostRoot) -> messages.SystemInventory:
    """Return the machine's identity. Serial numbers are reported as unreadable unless bcd is root."""
    findings = Findings(root)
    section = messages.SystemInventory(
        hostname=findings.expected("proc/sys/kernel/hostname"),
        machine_id=findings.expected("etc/machine-id"),
        boot_id=findings.expected("proc/sys/kernel/random/boot_id"),
        uefi=root.exists("sys/firmware/efi"),
    )
    _fill_dmi(findings, section)
    section.virtualization = virtualization(findings, vendor=section.vendor, product=section.product)
    _fill_secure_boot_tpm_and_bmc(findings, section)
    section.unreadable.extend(findings.unreadable())
    return section


def container(root: HostRoot) -> str:
    """Return the container technology that this process runs in, empty for none.

    The pid namespace decides whether this is a container. Marker files only name the technology, because an image
    copied to a disk keeps the markers of the container that built it.
    """
    if root.link_name("proc/self/ns/pid") == FIRST_PID_NAMESPACE:
        return ""
    try:
        declared = root.text("run/systemd/container")
    except Unreadable:
        declared = ""
    marked = (name for marker, name in _CONTAINER_MARKERS if root.exists(marker))
    return declared or next(marked, "") or _wsl_or_lxc(root) or UNNAMED_CONTAINER


def _wsl_or_lxc(root: HostRoot) -> str:
    """Return the technology of a container that runs without systemd and leaves no marker file."""
    with contextlib.suppress(Unreadable):
        if _WSL_RELEASE in root.text("proc/sys/kernel/osrelease").lower():
            return "wsl"
    with contextlib.suppress(Unreadable):  # only root may read it
        variables = fields(root.text("proc/1/environ"))  # `text` turns the NULs between variables into spaces
        return next((entry.removeprefix(_LXC_VARIABLE) for entry in variables if entry.startswith(_LXC_VARIABLE)), "")
    return ""


def is_container(technology: str) -> bool:
    """Return whether a section's `virtualization` names a container, which shares the boot of its host."""
    return technology != "" and technology not in _HYPERVISORS


def virtualization(findings: Findings, *, vendor: str, product: str) -> str:
    """Return the innermost container or hypervisor that the daemon runs in, empty on bare metal."""
    if technology := container(findings.root):
        return technology
    if findings.optional("sys/hypervisor/type") == "xen":
        return "xen"
    dmi_text = f"{vendor} {product}".lower()
    # EC2's bare-metal instance types have the same DMI vendor as its VMs.
    if "amazon ec2" in dmi_text and ".metal" in dmi_text:
        return ""
    for marker, name in _HYPERVISORS_BY_DMI:
        if marker in dmi_text:
            return name
    if "microsoft" in dmi_text and "virtual machine" in dmi_text:
        return "hyperv"
    flags = next((line for line in findings.lines("proc/cpuinfo") if line.startswith("flags")), "")
    return UNNAMED_HYPERVISOR if "hypervisor" in fields(flags) else ""


def _fill_dmi(findings: Findings, section: messages.SystemInventory) -> None:
    if not findings.root.exists(DMI):
        findings.gap(f"/{DMI}", NOT_FOUND, "this machine's firmware has no DMI table")
        # Embedded boards have this in the device tree instead of DMI.
        section.product = findings.optional(f"{DEVICE_TREE}/model")
        section.serial = findings.optional(f"{DEVICE_TREE}/serial-number")
        return
    section.vendor = findings.firmware(f"{DMI}/sys_vendor")
    section.product = findings.firmware(f"{DMI}/product_name")
    section.product_version = findings.firmware(f"{DMI}/product_version")
    section.serial = findings.firmware(f"{DMI}/product_serial")
    section.uuid = findings.firmware(f"{DMI}/product_uuid").lower()
    section.board_vendor = findings.firmware(f"{DMI}/board_vendor")
    section.board_name = findings.firmware(f"{DMI}/board_name")
    section.board_serial = findings.firmware(f"{DMI}/board_serial")
    section.chassis_type = findings.number(f"{DMI}/chassis_type") or 0
    section.chassis_serial = findings.firmware(f"{DMI}/chassis_serial")
    section.asset_tag = findings.firmware(f"{DMI}/chassis_asset_tag")
    section.bios_vendor = findings.firmware(f"{DMI}/bios_vendor")
    section.bios_version = findings.firmware(f"{DMI}/bios_version")
    section.bios_date = findings.firmware(f"{DMI}/bios_date")


def _fill_secure_boot_tpm_and_bmc(findings: Findings, section: messages.SystemInventory) -> None:
    if section.uefi:
        try:
            # Four bytes of attributes, then the value.
            section.secure_boot = findings.root.data(SECURE_BOOT_VARIABLE)[4:5] == b"\x01"
        except Unreadable as error:
            findings.state(error)  # records a gap
    major = findings.number("sys/class/tpm/tpm0/tpm_version_major")
    if major is not None:
        section.tpm_version = _TPM_VERSIONS.get(major, str(major))
    section.bmc_device = next(iter(findings.entries("sys/class/ipmi", expected=False)), "")
