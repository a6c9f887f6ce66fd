-- Change many nodes with one statement each.

-- name: node_groups.lock_sessions
-- other: nodes.lock_session for many nodes
SELECT node_id FROM node_sessions WHERE node_id = ANY (:node_ids::text[]) ORDER BY node_id FOR NO KEY UPDATE;

-- name: node_groups.lock_nodes
-- other: serializes changes of operators' labels with each other, with joins and with forgetting
SELECT node_id FROM nodes WHERE node_id = ANY (:node_ids::text[]) ORDER BY node_id FOR NO KEY UPDATE;

-- name: node_groups.set_labels
-- other: an operator's request; a label that already has its value is not written
INSERT INTO node_labels (node_id, source, key, value)
SELECT chosen.node_id, 'operator', wanted.key, wanted.value
  FROM unnest(:node_ids::text[]) AS chosen (node_id), unnest(:keys::text[], :values::text[]) AS wanted (key, value)
 ORDER BY chosen.node_id, wanted.key
ON CONFLICT (node_id, source, key) DO UPDATE SET value = excluded.value WHERE node_labels.value <> excluded.value;

-- name: node_groups.remove_labels
-- other: an operator's request
WITH locked AS (
  SELECT node_id, key FROM node_labels
   WHERE node_id = ANY (:node_ids::text[]) AND source = 'operator' AND key = ANY (:keys::text[])
   ORDER BY node_id, key FOR UPDATE)
DELETE FROM node_labels l USING locked
 WHERE l.node_id = locked.node_id AND l.source = 'operator' AND l.key = locked.key;

-- name: node_groups.over_label_limit
-- other: read; the first of the nodes that has too many labels
SELECT node_id, count(*) AS labels FROM node_labels WHERE node_id = ANY (:node_ids::text[])
 GROUP BY node_id HAVING count(*) > :labels_max ORDER BY node_id LIMIT 1;
