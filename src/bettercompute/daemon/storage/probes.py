"""Keep a *probe* for each host: an image and a key with which the host tests the pool even while it has no VM.

Hosts share no image, because one host could then make the tests of all others fail. A probe holds no data, so unlike a
disk it needs no record in the pool.

This runs on the storage agent. A host is identified by its IP address, and a *fenced* host is one that Ceph refuses. A
`Grant` is a Ceph user's access to one image from one address. New keys are encrypted to the public key `seal_to`.
"""

from __future__ import annotations

import hashlib
from typing import Final

import structlog

from bettercompute.daemon.handlers import HandlerFailed
from bettercompute.daemon.storage import records
from bettercompute.daemon.storage.cluster import Cluster, Grant
from bettercompute.pki import pool_keys
from bettercompute.protocol import messages, pool_probes

__all__: list[str] = []

log = structlog.get_logger("bcd")

# The most new keys in one result, which bounds the command's time and size. The control plane asks again for the
# rest.
_CHANGED_MAX: Final = 20


async def converge(
    cluster: Cluster, payload: messages.StorageStatusPayload, result: messages.StorageStatusResult
) -> None:
    """Make and remove probes, and add the changed keys to a status. A failure does not fail that status."""
    fenced = {fence.address for fence in result.fences}
    try:
        seal_to = pool_keys.parse_recipient(payload.seal_to)
        # `key_id` is a short hash of the key that the control plane has, or empty if it has none.
        wanted = {probe.address: probe.key_id for probe in payload.probes if probe.address not in fenced}
        existing = {grant.address: grant for grant in await cluster.probes()}
        if unwanted := [grant for address, grant in existing.items() if address not in wanted]:
            # Delete the keys last, because a retry finds the images only through their keys.
            sizes_bytes = {grant.image: pool_probes.SIZE_BYTES for grant in unwanted}
            await cluster.remove_images(dict.fromkeys(sizes_bytes, ()), sizes_bytes=sizes_bytes)  # no snapshots
            for grant in unwanted:
                await cluster.revoke(grant.user)
        for address, known_key_id in wanted.items():
            records.check_address(address)
            image = await cluster.probe_image(address)
            grant = Grant(user=pool_probes.user(image.id), image=image, address=address)
            # Replace the host's key if it opens an earlier image, or if the control plane has no key for the host.
            if (old := existing.get(address)) is not None and (old != grant or not known_key_id):
                await cluster.revoke(old.user)
            key = await cluster.grant(grant)
            if (key_id := hashlib.sha256(key.encode()).hexdigest()[:16]) != known_key_id:
                sealed_key = pool_keys.seal(seal_to, key, user=grant.user)
                result.probes.add(address=address, key_id=key_id, image_id=image.id, sealed_key=sealed_key)
            if len(result.probes) == _CHANGED_MAX:
                break
        result.makes_probes = True  # stays False after a failure, as with an agent too old to make probes
    except (HandlerFailed, ValueError) as failure:
        log.warning("the hosts' probes could not be made yet", pool=payload.pool.name, why=str(failure))
