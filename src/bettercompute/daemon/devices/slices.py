"""The unit file of the systemd slice in which a customer's programs run during a GPU booking."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from bettercompute.protocol import messages

__all__ = ["slice_unit"]

# systemd can only allow devices, not deny them. So list the shared ones that CUDA, NCCL and container runtimes open.
_SHARED: Final = (
    "/dev/char/195:255",  # nvidiactl
    "/dev/char/195:254",  # nvidia-modeset
    "char-nvidia-uvm",
    "char-nvidia-caps-imex-channels",
    "char-gdrdrv",
    "char-infiniband_verbs",
    "/dev/infiniband/rdma_cm",
    "/dev/char/10:229",  # fuse
    "/dev/char/10:200",  # net/tun
    "/dev/char/5:2",  # ptmx
    "char-pts",
)
# systemd can resolve `char-nvidia-uvm` to a major number only once the module is loaded, so the slice waits for it.
_UVM: Final = "modprobe@nvidia_uvm.service"


def slice_unit(limits: messages.ResourceLimits, files: Sequence[str] = ()) -> str:
    """Return the unit file of a slice with these limits. If given, `files` are the only GPU files it may open."""
    lines = ["[Unit]", "Description=GPU booking of better-compute"]
    if files:
        lines += [f"Wants={_UVM}", f"After={_UVM}"]
    lines += ["", "[Slice]"]
    if limits.cpu_millis:
        lines.append(f"CPUQuota={limits.cpu_millis // 10}.{limits.cpu_millis % 10}%")
    if limits.memory_bytes:
        lines += [f"MemoryMax={limits.memory_bytes}", "MemorySwapMax=0"]
    if limits.tasks_max:
        lines.append(f"TasksMax={limits.tasks_max}")
    if files:
        # Allow mknod (`m`) for all devices, because container runtimes create device files. It grants no access.
        lines += ["DevicePolicy=closed", "DeviceAllow=char-* m", "DeviceAllow=block-* m"]
        lines += [f"DeviceAllow={name} rw" for name in (*files, *_SHARED)]
    return "\n".join(lines) + "\n"
