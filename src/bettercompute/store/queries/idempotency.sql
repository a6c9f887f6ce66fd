-- Stored answers of earlier requests, by idempotency key.

-- name: idempotency.claim
-- other: a second request waits here until the first commits
INSERT INTO idempotency_keys (principal, key, request_sha256, response)
VALUES (:principal, :key, :request_sha256, 'null')
-- This changes nothing, but locks the row, so that it is still there to be read.
ON CONFLICT (principal, key) DO UPDATE SET response = excluded.response WHERE false
RETURNING key;

-- name: idempotency.get
-- other: read
SELECT request_sha256, response::text AS response FROM idempotency_keys WHERE principal = :principal AND key = :key;

-- name: idempotency.complete
-- other: by the request that has claimed the key
UPDATE idempotency_keys SET response = :response::text::jsonb WHERE principal = :principal AND key = :key;

-- name: idempotency.release
-- other: by the request that has claimed the key, when it was refused
DELETE FROM idempotency_keys WHERE principal = :principal AND key = :key;

-- name: idempotency.delete_old
-- other: retention
WITH locked AS MATERIALIZED (
  SELECT k.ctid AS place FROM idempotency_keys k
   WHERE k.created_at < compute_now() - ms(:older_than_ms)
   ORDER BY k.created_at LIMIT :batch_size FOR UPDATE SKIP LOCKED)
-- A locked row does not move, so its ctid stays valid.
DELETE FROM idempotency_keys k WHERE k.ctid = ANY (ARRAY (SELECT place FROM locked))
RETURNING k.key;
