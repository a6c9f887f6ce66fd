-- Followers: the rollouts of a spec that also reach the nodes that match their selector later.

-- name: followers.open_ids
-- other: read; at most 50, the oldest first
SELECT rollout_id FROM rollouts WHERE ended_at IS NULL AND type = 'follow' AND state <> 'cancelled' ORDER BY rollout_id;

-- name: followers.fleet_page
-- other: read; the next nodes to compare with the followers' selectors
SELECT node_id FROM nodes WHERE node_id > :after ORDER BY node_id LIMIT :page_size;

-- name: followers.differences
-- other: read; those of the given nodes that match without being in the rollout, or the reverse. An exclusion stays,
-- and so do running work and a failure that still counts
SELECT n.node_id, w.workflow_id IS NULL AS arrives
  FROM nodes n LEFT JOIN workflows w ON w.rollout_id = :rollout_id AND w.subject = n.node_id
 WHERE n.node_id = ANY (:node_ids::text[])
   AND (w.workflow_id IS NULL
        OR w.state <> 'running' AND w.reason <> 'excluded' AND (w.state <> 'failed' OR w.forgiven))
   AND (w.workflow_id IS NULL) = (n.role <> 'ramdisk' AND NOT n.tenant_controlled AND {selector_matches})
 ORDER BY n.node_id;

-- name: followers.add
-- other: under the rollout's lock
INSERT INTO workflows (workflow_id, type, subject, rollout_id, revision)
SELECT input.workflow_id, 'follow', input.subject, :rollout_id, :revision
  FROM unnest(:workflow_ids::text[], :subjects::text[]) AS input (workflow_id, subject);

-- name: followers.remove
-- other: under the rollout's lock
DELETE FROM workflows WHERE rollout_id = :rollout_id AND subject = ANY (:node_ids::text[]);

-- name: followers.override
-- other: under the locks of the overridden followers
INSERT INTO follower_overrides (rollout_id, node_id, part, follower_id, message)
SELECT :rollout_id, n.node_id, part, :follower_id, :message FROM nodes n, unnest(:parts::text[]) AS part
 WHERE n.node_id = ANY (:node_ids::text[])
ON CONFLICT DO NOTHING;

-- name: followers.overrides
-- other: read under the rollout's lock
SELECT part, message, array_agg(node_id) AS node_ids FROM follower_overrides
 WHERE node_id = ANY (:node_ids::text[]) AND rollout_id = :rollout_id GROUP BY part, message ORDER BY part, message;

-- name: followers.release
-- other: under the locks of all followers; the older ones take these nodes in again, like new ones
WITH released AS (
  DELETE FROM follower_overrides WHERE node_id = ANY (:node_ids::text[]) AND follower_id = :follower_id
  RETURNING rollout_id, node_id)
DELETE FROM workflows w USING released, rollouts r
 WHERE w.rollout_id = released.rollout_id AND w.subject = released.node_id
   AND r.rollout_id = released.rollout_id AND r.ended_at IS NULL
   AND w.reason <> 'excluded' AND (w.state <> 'failed' OR w.forgiven);

-- name: followers.end_canaries
-- other: under the rollout's lock
WITH ended AS (UPDATE rollouts SET canaries = 0, soak_ms = 0 WHERE rollout_id = :rollout_id)
UPDATE workflows SET canary = false WHERE rollout_id = :rollout_id AND canary;
