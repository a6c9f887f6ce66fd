"""Find the settings of a bucket that lose backups, or keep removed ones forever. See docs/vms/stores.md."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from bettercompute.services.store_client import StoreClient
from bettercompute.vms.backups import buckets
from bettercompute.vms.backups.buckets import Lifecycle

__all__: list[str] = []

_ADD_EXPIRY_RULE: Final = "add a lifecycle rule that expires only noncurrent versions (see docs/vms/stores.md)"


@dataclass(frozen=True, slots=True)
class BucketWarning:
    """Something that an operator should change, although backups work."""

    problem: str
    fix: str


async def find_warnings(client: StoreClient) -> list[BucketWarning]:
    """Return the concerns about a store on S3, the gravest first."""
    name = client.store.name
    bucket = await client.bucket()
    is_versioned = buckets.is_versioned((await client.setting(bucket, "versioning")).body)
    answer = await client.setting(bucket, "lifecycle")
    # A bucket without rules gets the empty `Lifecycle`. None: the rules could not be read.
    lifecycle = Lifecycle() if answer.is_missing else buckets.parse_lifecycle(answer.body, prefix=bucket.prefix)
    if is_versioned is None:  # our S3 keys may lack permission to read it; an object's headers show it too
        backup_ids, _ = await client.manifests(after="", page_keys=1)
        for backup_id in backup_ids[:1]:
            headers = (await client.request("GET", client.store.manifest_name(backup_id))).headers
            is_versioned = "x-amz-version-id" in headers
    found = []
    if lifecycle is not None and lifecycle.removes_current_objects:
        problem = (
            f"a lifecycle rule of backup storage {name} deletes or archives current objects, which later backups need"
        )
        found.append(BucketWarning(problem, "let the bucket's rules act only on noncurrent versions"))
    problem = f"the bucket of backup storage {name} has versioning, so removed backups keep their space"
    if is_versioned and lifecycle is None:
        fix = f"{_ADD_EXPIRY_RULE}, and allow s3:GetLifecycleConfiguration so that it can be checked"
        found.append(BucketWarning(problem, fix))
    elif is_versioned and lifecycle is not None and not lifecycle.expires_old_versions:
        found.append(BucketWarning(f"{problem} forever", _ADD_EXPIRY_RULE))
    return found
