-- Volumes that outlive instances, deleted disks, and the scan of a storage pool. A volume is a disk with a name.

-- name: volumes.lock_pools
-- other: after the customer and the host; all pools, because an owner's names are unique across them
SELECT name FROM pools ORDER BY name FOR NO KEY UPDATE;

-- name: volumes.named
-- other: read; two rows tell that several owners have the name
SELECT disk_id, volume_id, volume_name AS name, owner, pool, size_bytes, made_bytes, instance_id, problem,
       deleted_at IS NOT NULL AS is_returning, to_ms(created_at) AS created_at_ms,
       coalesce(title, '') AS title, coalesce(labels, '{}') AS labels, system_image, licences, awaits_image
  FROM pool_disks LEFT JOIN volume_labels USING (volume_id)
 WHERE volume_name <> '' AND NOT deleted AND (volume_name = :name OR volume_id = :name)
   AND (:owner::text IS NULL OR owner = :owner)
 ORDER BY volume_id <> :name, owner LIMIT 2;

-- name: volumes.page
-- other: read
SELECT disk_id, volume_id, volume_name AS name, owner, pool, size_bytes, made_bytes, instance_id, problem,
       deleted_at IS NOT NULL AS is_returning, to_ms(created_at) AS created_at_ms,
       coalesce(title, '') AS title, coalesce(labels, '{}') AS labels, system_image, licences, awaits_image
  FROM pool_disks LEFT JOIN volume_labels USING (volume_id)
 WHERE volume_name <> '' AND NOT deleted AND volume_id > :after AND (:owner::text IS NULL OR owner = :owner)
 ORDER BY volume_id LIMIT :page_size;

-- name: volumes.set_labels
-- other: under the pool's lock
INSERT INTO volume_labels (volume_id, title, labels) VALUES (:volume_id, :title, :labels)
ON CONFLICT (volume_id) DO UPDATE SET title = excluded.title, labels = excluded.labels;

-- name: volumes.delete_labels
-- other: under the pool's lock
DELETE FROM volume_labels WHERE volume_id = :volume_id;

-- name: volumes.delete_stale_labels
-- other: at the end of a scan; those of volumes that were deleted since the database's backup
DELETE FROM volume_labels l
 WHERE NOT EXISTS (SELECT FROM pool_disks WHERE volume_id = l.volume_id AND volume_name <> '' AND NOT deleted);

-- name: volumes.set_system
-- other: under the lock of the pool, or of its instance's host
UPDATE pool_disks SET system_image = :image, licences = :licences, awaits_image = :awaits_image
 WHERE disk_id = :disk_id AND instance_id = :instance_id
   AND (system_image, licences, awaits_image) <> (:image, :licences, :awaits_image);

-- name: volumes.set_booted
-- other: under the lock of its instance's host
UPDATE pool_disks SET booted_image = :image, booted_guest = :guest
 WHERE disk_id = :disk_id AND instance_id = :instance_id
   AND (booted_image, booted_guest) IS DISTINCT FROM (:image, :guest);

-- name: volumes.booted
-- other: read
SELECT booted_image, booted_guest FROM pool_disks WHERE disk_id = :disk_id AND booted_image IS NOT NULL;

-- name: volumes.keep_content
-- other: under the pool's lock
UPDATE pool_disks SET awaits_image = false WHERE disk_id = :disk_id AND awaits_image;

-- name: volumes.count
-- other: read under the customer's lock
SELECT count(*) AS volumes FROM pool_disks WHERE volume_name <> '' AND NOT deleted AND owner = :owner;

-- name: volumes.deleted
-- other: read for an admin
SELECT disk_id, pool, owner, instance_id, coalesce(nullif(volume_name, ''), volume_id) AS volume, size_bytes,
       to_ms(deleted_at) AS deleted_at_ms
  FROM pool_disks
 WHERE deleted AND image_id <> '' AND coalesce(deleted_at > compute_now() - ms(:kept_ms), true) AND disk_id > :after
   AND (:owner::text IS NULL OR owner = :owner) AND (:disk_id::text IS NULL OR disk_id = :disk_id)
 ORDER BY disk_id LIMIT :page_size;

-- name: volumes.set_id
-- other: under the pool's lock; `deleted_at` stays until the agent has signed that it still has the image
UPDATE pool_disks SET volume_id = :volume_id, snapshot_bytes = 0, deleted_at = coalesce(deleted_at, compute_now())
 WHERE disk_id = :disk_id;

-- name: volumes.half_replaced
-- other: under the pool's lock; a volume's older and newer disk, of which both or neither are the volume
SELECT old.disk_id AS old_disk_id, new.disk_id AS new_disk_id
  FROM pool_disks old JOIN pool_disks new USING (pool, owner, volume_id)
 WHERE pool = :pool AND old.volume_name <> '' AND new.disk_id > old.disk_id AND NOT new.deleted
   AND old.deleted = (new.volume_name = '')
 ORDER BY 1, 2;

-- name: volumes.mark_unscanned
-- other: at a restore
UPDATE pools SET unscanned = true, scan_command_id = '', scan_after = '';

-- name: volumes.scan_of
-- other: under the pool's lock
SELECT scan_command_id, scan_after FROM pools WHERE name = :name;

-- name: volumes.set_scan
-- other: under the pool's lock
UPDATE pools SET scan_command_id = :command_id, scan_after = :after WHERE name = :name;
