-- Whether the caller and the nodes of lasting work are still those with which it began.

-- name: interruptions.standing
-- other: read before each step
SELECT (SELECT name FROM callers
         WHERE name = :actor AND (revoked_at IS NOT NULL OR NOT :outlives_expiry AND expires_at <= compute_now()))
         AS ended_caller,
       (SELECT node_id FROM nodes
         WHERE node_id = ANY (:node_ids::text[])
           AND (revoked_at IS NOT NULL OR identity_generation > 1 AND to_ms(joined_at) > :begun_at_ms)
         ORDER BY array_position(:node_ids::text[], node_id::text) LIMIT 1) AS ended_node_id;
