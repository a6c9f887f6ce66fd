-- Which keys are in use as labels.

-- name: label_keys.of_nodes
-- other: read; the order makes it use the index of selectors
SELECT found.key FROM unnest(:keys::text[]) AS asked (key)
 CROSS JOIN LATERAL (
       SELECT l.key FROM node_labels l WHERE l.key = asked.key ORDER BY l.value LIMIT 1) found;

-- name: label_keys.of_machines
-- other: read
SELECT asked.key FROM unnest(:keys::text[]) AS asked (key) WHERE EXISTS (SELECT FROM machines m WHERE m.labels ? asked.key);
