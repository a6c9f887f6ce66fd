"""What is wrong with the way in which a GPU node was prepared. All of it blocks."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Collection
from pathlib import Path
from typing import Final

from bettercompute.daemon.inventory.findings import Findings
from bettercompute.daemon.inventory.host import HostRoot
from bettercompute.protocol import messages
from bettercompute.text.quoting import printable

__all__ = ["DRM_CURE", "RESET_BLOCKED", "cdi_specification", "holds_drm", "remarks", "stale_cdi"]

RESET_BLOCKED: Final = "reset-blocked"
DRM_CURE: Final = "the module nvidia_drm holds the GPUs: blacklist it, or set `options nvidia_drm modeset=0`"

_CDI_FOLDERS: Final = ("etc/cdi", "run/cdi")
_CDI_BYTES_MAX: Final = 4 << 20
# In YAML and in JSON.
_HOST_PATH: Final = re.compile(r"""hostPath"?\s*:\s*["']?/([^\s"',]+)""")
_CDI_CURE: Final = "run `nvidia-ctk cdi generate` again, or enable nvidia-cdi-refresh.path"


def holds_drm(root: HostRoot) -> bool:
    """Return whether the kernel's display driver has the GPUs open. No process shows for it."""
    return Findings(root).optional("sys/module/nvidia_drm/parameters/modeset") == "Y"


def remarks(root: HostRoot) -> list[messages.HostLack]:
    """Return what would keep the node's bookings from beginning or from ending."""
    found = []
    if holds_drm(root):
        found.append(messages.HostLack(reason=RESET_BLOCKED, message=f"no reset can succeed, because {DRM_CURE}"))
    if root.exists("run/nvidia/driver/usr"):
        message = (
            "NVIDIA's driver is in a container, where bcd cannot use it: install it on the host, and give the GPU "
            "operator driver.enabled=false"
        )
        found.append(messages.HostLack(reason="driver-in-container", message=message))
    return found


def cdi_specification(folder: Path) -> str:
    """Return the text of the host's specifications for NVIDIA's GPUs. `folder` is the host's root."""
    texts = []
    for path in sorted(file for name in _CDI_FOLDERS for file in (folder / name).glob("*")):
        with contextlib.suppress(OSError), path.open("rb") as file:
            texts.append(file.read(_CDI_BYTES_MAX).decode(errors="replace"))
    return "\n".join(text for text in texts if "nvidia.com/gpu" in text)


def stale_cdi(folder: Path, uuids: Collection[str]) -> dict[str, str]:
    """Return those devices that the specifications would give no container, each with the reason."""
    if not (text := cdi_specification(folder)):
        return {}
    # Device files appear when the driver is first used.
    mounted = (path for path in dict.fromkeys(_HOST_PATH.findall(text)) if not path.startswith("dev/"))
    if gone := next((path for path in mounted if not _exists(folder / path)), None):
        return dict.fromkeys(
            uuids, f"the CDI specification mounts /{printable(gone)[:120]}, which is gone: {_CDI_CURE}"
        )
    return {uuid: f"the CDI specification lacks {uuid}: {_CDI_CURE}" for uuid in uuids if uuid not in text}


def _exists(path: Path) -> bool:
    try:
        return path.exists()
    except OSError:
        return False
