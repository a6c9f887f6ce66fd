-- The copies of images in backup storage.

-- name: image_copies.add
-- other: a scan may find an upload that is known
INSERT INTO image_copies (upload_id, sha256, size_bytes, store) VALUES (:upload_id, :sha256, :size_bytes, :store)
ON CONFLICT (upload_id) DO NOTHING;

-- name: image_copies.get
-- other: read
SELECT upload_id, sha256, size_bytes, store, completed_at IS NOT NULL AS is_complete, doomed, deleted_parts, error,
       to_ms(kept_until) AS kept_until_ms
  FROM image_copies WHERE upload_id = :upload_id;

-- name: image_copies.usable
-- other: read
SELECT upload_id, sha256, size_bytes, store, completed_at IS NOT NULL AS is_complete, doomed, deleted_parts, error,
       to_ms(kept_until) AS kept_until_ms
  FROM image_copies WHERE sha256 = :sha256 AND completed_at IS NOT NULL AND NOT doomed
 ORDER BY completed_at DESC, upload_id DESC;

-- name: image_copies.all
-- other: read for an operator
SELECT upload_id, sha256, size_bytes, store, completed_at IS NOT NULL AS is_complete, doomed, deleted_parts, error,
       to_ms(kept_until) AS kept_until_ms
  FROM image_copies ORDER BY upload_id;

-- name: image_copies.complete
-- other: after the store has confirmed every part; a copy that is being deleted stays so
UPDATE image_copies SET completed_at = coalesce(completed_at, compute_now()),
                        kept_until = greatest(kept_until, compute_now() + ms(:for_ms))
 WHERE upload_id = :upload_id AND NOT doomed
RETURNING upload_id;

-- name: image_copies.keep
-- other: the lock on the rows decides between this and image_copies.review
UPDATE image_copies SET kept_until = greatest(kept_until, compute_now() + ms(:for_ms))
 WHERE sha256 = :sha256 AND completed_at IS NOT NULL AND NOT doomed
RETURNING upload_id;

-- name: image_copies.doom
-- other: in the transaction that completes their successor
UPDATE image_copies SET doomed = true, try_at = compute_now() WHERE upload_id = ANY (:upload_ids::text[]);

-- name: image_copies.review
-- other: a copy is wanted while an image, a previous build, an instance or the cancel of its rebuild names it
WITH due AS (
  SELECT c.upload_id, c.completed_at IS NOT NULL AND (
           EXISTS (SELECT FROM images m WHERE m.backup_of IS NULL AND named.url IN (m.url, m.previous ->> 'url'))
           OR EXISTS (SELECT FROM instances i
                       WHERE i.state <> 'deleted'
                         AND (position(convert_to(named.url, 'UTF8') IN i.entry) > 0
                              OR position(convert_to(named.url, 'UTF8') IN i.before_rebuild) > 0
                              OR EXISTS (SELECT FROM unnest(i.replaced_rebuilds) replaced
                                          WHERE position(convert_to(named.url, 'UTF8') IN replaced) > 0)))) AS is_named
    FROM image_copies c, LATERAL (SELECT 'image:' || encode(c.sha256, 'hex') AS url) named
   WHERE NOT c.doomed AND c.try_at <= compute_now() AND c.store NOT IN (SELECT name FROM stores WHERE scan_due)
   ORDER BY c.try_at LIMIT :page_size
     FOR UPDATE OF c SKIP LOCKED)
UPDATE image_copies c
   SET kept_until = CASE WHEN is_named THEN greatest(kept_until, compute_now() + ms(:for_ms)) ELSE kept_until END,
       doomed = NOT is_named AND kept_until <= compute_now(),
       try_at = compute_now() + ms(CASE WHEN is_named OR kept_until > compute_now() THEN :again_ms::bigint ELSE 0 END)
  FROM due WHERE c.upload_id = due.upload_id
RETURNING c.upload_id;

-- name: image_copies.claim_doomed
-- other: another process takes the copy only after a pause
UPDATE image_copies SET try_at = compute_now() + interval '5 minutes'
 WHERE upload_id = (
   SELECT upload_id FROM image_copies
    WHERE doomed AND try_at <= compute_now() AND store NOT IN (SELECT name FROM stores WHERE scan_due)
    ORDER BY try_at LIMIT 1
      FOR UPDATE SKIP LOCKED)
RETURNING upload_id, sha256, size_bytes, store, completed_at IS NOT NULL AS is_complete, doomed,
          deleted_parts, error, to_ms(kept_until) AS kept_until_ms;

-- name: image_copies.set_deleted_parts
-- other: after the store has deleted them
UPDATE image_copies SET deleted_parts = :count, try_at = compute_now(), error = '' WHERE upload_id = :upload_id;

-- name: image_copies.set_error
-- other: after the store has answered
UPDATE image_copies SET error = :error WHERE upload_id = :upload_id;

-- name: image_copies.forget
-- other: after the store has deleted every object
DELETE FROM image_copies WHERE upload_id = :upload_id;
