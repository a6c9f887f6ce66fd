-- Inventory sections, and the hashes that daemons report for them.

-- name: inventory.store_sections
-- fact
INSERT INTO inventory_sections (node_id, section, sha256, body, collected_at, received_at)
SELECT v.node_id, v.section, v.sha256, v.body, at_ms(v.collected_at_ms), compute_now()
  FROM unnest(:node_ids::text[], :sections::text[], :hashes::bytea[], :bodies::bytea[], :collected_ats_ms::bigint[])
       AS v (node_id, section, sha256, body, collected_at_ms)
  JOIN nodes n ON n.node_id = v.node_id
 ORDER BY v.node_id, v.section
ON CONFLICT (node_id, section) DO UPDATE
  SET sha256 = excluded.sha256, body = excluded.body, collected_at = excluded.collected_at,
      received_at = excluded.received_at;

-- name: inventory.record_hashes
-- fact
INSERT INTO inventory_hashes (node_id, section, sha256, reported_at)
SELECT v.node_id, v.section, v.sha256, compute_now()
  FROM unnest(:node_ids::text[], :sections::text[], :hashes::bytea[]) AS v (node_id, section, sha256)
  JOIN nodes n ON n.node_id = v.node_id
 ORDER BY v.node_id, v.section
ON CONFLICT (node_id, section) DO UPDATE SET sha256 = excluded.sha256, reported_at = excluded.reported_at
  WHERE inventory_hashes.sha256 <> excluded.sha256;

-- name: inventory.forget_hashes
-- fact
WITH locked AS (
  SELECT section FROM inventory_hashes
   WHERE node_id = :node_id AND section <> ALL (:sections::text[])
   ORDER BY section FOR UPDATE)
DELETE FROM inventory_hashes h USING locked WHERE h.node_id = :node_id AND h.section = locked.section;

-- name: inventory.stored_hashes
-- other: read by Hello
SELECT section, sha256 FROM inventory_sections WHERE node_id = :node_id ORDER BY section;

-- name: inventory.read
-- other: read
SELECT s.node_id, s.section, s.sha256, s.body, to_ms(s.collected_at) AS collected_at_ms,
       to_ms(s.received_at) AS received_at_ms, h.sha256 IS NOT DISTINCT FROM s.sha256 AS agrees
  FROM inventory_sections s
  LEFT JOIN inventory_hashes h ON h.node_id = s.node_id AND h.section = s.section
 WHERE s.node_id = ANY (:node_ids::text[]) AND (:sections::text[] IS NULL OR s.section = ANY (:sections))
 ORDER BY s.node_id, s.section;

-- name: inventory.bodies
-- other: read
SELECT node_id, section, body FROM inventory_sections
 WHERE node_id = ANY (:node_ids::text[]) AND section = ANY (:sections::text[]);

-- name: inventory.disagreeing
-- other: read; reported sections whose stored copy is missing or different
SELECT h.section FROM inventory_hashes h
  LEFT JOIN inventory_sections s ON s.node_id = h.node_id AND s.section = h.section
 WHERE h.node_id = :node_id AND s.sha256 IS DISTINCT FROM h.sha256
 ORDER BY h.section;

-- name: inventory.unlabelled
-- other: read by the controller
SELECT node_id, section, body, received_at::text AS received_at
  FROM inventory_sections
 WHERE section IN ('cpu', 'gpus', 'memory', 'software') AND labelled_at IS DISTINCT FROM received_at
 ORDER BY node_id, section
 LIMIT :page_size;

-- name: inventory.remove_labels
-- other: labels of sections that the controller has read
DELETE FROM node_labels l USING unnest(:node_ids::text[], :keys::text[]) AS gone (node_id, key)
 WHERE l.node_id = gone.node_id AND l.source = 'system' AND l.key = gone.key;

-- name: inventory.set_labels
-- other: labels of sections that the controller has read
INSERT INTO node_labels (node_id, source, key, value)
SELECT v.node_id, 'system', v.key, v.value
  FROM unnest(:node_ids::text[], :keys::text[], :values::text[]) AS v (node_id, key, value)
  JOIN nodes n ON n.node_id = v.node_id
 ORDER BY v.node_id, v.key
ON CONFLICT (node_id, source, key) DO UPDATE SET value = excluded.value WHERE node_labels.value <> excluded.value;

-- name: inventory.mark_labelled
-- other: written only for the section that was read; a newer section gets its labels in the next run
WITH done AS MATERIALIZED (
  SELECT u.* FROM inventory_sections s
  JOIN unnest(:node_ids::text[], :sections::text[], :received_ats::text[]) AS u (node_id, section, received_at)
    USING (node_id, section)
   ORDER BY s.node_id, s.section
   FOR NO KEY UPDATE OF s
)
UPDATE inventory_sections s SET labelled_at = done.received_at::timestamptz
  FROM done
 WHERE s.node_id = done.node_id AND s.section = done.section AND s.received_at = done.received_at::timestamptz;
