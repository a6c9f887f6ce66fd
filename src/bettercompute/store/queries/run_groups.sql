-- A run as a whole: what it runs and where, and its nodes in groups. A rollout has the id of its batch.

-- name: run_groups.outlines
-- other: read for a page of runs; only the beginning of each script, and the first nodes
SELECT wanted.id, coalesce(r.kind, c.kind) AS kind, r.rollout_id IS NOT NULL AS is_rollout,
       left(coalesce(r.payload, c.payload) ->> 'script', :characters_max) AS script,
       jsonb_path_query_array(coalesce(r.payload, c.payload), '$.argv[0 to 19]')::text AS argv,
       CASE WHEN r.rollout_id IS NOT NULL
            THEN ARRAY (SELECT subject FROM workflows WHERE rollout_id = wanted.id ORDER BY subject LIMIT :nodes_max)
            ELSE ARRAY (SELECT node_id FROM commands WHERE batch_id = ANY (ARRAY[wanted.id])
                         ORDER BY batch_id, id LIMIT :nodes_max)
       END AS first_nodes
  FROM unnest(:run_ids::text[]) AS wanted (id)
  LEFT JOIN rollouts r ON r.rollout_id = wanted.id
  LEFT JOIN LATERAL ( -- for the array, see commands.list_of_batch
    SELECT kind, payload FROM commands WHERE batch_id = ANY (ARRAY[wanted.id]) ORDER BY batch_id, id LIMIT 1) c ON true
 WHERE r.rollout_id IS NOT NULL OR c.kind IS NOT NULL;

-- name: run_groups.of_rollout
-- other: read; all nodes of a rollout; the facts of `rollouts.waiting.NodeSnapshot` are null unless a node waits
SELECT w.state, w.reason, w.message, waits.canary, waits.connected, waits.locked, waits.upgrade_only, waits.other_work,
       array_agg(w.subject) AS node_ids
  FROM workflows w
  LEFT JOIN LATERAL (
    SELECT w.canary, n.state = 'connected' AS connected, s.upgrade_only,
           n.locked_at IS NOT NULL AND (n.locked_until IS NULL OR n.locked_until > compute_now()) AS locked,
           EXISTS (SELECT FROM workflows other WHERE other.subject = w.subject AND other.state = 'running') AS other_work
      FROM nodes n JOIN node_sessions s ON s.node_id = n.node_id
     WHERE w.state = 'waiting' AND n.node_id = coalesce(w.agent_id, w.subject)) waits ON true
 WHERE w.rollout_id = :rollout_id
 GROUP BY 1, 2, 3, 4, 5, 6, 7, 8;

-- name: run_groups.of_batch
-- other: read; at most 20,000 commands
SELECT state, reason, message, array_agg(node_id) AS node_ids FROM commands WHERE batch_id = :batch_id
 GROUP BY state, reason, message;

-- name: run_groups.results
-- other: read; a page of the commands, oldest first; the length of a result is known without reading it; paged like commands.list_of_batch
SELECT id AS command_id, node_id, state, octet_length(result) AS result_bytes FROM commands
 WHERE batch_id = ANY (ARRAY[:batch_id::text]) AND id > :after ORDER BY batch_id, id LIMIT (SELECT :page_size::bigint);

-- name: run_groups.result_digests
-- other: read; the caller limits the bytes
SELECT id AS command_id, sha256(result) AS digest FROM commands WHERE id = ANY (:command_ids::text[]);
