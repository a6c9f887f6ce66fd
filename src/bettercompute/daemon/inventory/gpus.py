"""The `gpus` section: NVIDIA's GPUs from NVML, and GPUs without a driver from the PCI bus.

If the driver is missing, NVML is reported as `no-driver`, and GPUs are listed from the PCI bus. A GPU that is passed
through to a guest is listed the same way, and so is every GPU while NVML does not answer. Temperatures, clocks and used
memory keep changing, so they are left out.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from bettercompute.daemon.inventory.findings import MAX_COUNT, Findings
from bettercompute.daemon.inventory.host import NO_DRIVER, PERMISSION_DENIED, READ_FAILED, TIMED_OUT, HostRoot, Reason
from bettercompute.daemon.inventory.packages import installed_versions
from bettercompute.daemon.inventory.pci import names
from bettercompute.daemon.inventory.places import PCI
from bettercompute.errors import Unavailable
from bettercompute.protocol import gpu_models, messages

MAX_GPUS = 256
# More than any GPU has; the loop ends at the first link that does not exist.
MAX_NVLINKS = 64
MAX_MIG_DEVICES = 64
NVML = "nvml"
NVIDIA = 0x10DE
_AMD = 0x1002
_INTEL = 0x8086
_VENDORS = {NVIDIA: "nvidia", _AMD: "amd", _INTEL: "intel"}
# The device ids of Radeon and Arc cards. The VGA class alone is not enough: it also has integrated graphics, and
# ATI's ES1000 and Rage on server boards. The gap between the first two ranges excludes the Vega M, which is
# integrated into a CPU's package.
_CARDS = {
    _AMD: (range(0x6600, 0x694C), range(0x6950, 0x6A00), range(0x7300, 0x7800)),
    _INTEL: (range(0x5690, 0x5700), range(0xE200, 0xE300)),
}
# The device ids of a Ryzen's integrated graphics. Only the id tells them from a compute GPU: unlike other integrated
# graphics they are not on `_INTEGRATED_BUS`, and they may have one of `_HEADLESS_CLASSES`.
_RYZEN_GRAPHICS = range(0x1100, 0x2000)
_NVIDIA_DRIVER = "nvidia"
_AMD_DRIVER = "amdgpu"
# A PCI class code has three bytes. `code >> 16` is the class, and `code >> 8` is the class with its subclass.
_CLASS_DISPLAY = 0x03
_CLASS_VGA = 0x0300
_CLASS_ACCELERATOR = 0x1200
_HEADLESS_CLASSES = (0x0302, 0x0380, _CLASS_ACCELERATOR)  # the first two: 3D controller, other display controller
_INTEGRATED_BUS = "0000:00:"
_NO_ANSWER = "NVML has not answered: check the kernel log and that persistence mode is on"


def collect(
    root: HostRoot, *, while_open: Callable[[Any, messages.GpusInventory], None] = lambda _nvml, _section: None
) -> messages.GpusInventory:
    """Return the GPUs. `while_open` is called with NVML and the section so far, before NVML is shut down."""
    findings = Findings(root)
    section = messages.GpusInventory()
    try:
        nvml = root.calls.nvml()
    except ImportError as error:
        findings.gap(NVML, NO_DRIVER, str(error))
    else:
        try:
            _fill_from_nvml(findings, section, nvml, while_open)
        except Unavailable:  # a call of NVML hangs
            return without_nvml(root)
    _add_pci_gpus(findings, section)
    for gpu in section.gpus:
        node = findings.number(f"{PCI}/{gpu.pci_address}/numa_node")
        if node is not None:
            gpu.numa_node = node
    section.unreadable.extend(findings.unreadable())
    return section


def _add_pci_gpus(findings: Findings, section: messages.GpusInventory) -> None:
    """Add the GPUs on the PCI bus that NVML has not listed."""
    nvml_addresses = {gpu.pci_address for gpu in section.gpus}
    # NVML gives no address for a GPU that has fallen off the bus, but sysfs may still list it.
    without_address = [gpu for gpu in section.gpus if not gpu.pci_address]
    for gpu in _pci_gpus(findings):
        if gpu.pci_address in nvml_addresses:
            continue
        if without_address and findings.root.link_name(f"{PCI}/{gpu.pci_address}/driver") == _NVIDIA_DRIVER:
            without_address.pop(0).pci_address = gpu.pci_address  # NVML numbers GPUs in the order of their addresses
        else:
            section.gpus.append(gpu)


def without_nvml(root: HostRoot) -> messages.GpusInventory:
    """Return what the PCI bus says about the GPUs, for when NVML times out. It calls no driver, so cannot hang."""
    findings = Findings(root)
    findings.gap(NVML, TIMED_OUT, _NO_ANSWER)
    return messages.GpusInventory(gpus=_pci_gpus(findings, ask_driver=False), unreadable=findings.unreadable())


def is_gpu(address: str, *, vendor: int, class_code: int, device: int = 0) -> bool:
    """Return whether a PCI function is a GPU. Integrated graphics and displays of management controllers are not."""
    if vendor == _AMD and device in _RYZEN_GRAPHICS:
        return False
    if vendor == _INTEL and class_code >> 8 == _CLASS_ACCELERATOR:  # its FPGA and vRAN cards
        return False
    is_compute_gpu = class_code >> 8 in _HEADLESS_CLASSES and not address.startswith(_INTEGRATED_BUS)
    has_card_id = vendor == NVIDIA or any(device in ids for ids in _CARDS.get(vendor, ()))
    is_graphics_card = has_card_id and class_code >> 16 == _CLASS_DISPLAY
    return vendor in _VENDORS and (is_compute_gpu or is_graphics_card)


def _pci_gpus(findings: Findings, *, ask_driver: bool = True) -> list[messages.Gpu]:
    """Return the GPUs on the PCI bus. Without `ask_driver`, those that a GPU driver holds are marked as timed out."""
    found: list[messages.Gpu] = []
    device_ids: list[tuple[int, int]] = []
    for address in findings.entries(PCI, expected=False):
        vendor = findings.number(f"{PCI}/{address}/vendor", radix=16) or 0
        class_code = findings.number(f"{PCI}/{address}/class", radix=16) or 0
        device = findings.number(f"{PCI}/{address}/device", radix=16) or 0
        if is_gpu(address, vendor=vendor, class_code=class_code, device=device):
            device_ids.append((vendor, device))
            gpu = messages.Gpu(pci_address=address, vendor=_VENDORS[vendor])
            driver = findings.root.link_name(f"{PCI}/{address}/driver")
            if driver in {_AMD_DRIVER, _NVIDIA_DRIVER} and not ask_driver:
                gpu.unreadable.add(what=NVML, reason=TIMED_OUT)
            elif driver == _AMD_DRIVER:
                _fill_from_amdgpu(findings, gpu)
            else:
                gpu.unreadable.add(what=NVML, reason=f"{NO_DRIVER}: bound to {driver}" if driver else NO_DRIVER)
            found.append(gpu)
    # Look the devices up in the database pci.ids.
    _vendor_names, device_names = names(findings, set(device_ids)) if device_ids else ({}, {})
    for gpu, device_id in zip(found, device_ids, strict=True):
        gpu.name = (
            gpu.name or known_name(findings, gpu.pci_address) or _other_name(findings, gpu, device_names.get(device_id))
        )
    return found


def known_name(findings: Findings, address: str) -> str:
    """Return the name of a common GPU, or an empty text."""
    return gpu_models.name_of(pci_id_of(findings, address), revision=_revision(findings, address))


def _other_name(findings: Findings, gpu: messages.Gpu, pci_ids_name: str | None) -> str:
    """Return the name from pci.ids, or else a name made from the PCI id.

    pci.ids gives some Radeon models one shared name, such as `[RX 6800/6800 XT]`. They differ only in their revision,
    so they are named by id and revision.
    """
    address, pci_id = gpu.pci_address, pci_id_of(findings, gpu.pci_address)
    is_vga = (findings.number(f"{PCI}/{address}/class", radix=16) or 0) >> 8 == _CLASS_VGA
    is_radeon = gpu.vendor == _VENDORS[_AMD] and is_vga
    lacks_own_name = not pci_ids_name or "/" in pci_ids_name.rpartition("[")[2]
    if is_radeon and lacks_own_name:
        return gpu_models.name_by_id(gpu.vendor, pci_id, revision=_revision(findings, address))
    return pci_ids_name or gpu_models.name_by_id(gpu.vendor, pci_id)


def _revision(findings: Findings, address: str) -> int:
    return findings.number(f"{PCI}/{address}/revision", radix=16) or 0


def is_virtual_function(root: HostRoot, address: str) -> bool:
    """Return whether a PCI function is one that SR-IOV has made."""
    return root.exists(f"{PCI}/{address}/physfn")


def has_virtual_functions(root: HostRoot, address: str) -> bool:
    """Return whether SR-IOV has divided a PCI function."""
    return bool(Findings(root).number(f"{PCI}/{address}/sriov_numvfs"))


def is_sellable(root: HostRoot, address: str) -> bool:
    """Return whether a GPU can be sold.

    NVIDIA's SR-IOV virtual functions cannot, because they need vGPU. An AMD GPU that SR-IOV has divided cannot either,
    because then only its virtual functions work.
    """
    if Findings(root).number(f"{PCI}/{address}/vendor", radix=16) == NVIDIA:
        return not is_virtual_function(root, address)
    return not has_virtual_functions(root, address)


def pci_id_of(findings: Findings, address: str) -> str:
    """Return the ids of a function's vendor, device and subsystem, such as `10de:2330:16c1`."""
    files = (f"{PCI}/{address}/{name}" for name in ("vendor", "device", "subsystem_device"))
    return ":".join(f"{findings.number(file, radix=16) or 0:04x}" for file in files)


