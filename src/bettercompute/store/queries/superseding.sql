-- Older rollouts and commands that a newer decision overtakes. Rollouts are locked before nodes and commands.

-- name: superseding.lock
-- other: waits for the controller's steps; without `node_id`, locks every such rollout that can still start a node
SELECT r.rollout_id FROM rollouts r
 WHERE (r.ended_at IS NULL OR r.state = 'failed') AND r.kind = ANY (:kinds::text[])
   AND (:node_id::text IS NULL OR r.type = 'follow'
        OR EXISTS (SELECT FROM workflows w WHERE w.rollout_id = r.rollout_id AND w.subject = :node_id))
 ORDER BY r.rollout_id FOR NO KEY UPDATE OF r;

-- name: superseding.mark
-- other: under the rollout's lock; `left_parts` must all be set by newer decisions before nothing is left of the work.
-- Waiting work of which nothing is left is skipped
UPDATE workflows w
   SET superseded_parts = ARRAY (SELECT DISTINCT unnest(w.superseded_parts || :parts::text[])),
       (superseded_by, state, reason, message, ended_at, revision) = (
         SELECT CASE WHEN is_empty THEN :superseded_by ELSE '' END,
                CASE WHEN ends THEN 'skipped' ELSE w.state END,
                CASE WHEN ends THEN 'superseded' ELSE w.reason END,
                CASE WHEN ends THEN :superseded_by ELSE w.message END,
                CASE WHEN ends THEN (SELECT compute_now()) ELSE w.ended_at END,
                CASE WHEN ends THEN :revision::bigint ELSE w.revision END
           FROM (SELECT NOT EXISTS (
                   SELECT FROM unnest(:left_parts::text[]) AS part
                    WHERE NOT ARRAY[part, split_part(part, '.', 1)] && w.superseded_parts) AS is_empty OFFSET 0) work,
                LATERAL (SELECT is_empty AND w.state = 'waiting' AS ends) waiting)
 WHERE w.rollout_id = :rollout_id AND w.subject = ANY (:node_ids::text[]) AND w.superseded_by = ''
   AND w.state = ANY (:states::text[])
RETURNING w.workflow_id, w.state, w.command_id, w.superseded_by;

-- name: superseding.upgrade_commands
-- other: read; the unfinished upgrades of these nodes to another version
SELECT c.id AS command_id FROM commands c
 WHERE c.node_id = ANY (:node_ids::text[]) AND (c.state = 1 OR c.state IN (2, 3, 4))
   AND c.kind = ANY (:kinds::text[])
   AND coalesce(c.payload ->> 'target_version', c.payload ->> 'targetVersion') IS DISTINCT FROM :version;
