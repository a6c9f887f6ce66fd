-- The audit log: actor, action, target, reason and outcome.

-- name: audit.insert
-- other: in the transaction of the action if it has one
INSERT INTO audit_log (id, actor, action, target, why, outcome, details)
VALUES (:id, :actor, :action, :target, :why, :outcome, :details::text::jsonb);

-- name: audit.list
-- other: read, newest first
SELECT id, to_ms(at) AS at_ms, actor, action, target, why, outcome, details::text AS details
  FROM audit_log
 WHERE id < :before AND (:actor::text IS NULL OR actor = :actor) AND (:action::text IS NULL OR action = :action)
 ORDER BY id DESC
 LIMIT :page_size;

-- name: audit.list_of_target
-- other: read, newest first
SELECT id, to_ms(at) AS at_ms, actor, action, target, why, outcome, details::text AS details
  FROM audit_log
 WHERE target = :target AND id < :before
   AND (:actor::text IS NULL OR actor = :actor) AND (:action::text IS NULL OR action = :action)
 ORDER BY id DESC
 LIMIT :page_size;

-- name: audit.insert_many
-- other: in the transaction of one action on many targets
INSERT INTO audit_log (id, actor, action, target, why, outcome, details)
SELECT u.id, :actor, :action, u.target, :why, 'done', u.details::jsonb
  FROM unnest(:ids::text[], :targets::text[], :details::text[]) AS u (id, target, details);
