-- Desired state of nodes: the current spec and its history.

-- name: specs.lock
-- other: locks the nodes' rows, so that generations are published in sequence
SELECT n.node_id, n.spec_generation, n.observed_generation, n.applied_generation, n.spec_body,
  to_ms(compute_now()) AS now_ms
FROM nodes n WHERE n.node_id = ANY (:node_ids::text[])
ORDER BY n.node_id
FOR NO KEY UPDATE OF n;

-- name: specs.publish
-- other: under the locks of specs.lock
WITH input AS MATERIALIZED (
  SELECT u.* FROM unnest(:node_ids::text[], :generations::bigint[], :bodies::bytea[], :spec_sha256s::bytea[],
    :signatures::bytea[], :signed_unders::text[], :patch_bases::bigint[], :patch_bodies::bytea[],
    :patch_signatures::bytea[], :changed::text[])
    AS u (node_id, generation, body, spec_sha256, signature, signed_under, patch_base, patch_body, patch_signature,
      changed)
), locked AS MATERIALIZED (
  SELECT input.* FROM nodes n JOIN input ON input.node_id = n.node_id ORDER BY n.node_id FOR NO KEY UPDATE OF n
), newest AS (
  UPDATE nodes n
  SET spec_generation = locked.generation, spec_body = locked.body, spec_sha256 = locked.spec_sha256,
    spec_signature = locked.signature, spec_signed_under = locked.signed_under, spec_updated_at = compute_now()
  FROM locked WHERE n.node_id = locked.node_id
)
INSERT INTO node_specs (node_id, generation, body, spec_sha256, signature, patch_base, patch_body, patch_signature,
  changed, issued_at, issued_by, why)
SELECT node_id, generation, body, spec_sha256, signature, patch_base, patch_body, patch_signature,
  string_to_array(changed, ','), at_ms(:issued_at_ms::bigint), :issued_by, :why
FROM input;

-- name: specs.forget_old
-- other: in the transaction that publishes; keeps the newest generations, either of the controller or of all others
DELETE FROM node_specs s
USING unnest(:node_ids::text[]) AS u (node_id) CROSS JOIN LATERAL (
  SELECT k.generation FROM node_specs k WHERE k.node_id = u.node_id AND (k.issued_by = :controller) = :by_controller::bool
  ORDER BY k.generation DESC OFFSET :kept::int LIMIT 1) too_old
WHERE s.node_id = u.node_id AND s.generation <= too_old.generation AND (s.issued_by = :controller) = :by_controller::bool;

-- name: specs.newest
-- other: read for users
SELECT n.node_id, n.spec_generation, n.observed_generation, n.applied_generation, n.spec_body, n.spec_sha256,
  n.spec_signature IS NOT NULL AS signed, to_ms(coalesce(s.issued_at, n.spec_updated_at)) AS issued_at_ms,
  coalesce(s.issued_by, '') AS issued_by, coalesce(s.why, '') AS why, t.report, to_ms(t.received_at) AS reported_at_ms,
  CASE WHEN s.issued_by IS DISTINCT FROM :controller THEN n.spec_generation
       ELSE (SELECT coalesce(max(k.generation), 0) FROM node_specs k
              WHERE k.node_id = n.node_id AND k.issued_by <> :controller) END AS set_generation
FROM nodes n
LEFT JOIN node_specs s ON s.node_id = n.node_id AND s.generation = n.spec_generation
-- Not n.node_id: it has another collation, so the index of node_status could not be used.
LEFT JOIN node_status t ON t.node_id = :node_id
WHERE n.node_id = :node_id;

-- name: specs.hosts
-- other: read without the lock on capacity; the controller replaces what is set while a node is being enabled
SELECT c.node_id FROM capacity c
WHERE c.node_id = ANY (:node_ids::text[])
  AND (c.enabled OR EXISTS (SELECT FROM allocations a WHERE a.node_id = c.node_id AND a.state <> 'ended'))
ORDER BY c.node_id;

-- name: specs.signed_reports
-- other: read when nodes are enabled for instances
SELECT node_id, attested_body FROM node_status WHERE node_id = ANY (:node_ids::text[]) AND attested_body IS NOT NULL;

-- name: specs.signed
-- other: read by the secret broker and the issuer of workload tokens, which verify the signature
SELECT spec_body AS body, spec_signature AS signature FROM nodes WHERE node_id = :node_id AND spec_body IS NOT NULL;

-- name: specs.generation
-- other: read for users
SELECT s.generation, s.body, s.spec_sha256, s.signature IS NOT NULL AS signed, s.patch_base, s.changed,
  octet_length(s.body) AS body_bytes, to_ms(s.issued_at) AS issued_at_ms, s.issued_by, s.why
FROM node_specs s WHERE s.node_id = :node_id AND s.generation = :generation;

-- name: specs.history
-- other: read for users, newest first
SELECT s.generation, s.spec_sha256, s.signature IS NOT NULL AS signed, s.patch_base, s.changed,
  octet_length(s.body) AS body_bytes, to_ms(s.issued_at) AS issued_at_ms, s.issued_by, s.why
FROM node_specs s WHERE s.node_id = :node_id AND s.generation < :before::bigint
ORDER BY s.generation DESC
LIMIT :page_size;

-- name: specs.overtaken
-- other: read by the node_spec controller
SELECT n.node_id FROM nodes n
WHERE n.spec_generation > 0 AND (n.observed_generation > n.spec_generation OR n.applied_generation > n.spec_generation)
  AND n.node_id > :after
ORDER BY n.node_id
LIMIT :page_size;

-- name: specs.unsigned
-- other: read by the node_spec controller, which signs specs published before signing was switched on
SELECT n.node_id FROM nodes n
WHERE n.spec_updated_at >= at_ms(:since_ms::bigint) AND n.spec_signature IS NULL AND n.spec_generation > 0
ORDER BY n.spec_updated_at, n.node_id
LIMIT :page_size;

-- name: specs.signatures
-- other: read once by the node_spec controller, which looks for specs that an expired certificate has signed
SELECT n.node_id, n.spec_signature, to_ms(n.spec_updated_at) AS signed_at_ms FROM nodes n
WHERE n.node_id > :after
ORDER BY n.node_id
LIMIT :page_size;
