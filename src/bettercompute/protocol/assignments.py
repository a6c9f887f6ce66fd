"""The names that the control plane and a node derive from a device assignment. See docs/gpus/gpu-nodes.md."""

from __future__ import annotations

from typing import Final

__all__ = ["BINDINGS", "KUBERNETES", "OTHER_CLUSTER", "WHOLE_NODE", "cdi_name", "slice_of"]

WHOLE_NODE: Final = "node"
KUBERNETES: Final = "kubernetes"
BINDINGS: Final = ("", WHOLE_NODE, KUBERNETES)
"""What a booking can get of a node: only the booked GPUs (empty), the whole server, or all GPUs for Kubernetes pods."""
OTHER_CLUSTER: Final = "other-cluster"
"""The reason why a node cannot take a Kubernetes booking: its cluster has run pods for another customer."""


def slice_of(allocation_id: str) -> str:
    """Return the systemd slice of an allocation. Each dash in its name would nest it one level deeper."""
    return f"bc-{allocation_id.replace('-', '')}.slice"


def cdi_name(uuid: str) -> str:
    """Return the name under which NVIDIA's CDI specification lists a GPU or a MIG part."""
    return f"nvidia.com/gpu={uuid}"
