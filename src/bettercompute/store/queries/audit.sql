-- The audit log: actor, action, target, reason and outcome.

-- name: audit.insert
-- other: in the transaction of the action if it has one
INSERT INTO audit_log (id, actor, action, target, why, outcome, details, node_ids)
VALUES (:id, :actor, :action, :target, :why, :outcome, :details::text::jsonb, :node_ids::text[]);

-- name: audit.list
-- other: read, newest first
SELECT id, to_ms(at) AS at_ms, actor, action, target, why, outcome, details::text AS details
  FROM audit_log
 WHERE id < :before AND (:actor::text IS NULL OR actor = :actor) AND (:action::text IS NULL OR action = :action)
   AND at >= coalesce(at_ms(:since_ms::bigint), '-infinity') AND at < coalesce(at_ms(:until_ms::bigint), 'infinity')
 ORDER BY id DESC
 LIMIT :page_size;

-- name: audit.list_of_target
-- other: read, newest first
SELECT id, to_ms(at) AS at_ms, actor, action, target, why, outcome, details::text AS details
  FROM audit_log
 WHERE target = :target AND id < :before
   AND (:actor::text IS NULL OR actor = :actor) AND (:action::text IS NULL OR action = :action)
   AND at >= coalesce(at_ms(:since_ms::bigint), '-infinity') AND at < coalesce(at_ms(:until_ms::bigint), 'infinity')
 ORDER BY id DESC
 LIMIT :page_size;

-- name: audit.insert_many
-- other: in the transaction of one action on many targets
INSERT INTO audit_log (id, actor, action, target, why, outcome, details)
SELECT u.id, :actor, :action, u.target, :why, 'done', u.details::jsonb
  FROM unnest(:ids::text[], :targets::text[], :details::text[]) AS u (id, target, details);

-- name: audit.list_of_node
-- other: read, newest first; entries about the node, and runs that include it
SELECT id, to_ms(at) AS at_ms, actor, action, target, why, outcome, details::text AS details
  FROM audit_log
 WHERE (target = 'node/' || :node_id::text OR node_ids @> ARRAY[:node_id::text]) AND id < :before
   AND (:actor::text IS NULL OR actor = :actor) AND (:action::text IS NULL OR action = :action)
   AND at >= coalesce(at_ms(:since_ms::bigint), '-infinity') AND at < coalesce(at_ms(:until_ms::bigint), 'infinity')
 ORDER BY id DESC
 LIMIT :page_size;
