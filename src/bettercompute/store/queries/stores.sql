-- The backup stores that were added.

-- name: stores.insert
-- other: the primary key decides between two requests for one name
INSERT INTO stores (name, kind, url, login, region, recovery_key, conditional)
VALUES (:name, :kind, :url, :login, :region, :recovery_key, :conditional)
ON CONFLICT (name) DO NOTHING RETURNING name;

-- name: stores.update
-- other: by an administrator
UPDATE stores SET kind = :kind, url = :url, login = :login, region = :region, recovery_key = :recovery_key,
                  conditional = :conditional
 WHERE name = :name;

-- name: stores.prefer
-- other: by an administrator; for the configured store, no row is left with a time
UPDATE stores SET preferred_at = CASE WHEN name = :name THEN compute_now() END;

-- name: stores.all
-- other: read; the default comes first
SELECT name, kind, url, login, region, recovery_key, conditional, preferred_at IS NOT NULL AS is_preferred, scan_due
  FROM stores ORDER BY preferred_at DESC NULLS LAST, created_at, name;

-- name: stores.delete
-- other: by an administrator; plans and backups refer to the row
DELETE FROM stores WHERE name = :name;

-- name: stores.mark_restored
-- other: at a restore; a store with a shared password cannot be scanned
UPDATE stores SET scan_due = true WHERE kind <> 'http';

-- name: stores.mark_scanned
-- other: at the end of a scan
UPDATE stores SET scan_due = false WHERE name = :name;

-- name: stores.contents
-- other: read for an operator
SELECT store, count(*) AS copies, count(image) AS backups, sum(size_bytes)::bigint AS size_bytes
  FROM backups GROUP BY store;
