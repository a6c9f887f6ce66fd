"""The names that a probe uses. A probe is a host's test that it can write to a storage pool.

Each host gets a small RBD image (a Ceph block device) to write to, and a Ceph user whose CephX key opens that image.
"""

from __future__ import annotations

from typing import Final

__all__: list[str] = []

PREFIX: Final = "bc-probe-"
SIZE_BYTES: Final = 1 << 20
REFERENCE_PREFIX: Final = "secret://system.pool-probe."
"""A host requests its CephX key as the secret with this prefix, followed by the pool's name."""


def image_name(address: str) -> str:
    """Return the name of the RBD image for the host with this IP address. Ceph's grants allow no colon in it."""
    return PREFIX + address.replace(":", "-")


def user(image_id: str) -> str:
    """Return the Ceph user that may open the RBD image with this id."""
    return PREFIX + image_id
