-- The files that instances are made from.

-- name: images.insert
-- other: the primary key decides between two requests for one name
INSERT INTO images (name, owner, url, sha256, format, firmware, disk_bytes, created_by, backup_of, size_bytes, volumes,
                    mdadm, origin_sha256, title, default_user, x86_level, source_url, checksums_url, catalog,
                    published_hash, rejected_hash, previous, os, licences, cloud_init, labels, origin_name, quota_exempt,
                    previous_system)
VALUES (:name, :owner, :url, :sha256, :format, :firmware, :disk_bytes, :created_by, :backup_of, :size_bytes,
        :volumes::bytea[], :mdadm, :origin_sha256, :title, :default_user, :x86_level, :source_url, :checksums_url,
        :catalog, :published_hash, :rejected_hash, :previous::text::jsonb, :os, :licences::text[], :cloud_init,
        :labels::text::jsonb, :origin_name, :quota_exempt, :previous_system::text::jsonb)
ON CONFLICT (name) DO NOTHING RETURNING name;

-- name: images.backdate
-- other: in the transaction that inserts it
UPDATE images SET created_at = at_ms(:created_at_ms) WHERE name = :name;

-- name: images.get
-- other: read
SELECT name, owner, url, sha256, format, firmware, disk_bytes, created_by, to_ms(created_at) AS created_at_ms,
       backup_of, size_bytes, volumes, mdadm, origin_sha256, title, default_user, x86_level, source_url, checksums_url,
       catalog, published_hash, rejected_hash, previous::text, to_ms(coalesce(checked_at, created_at)) AS checked_at_ms,
       os, licences, cloud_init, labels::text, origin_name, quota_exempt, previous_system::text
  FROM images WHERE name = :name;

-- name: images.default_users
-- other: read
SELECT name, default_user FROM images WHERE name = ANY (:names::text[]);

-- name: images.hold
-- other: a backup is not removed before the entry that names it has been committed
SELECT name FROM images WHERE name = :name FOR KEY SHARE;

-- name: images.list_page
-- other: read; with an owner, that owner's images and those of nobody, except backups and the ramdisk
-- Each part has its own index: the images, one owner's backups, and everybody's backups.
SELECT name, owner, url, sha256, format, firmware, disk_bytes, created_by, to_ms(created_at) AS created_at_ms,
       backup_of, size_bytes, volumes, mdadm, origin_sha256, title, default_user, x86_level, source_url, checksums_url,
       catalog, published_hash, rejected_hash, previous::text, to_ms(coalesce(checked_at, created_at)) AS checked_at_ms,
       os, licences, cloud_init, labels::text, origin_name, quota_exempt, previous_system::text
  FROM images
 WHERE name = ANY (ARRAY (
   (SELECT name FROM images
     WHERE :backups::boolean IS NOT TRUE AND backup_of IS NULL AND name > :after
       AND (:isos::boolean IS NULL OR (format = 'iso') = :isos) AND (:owned_by::text IS NULL OR owner = :owned_by)
       AND (:owner::text IS NULL OR CASE WHEN owner = '' THEN format <> 'ramdisk' ELSE owner = :owner END)
     ORDER BY name LIMIT :page_size)
   UNION ALL
   (SELECT name FROM images
     WHERE :backups IS NOT FALSE AND :isos IS NOT TRUE AND backup_of IS NOT NULL AND name > :after
       AND owner = coalesce(:owned_by, :owner) AND (:owner IS NULL OR :owner <> '' AND :owner = coalesce(:owned_by, :owner))
     ORDER BY name LIMIT :page_size)
   UNION ALL
   (SELECT name FROM images
     WHERE :backups IS NOT FALSE AND :isos IS NOT TRUE AND backup_of IS NOT NULL AND name > :after
       AND coalesce(:owned_by, :owner) IS NULL
     ORDER BY name LIMIT :page_size)))
 ORDER BY name LIMIT :page_size;

