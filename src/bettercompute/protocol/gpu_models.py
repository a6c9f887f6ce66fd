"""The names of common GPUs by their PCI ids, so that a card has one name with and without its driver.

A row's first name is the one that NVIDIA's driver reports. The others are those of pci.ids, under which a host without
the driver listed the card up to 0.5.0. Ids and names are from the list of supported GPUs in NVIDIA's
open-gpu-kernel-modules 595.45.04, and from the PCI ID Project's pci.ids of 2022 to 2026. Those of Radeons are from
libdrm's amdgpu.ids.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

__all__: list[str] = []

# By vendor and device, and also by subsystem or revision where several models share a device id.
_NAMES: Final[Mapping[str, tuple[str, ...]]] = {
    "1002:738c": ("AMD Instinct MI100", "Arcturus GL-XL [Instinct MI100]"),
    "1002:740f": ("AMD Instinct MI210", "Aldebaran/MI200 [Instinct MI210]"),
    "1002:74a1": ("AMD Instinct MI300X", "Aqua Vanjaram [Instinct MI300X]", "AMD Instinct MI300X OAM"),
    "1002:74a5": ("AMD Instinct MI325X", "Aqua Vanjaram [Instinct MI325X]"),
    "1002:74b5": ("AMD Instinct MI300X VF", "Aqua Vanjaram [Instinct MI300X VF]"),
    "1002:74b9": ("AMD Instinct MI325X VF", "Aqua Vanjaram [Instinct MI325X VF]"),
    "1002:75a0": ("AMD Instinct MI350X", "Aqua Vanjaram [Instinct MI350X]"),
    "1002:75a3": ("AMD Instinct MI355X", "Aqua Vanjaram [Instinct MI355X]"),
    "1002:731f rev c1": ("AMD Radeon RX 5700 XT",),
    "1002:731f rev c4": ("AMD Radeon RX 5700",),
    "1002:731f rev ca": ("AMD Radeon RX 5600 XT",),
    "1002:73bf rev c0": ("AMD Radeon RX 6900 XT",),
    "1002:73bf rev c1": ("AMD Radeon RX 6800 XT",),
    "1002:73bf rev c3": ("AMD Radeon RX 6800",),
    "1002:73df rev c0": ("AMD Radeon RX 6750 XT",),
    "1002:73df rev c1": ("AMD Radeon RX 6700 XT",),
    "1002:73df rev c5": ("AMD Radeon RX 6700 XT",),
    "1002:73ef rev c1": ("AMD Radeon RX 6650 XT",),
    "1002:73ff rev c1": ("AMD Radeon RX 6600 XT",),
    "1002:73ff rev c7": ("AMD Radeon RX 6600",),
    "1002:744c rev c8": ("AMD Radeon RX 7900 XTX",),
    "1002:744c rev cc": ("AMD Radeon RX 7900 XT",),
    "1002:744c rev ce": ("AMD Radeon RX 7900 GRE",),
    "1002:747e rev c8": ("AMD Radeon RX 7800 XT",),
    "1002:747e rev ff": ("AMD Radeon RX 7700 XT",),
    "1002:7480 rev c0": ("AMD Radeon RX 7600 XT",),
    "1002:7480 rev cf": ("AMD Radeon RX 7600",),
    "1002:7550 rev c0": ("AMD Radeon RX 9070 XT",),
    "1002:7550 rev c3": ("AMD Radeon RX 9070",),
    "10de:1db1": ("Tesla V100-SXM2-16GB", "GV100GL [Tesla V100 SXM2 16GB]"),
    "10de:1db4": ("Tesla V100-PCIE-16GB", "GV100GL [Tesla V100 PCIe 16GB]"),
    "10de:1db5": ("Tesla V100-SXM2-32GB", "GV100GL [Tesla V100 SXM2 32GB]"),
    "10de:1db6": ("Tesla V100-PCIE-32GB", "GV100GL [Tesla V100 PCIe 32GB]"),
    "10de:1df6": ("Tesla V100S-PCIE-32GB", "GV100GL [Tesla V100S PCIe 32GB]"),
    "10de:1e04": ("NVIDIA GeForce RTX 2080 Ti", "TU102 [GeForce RTX 2080 Ti]"),
    "10de:1e07": ("NVIDIA GeForce RTX 2080 Ti", "TU102 [GeForce RTX 2080 Ti Rev. A]"),
    "10de:1e30": ("Quadro RTX 6000",),
    "10de:1e30:129e": ("Quadro RTX 8000",),
    "10de:1e78:13d8": ("Quadro RTX 8000",),
    "10de:1e78:13d9": ("Quadro RTX 6000",),
    "10de:1eb8": ("Tesla T4", "TU104GL [Tesla T4]"),
    "10de:20b0": ("NVIDIA A100-SXM4-40GB", "GA100 [A100 SXM4 40GB]"),
    "10de:20b0:1450": ("NVIDIA A100-PG509-200",),
    "10de:20b2": ("NVIDIA A100-SXM4-80GB", "GA100 [A100 SXM4 80GB]"),
    "10de:20b2:1625": ("NVIDIA PG509-210",),
    "10de:20b5": ("NVIDIA A100 80GB PCIe", "GA100 [A100 PCIe 80GB]"),
    "10de:20b7": ("NVIDIA A30", "GA100GL [A30 PCIe]"),
    "10de:20f1": ("NVIDIA A100-PCIE-40GB", "GA100 [A100 PCIe 40GB]"),
    "10de:20f3": ("NVIDIA A800-SXM4-80GB", "GA100 [A800-SXM4-80GB]"),
    "10de:20f5": ("NVIDIA A800 80GB PCIe", "GA100 [A800 80GB PCIe]"),
    "10de:20f5:179a": ("NVIDIA A800 80GB PCIe LC",),
    "10de:2203": ("NVIDIA GeForce RTX 3090 Ti", "GA102 [GeForce RTX 3090 Ti]"),
    "10de:2204": ("NVIDIA GeForce RTX 3090", "GA102 [GeForce RTX 3090]"),
    "10de:2206": ("NVIDIA GeForce RTX 3080", "GA102 [GeForce RTX 3080]"),
    "10de:2208": ("NVIDIA GeForce RTX 3080 Ti", "GA102 [GeForce RTX 3080 Ti]"),
    "10de:2216": ("NVIDIA GeForce RTX 3080", "GA102 [GeForce RTX 3080 Lite Hash Rate]"),
    "10de:2230": ("NVIDIA RTX A6000", "GA102GL [RTX A6000]"),
    "10de:2231": ("NVIDIA RTX A5000", "GA102GL [RTX A5000]"),
    "10de:2232": ("NVIDIA RTX A4500", "GA102GL [RTX A4500]"),
    "10de:2235": ("NVIDIA A40", "GA102GL [A40]"),
    "10de:2236": ("NVIDIA A10", "GA102GL [A10]"),
    "10de:2237": ("NVIDIA A10G", "GA102GL [A10G]"),
    "10de:2321": ("NVIDIA H100 NVL", "GH100 [H100L 94GB]"),
    "10de:2322": ("NVIDIA H800 PCIe", "GH100 [H800 PCIe]"),
    "10de:2324": ("NVIDIA H800", "GH100 [H800]"),
    "10de:2329": ("NVIDIA H20", "GH100 [H20]"),
    "10de:232c": ("NVIDIA H20-3e", "GH100 [H20 HBM3e]"),
    "10de:2330": ("NVIDIA H100 80GB HBM3", "GH100 [H100 SXM5 80GB]", "GH100[H100 SXM5 80GB]"),
    "10de:2331": ("NVIDIA H100 PCIe", "GH100 [H100 PCIe]"),
    "10de:2335": ("NVIDIA H200", "GH100 [H200 SXM 141GB]"),
    "10de:2339": ("NVIDIA H100", "GH100 [H100 SXM5 94GB]"),
    "10de:233a": ("NVIDIA H800 NVL", "GH100 [H800L 94GB]"),
    "10de:233b": ("NVIDIA H200 NVL", "GH100 [H200 NVL]"),
    "10de:2342:16eb": ("NVIDIA GH200 120GB",),
    "10de:2342:1805": ("NVIDIA GH200 120GB",),
    "10de:2342:1809": ("NVIDIA GH200 480GB",),
    "10de:2348": ("NVIDIA GH200 144G HBM3e", "GH100 [GH200 144G HBM3e]"),
    "10de:24b0": ("NVIDIA RTX A4000", "GA104GL [RTX A4000]"),
    "10de:25b6:14a9": ("NVIDIA A16",),
    "10de:25b6:157e": ("NVIDIA A2",),
    "10de:2684": ("NVIDIA GeForce RTX 4090", "AD102 [GeForce RTX 4090]"),
    "10de:2685": ("NVIDIA GeForce RTX 4090 D", "AD102 [GeForce RTX 4090 D]"),
    "10de:26b1": ("NVIDIA RTX 6000 Ada Generation", "AD102GL [RTX 6000 Ada Generation]"),
    "10de:26b2": ("NVIDIA RTX 5000 Ada Generation", "AD102GL [RTX 5000 Ada Generation]"),
    "10de:26b5": ("NVIDIA L40", "AD102GL [L40]"),
    "10de:26b9": ("NVIDIA L40S", "AD102GL [L40S]"),
    "10de:26ba": ("NVIDIA L20", "AD102GL [L20]"),
    "10de:2702": ("NVIDIA GeForce RTX 4080 SUPER", "AD103 [GeForce RTX 4080 SUPER]"),
    "10de:2704": ("NVIDIA GeForce RTX 4080", "AD103 [GeForce RTX 4080]"),
    "10de:2782": ("NVIDIA GeForce RTX 4070 Ti", "AD104 [GeForce RTX 4070 Ti]"),
    "10de:27b0": ("NVIDIA RTX 4000 SFF Ada Generation", "AD104GL [RTX 4000 SFF Ada Generation]"),
    "10de:27b1": ("NVIDIA RTX 4500 Ada Generation", "AD104GL [RTX 4500 Ada Generation]"),
    "10de:27b2": ("NVIDIA RTX 4000 Ada Generation", "AD104GL [RTX 4000 Ada Generation]"),
    "10de:27b8": ("NVIDIA L4", "AD104GL [L4]"),
    "10de:2901": ("NVIDIA B200", "GB100 [B200]"),
    "10de:2941": ("NVIDIA GB200", "GB100 [HGX GB200]"),
    "10de:2b85": ("NVIDIA GeForce RTX 5090", "GB202 [GeForce RTX 5090]"),
    "10de:2b87": ("NVIDIA GeForce RTX 5090 D", "GB202 [GeForce RTX 5090 D]"),
    "10de:2bb1": (
        "NVIDIA RTX PRO 6000 Blackwell Workstation Edition",
        "GB202GL [RTX PRO 6000 Blackwell Workstation Edition]",
    ),
    "10de:2bb3:204d": ("NVIDIA RTX PRO 5000 Blackwell",),
    "10de:2bb3:227a": ("NVIDIA RTX PRO 5000 72GB Blackwell",),
    "10de:2bb4": (
        "NVIDIA RTX PRO 6000 Blackwell Max-Q Workstation Edition",
        "GB202GL [RTX PRO 6000 Blackwell Max-Q Workstation Edition]",
    ),
    "10de:2bb5": ("NVIDIA RTX PRO 6000 Blackwell Server Edition", "GB202GL [RTX PRO 6000 Blackwell Server Edition]"),
    "10de:2c02": ("NVIDIA GeForce RTX 5080", "GB203 [GeForce RTX 5080]"),
    "10de:2c05": ("NVIDIA GeForce RTX 5070 Ti", "GB203 [GeForce RTX 5070 Ti]"),
    "10de:2c31": ("NVIDIA RTX PRO 4500 Blackwell", "GB203GL [RTX PRO 4500 Blackwell]"),
    "10de:2c34": ("NVIDIA RTX PRO 4000 Blackwell", "GB203GL [RTX PRO 4000 Blackwell]"),
    "10de:3182": ("NVIDIA B300 SXM6 AC", "GB110 [B300 SXM6 AC]"),
    "10de:31c2": ("NVIDIA GB300", "GB110 [GB300]"),
}
_CURRENT: Final = {name: names[0] for names in _NAMES.values() for name in names}
_SXM_GENERATION: Final = re.compile(r"SXM[0-9]")
# pci.ids has only the chip's name for some cards, with no product in brackets.
_CHIP: Final = re.compile(r"[A-Z]{2}[0-9]{3}[A-Z]*|Navi [0-9]+")
# A daemon of 0.5.0 names only the vendor of a card that pci.ids lacks.
_UNIDENTIFIED: Final = re.compile(r"(nvidia|amd|intel)( [0-9a-f]{4}:[0-9a-f]{4}( rev [0-9a-f]{2})?)?")


def name_of(pci_id: str, *, revision: int = 0) -> str:
    """Return the name of `vendor:device:subsystem`, in hexadecimal. Empty: it is not known."""
    device = pci_id.rpartition(":")[0]
    names = _NAMES.get(pci_id) or _NAMES.get(f"{device} rev {revision:02x}") or _NAMES.get(device)
    return names[0] if names else ""


def name_by_id(vendor: str, pci_id: str, *, revision: int | None = None) -> str:
    """Return the name of a card that no list knows, such as `nvidia 10de:3041`."""
    return f"{vendor} {pci_id.rpartition(':')[0]}" + ("" if revision is None else f" rev {revision:02x}")


def is_known(model: str) -> bool:
    """Return whether the table has this name."""
    return model in _CURRENT


def is_unidentified(model: str) -> bool:
    """Return whether a name is only a vendor or a PCI id."""
    return bool(_UNIDENTIFIED.fullmatch(model))


def is_product_name(model: str) -> bool:
    """Return whether a driver has given this name. One that does not know a GPU yet calls it `Graphics Device`."""
    is_from_pci_ids = "[" in model or _CHIP.fullmatch(model)
    return bool(model) and not (is_from_pci_ids or is_unidentified(model) or model.endswith("Graphics Device"))


def current_name(model: str) -> str:
    """Return the name under which a model is listed now."""
    return _CURRENT.get(model, model)


def names_of(model: str) -> list[str]:
    """Return all names of a model, this one first.

    Those of pci.ids come also without their brackets, and `SXM5` also as `SXM`, which is what data sheets write.
    Only a known model gets that name, because prices are stored by name: the V100 SXM3 would share it with the SXM2.
    """
    current = current_name(model)
    names = [model, current, *(name for name, its in _CURRENT.items() if its == current)]
    plain = list(map(without_brackets, names))
    from_data_sheets = [_SXM_GENERATION.sub("SXM", name) for name in plain] if is_known(model) else []
    return list(dict.fromkeys([*names, *plain, *from_data_sheets]))


def without_brackets(name: str) -> str:
    """Return a name of pci.ids as plain words."""
    return " ".join(re.split(r"[][ ]+", name)).strip()
