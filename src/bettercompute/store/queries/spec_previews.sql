-- What a spec rollout would change.

-- name: spec_previews.bodies
-- other: read; a page of nodes with their newest specs
SELECT node_id, spec_body FROM nodes WHERE node_id = ANY (:node_ids::text[]) ORDER BY node_id;