-- name: images.backups
-- other: read
SELECT name, owner, url, sha256, format, firmware, disk_bytes, created_by, to_ms(created_at) AS created_at_ms,
       backup_of, size_bytes, volumes, mdadm, origin_sha256, title, default_user, x86_level, source_url, checksums_url,
       catalog, published_hash, rejected_hash, previous::text, to_ms(coalesce(checked_at, created_at)) AS checked_at_ms,
       os, licences, cloud_init, labels::text, origin_name, quota_exempt, previous_system::text
  FROM images
 WHERE backup_of = :instance_id
   AND (:of_any_owner::boolean OR owner = coalesce((SELECT i.owner FROM instances i WHERE i.instance_id = :instance_id), owner))
 ORDER BY created_at DESC, name DESC;

-- name: images.lock_free
-- other: under a host's lock, so it must not wait for a create that holds an image
SELECT name FROM images WHERE name = ANY (:names::text[]) FOR UPDATE SKIP LOCKED;

-- name: images.delete_unused
-- other: after images.lock_free, so that it sees every entry that names these backups
DELETE FROM images m
 WHERE m.name = ANY (:names::text[])
   AND NOT EXISTS (SELECT FROM store_files f JOIN instances i ON position(convert_to(f.name, 'UTF8') IN i.entry) > 0
                    WHERE f.image = m.name AND i.state IN ('starting', 'stopping', 'failed'))
   AND NOT EXISTS (SELECT FROM backups b JOIN instances i ON position(convert_to(b.backup_id, 'UTF8') IN i.entry) > 0
                    WHERE b.image = m.name AND i.state IN ('starting', 'stopping', 'failed'))
RETURNING m.name;

-- name: images.delete
-- other: an instance's entry has a copy; a backup's files are deleted later
DELETE FROM images WHERE name = :name RETURNING name;

-- name: images.lock
-- other: a replacement and a rollback each read the build that they give up
SELECT name FROM images WHERE name = :name FOR UPDATE;

-- name: images.set_labels
-- other: under images.lock
UPDATE images SET title = :title, labels = :labels::text::jsonb WHERE name = :name;

-- name: images.mark_checked
-- other: under images.lock
UPDATE images SET checked_at = compute_now() WHERE name = :name;

-- name: images.with_file
-- other: read
SELECT url FROM images
 WHERE sha256 = :sha256 AND backup_of IS NULL AND owner IN ('', :owner) ORDER BY created_at DESC, name;

-- name: images.added
-- other: read for an operator
SELECT name, owner, url, sha256, format, firmware, disk_bytes, created_by, to_ms(created_at) AS created_at_ms,
       backup_of, size_bytes, volumes, mdadm, origin_sha256, title, default_user, x86_level, source_url, checksums_url,
       catalog, published_hash, rejected_hash, previous::text, to_ms(coalesce(checked_at, created_at)) AS checked_at_ms,
       os, licences, cloud_init, labels::text, origin_name, quota_exempt, previous_system::text
  FROM images WHERE backup_of IS NULL ORDER BY name;

-- name: images.add_build
-- other: in the transaction that adds, replaces or rolls back the image
INSERT INTO image_builds (sha256, name, x86_level, rolled_back, owner)
VALUES (:sha256, :name, :x86_level, :rolled_back, :owner)
ON CONFLICT (sha256, name) DO UPDATE
   SET x86_level = excluded.x86_level, rolled_back = excluded.rolled_back, owner = excluded.owner;

-- name: images.owner_of_build
-- other: read; an earlier release may have added the listed image without its owner
SELECT coalesce((SELECT owner FROM images WHERE name = :name AND sha256 = :sha256),
                (SELECT owner FROM image_builds WHERE name = :name AND sha256 = :sha256)) AS owner;

-- name: images.rolled_back
-- other: read
SELECT name FROM image_builds WHERE sha256 = :sha256 AND name = :name AND rolled_back;

-- name: images.builds
-- other: read
SELECT name, x86_level FROM image_builds WHERE sha256 = :sha256;