def _fill_from_amdgpu(findings: Findings, gpu: messages.Gpu) -> None:
    """Fill in the sysfs attributes that AMD's driver provides. Consumer boards leave some of them empty."""
    folder = f"{PCI}/{gpu.pci_address}"
    gpu.name = findings.optional(f"{folder}/product_name")
    gpu.part_number = findings.optional(f"{folder}/product_number")
    gpu.serial = findings.optional(f"{folder}/serial_number")
    gpu.uuid = findings.optional(f"{folder}/unique_id")
    gpu.firmware = findings.optional(f"{folder}/vbios_version")
    gpu.memory_bytes = findings.number(f"{folder}/mem_info_vram_total", largest=MAX_COUNT) or 0


def _fill_from_nvml(
    findings: Findings,
    section: messages.GpusInventory,
    nvml: Any,
    while_open: Callable[[Any, messages.GpusInventory], None],
) -> None:
    try:
        nvml.nvmlInit()
    except nvml.NVMLError as error:
        findings.gap(NVML, nvml_reason(nvml, error), str(error))
        return
    try:
        section.nvidia_driver_version = nvml.nvmlSystemGetDriverVersion()
        section.nvml_version = nvml.nvmlSystemGetNVMLVersion()
        version = nvml.nvmlSystemGetCudaDriverVersion()
        section.cuda_driver_version = f"{version // 1000}.{version % 1000 // 10}"
        section.fabric_manager_version = _fabric_manager_version(findings)
        for index in range(min(nvml.nvmlDeviceGetCount(), MAX_GPUS)):
            section.gpus.append(_GpuReader(nvml, index).gpu())
        while_open(nvml, section)
    except nvml.NVMLError as error:
        findings.gap(NVML, nvml_reason(nvml, error), str(error))
    finally:
        nvml.nvmlShutdown()


def nvml_reason(nvml: Any, error: Any) -> Reason:
    """Return the reason code for an NVML error."""
    if error.value in (nvml.NVML_ERROR_LIBRARY_NOT_FOUND, nvml.NVML_ERROR_DRIVER_NOT_LOADED):
        return NO_DRIVER
    return PERMISSION_DENIED if error.value == nvml.NVML_ERROR_NO_PERMISSION else READ_FAILED


def _fabric_manager_version(findings: Findings) -> str:
    versions = installed_versions(findings)
    found = (versions[name] for name in sorted(versions) if name.startswith("nvidia-fabricmanager"))
    return next(found, "")


class _GpuReader:
    """Queries NVML for one GPU. Records failed queries as unreadable and continues. Skips unsupported ones."""

    def __init__(self, nvml: Any, index: int) -> None:
        self._nvml = nvml
        self._index = index
        self._gaps: list[messages.Unreadable] = []

    def gpu(self) -> messages.Gpu:
        nvml = self._nvml
        gpu = messages.Gpu(vendor=_VENDORS[NVIDIA], index=self._index)
        try:
            handle = nvml.nvmlDeviceGetHandleByIndex(self._index)
            gpu.pci_address = kernel_address(nvml.nvmlDeviceGetPciInfo(handle).busId)
        except nvml.NVMLError as error:
            # This GPU fell off the bus. The others are still collected.
            gpu.unreadable.add(what=f"{NVML} index {self._index}", reason=f"{nvml_reason(nvml, error)}: {error}")
            return gpu
        gpu.uuid = self._query("nvmlDeviceGetUUID", handle) or ""
        gpu.name = self._query("nvmlDeviceGetName", handle) or ""
        gpu.serial = self._query("nvmlDeviceGetSerial", handle) or ""
        gpu.part_number = self._query("nvmlDeviceGetBoardPartNumber", handle) or ""
        gpu.firmware = self._query("nvmlDeviceGetVbiosVersion", handle) or ""
        memory = self._query("nvmlDeviceGetMemoryInfo", handle)
        gpu.memory_bytes = memory.total if memory is not None else 0
        capability = self._query("nvmlDeviceGetCudaComputeCapability", handle)
        gpu.compute_capability = ".".join(map(str, capability)) if capability is not None else ""
        self._fill_modes(gpu, handle)
        if gpu.mig:
            gpu.mig_devices.extend(self._mig_devices(handle))
        gpu.nvlinks = self._count_active_nvlinks(handle)
        gpu.unreadable.extend(self._gaps)
        return gpu

    def _fill_modes(self, gpu: messages.Gpu, handle: Any) -> None:
        nvml = self._nvml
        # The current mode; the pending mode applies after the next reset.
        ecc = self._query("nvmlDeviceGetEccMode", handle)
        if ecc is not None:
            gpu.ecc = ecc[0] == nvml.NVML_FEATURE_ENABLED
        mig = self._query("nvmlDeviceGetMigMode", handle)
        if mig is not None:
            gpu.mig = mig[0] == nvml.NVML_DEVICE_MIG_ENABLE
        persistence = self._query("nvmlDeviceGetPersistenceMode", handle)
        if persistence is not None:
            gpu.persistence = persistence == nvml.NVML_FEATURE_ENABLED
        power_limit_milliwatts = self._query("nvmlDeviceGetPowerManagementDefaultLimit", handle)
        if power_limit_milliwatts is not None:
            gpu.power_limit_milliwatts = power_limit_milliwatts

    def _mig_devices(self, handle: Any) -> list[messages.MigDevice]:
        nvml = self._nvml
        found = []
        for index in range(min(self._query("nvmlDeviceGetMaxMigDeviceCount", handle) or 0, MAX_MIG_DEVICES)):
            try:
                device = nvml.nvmlDeviceGetMigDeviceHandleByIndex(handle, index)
            except nvml.NVMLError:
                continue  # an unused slot
            memory = self._query("nvmlDeviceGetMemoryInfo", device)
            found.append(
                messages.MigDevice(
                    uuid=self._query("nvmlDeviceGetUUID", device) or "",
                    name=self._query("nvmlDeviceGetName", device) or "",
                    memory_bytes=memory.total if memory is not None else 0,
                )
            )
        return found

    def _count_active_nvlinks(self, handle: Any) -> int:
        nvml = self._nvml
        up = 0
        for link in range(MAX_NVLINKS):
            try:
                up += nvml.nvmlDeviceGetNvLinkState(handle, link) == nvml.NVML_FEATURE_ENABLED
            except nvml.NVMLError:
                break
        return up

    def _query(self, function: str, handle: Any) -> Any:
        nvml = self._nvml
        try:
            return getattr(nvml, function)(handle)
        except nvml.NVMLError as error:
            if error.value not in (nvml.NVML_ERROR_NOT_SUPPORTED, nvml.NVML_ERROR_FUNCTION_NOT_FOUND):
                what = f"{NVML} {function}"
                self._gaps.append(messages.Unreadable(what=what, reason=f"{nvml_reason(nvml, error)}: {error}"))
            return None


def kernel_address(address: str) -> str:
    """Return NVML's PCI address as the kernel writes it: `00000000:1B:00.0` is `0000:1b:00.0`."""
    domain, _, rest = address.lower().partition(":")
    return f"{int(domain, 16):04x}:{rest}"
