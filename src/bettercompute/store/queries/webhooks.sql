-- Webhooks and their cursors over `outbox`. The table has a few dozen rows at most.

-- name: webhooks.lock
-- other: serializes additions, so that the limit holds
LOCK TABLE webhooks IN SHARE ROW EXCLUSIVE MODE;

-- name: webhooks.insert
-- other: by an administrator, under the table's lock
INSERT INTO webhooks (webhook_id, name, origin, events, format, created_by, editors, position)
SELECT :webhook_id, :name, :origin, :events::text[], :format, :created_by::text, ARRAY[:created_by::text], last_position
  FROM outbox_publisher;

-- name: webhooks.list
-- other: read; all of them, or the one with a name
SELECT w.webhook_id, w.name, w.origin, w.events, w.format, w.paused_reason, w.revision, w.created_by, w.position,
       w.delivered, w.failed_position, w.error, w.attempts, w.gap_after, w.gap_first_position,
       to_ms(w.created_at) AS created_at_ms, to_ms(w.secret_created_at) AS secret_created_at_ms,
       to_ms(w.delivered_at) AS delivered_at_ms, to_ms(w.failing_since) AS failing_since_ms,
       to_ms(w.next_attempt_at) AS next_attempt_at_ms, to_ms(w.gap_at) AS gap_at_ms, to_ms(compute_now()) AS now_ms,
       (SELECT to_ms(o.created_at) FROM outbox o WHERE o.position > w.position ORDER BY o.position LIMIT 1)
         AS waiting_since_ms
  FROM webhooks w
 WHERE :name::text IS NULL OR w.name = :name
 ORDER BY w.name;

-- name: webhooks.revise
-- other: by an administrator; it locks the row for the rest of the change
UPDATE webhooks
   SET revision = revision + 1, editors = array_append(array_remove(editors, :editor::text), :editor::text),
       next_attempt_at = CASE WHEN attempts > 0 THEN compute_now() END
 WHERE name = :name
RETURNING webhook_id;

-- name: webhooks.change
-- other: after webhooks.revise; NULL keeps a column
UPDATE webhooks
   SET origin = coalesce(:origin, origin), events = coalesce(:events::text[], events),
       format = coalesce(:format, format),
       paused_reason = CASE :paused::boolean WHEN true THEN :paused_reason WHEN false THEN NULL ELSE paused_reason END
 WHERE webhook_id = :webhook_id;

-- name: webhooks.move
-- other: after webhooks.revise
UPDATE webhooks
   SET position = :position, failed_position = NULL, error = NULL, attempts = 0, failing_since = NULL,
       next_attempt_at = NULL
 WHERE webhook_id = :webhook_id;

-- name: webhooks.note_new_secret
-- other: after webhooks.revise
UPDATE webhooks SET secret_created_at = compute_now() WHERE webhook_id = :webhook_id;

-- name: webhooks.retry_now
-- other: the receiver has accepted a test
UPDATE webhooks SET revision = revision + 1, next_attempt_at = compute_now()
 WHERE webhook_id = :webhook_id AND attempts > 0;

-- name: webhooks.pause_all
-- other: after a restore, while no process is connected
UPDATE webhooks SET paused_reason = :paused_reason WHERE paused_reason IS NULL;

-- name: webhooks.pause_edited_by
-- other: in the transaction that revokes the editor
WITH locked AS MATERIALIZED (
  SELECT webhook_id FROM webhooks WHERE :editor::text = ANY (editors) ORDER BY webhook_id FOR NO KEY UPDATE
)
UPDATE webhooks w SET paused_reason = :paused_reason, revision = revision + 1
  FROM locked WHERE w.webhook_id = locked.webhook_id
RETURNING w.name;

-- name: webhooks.delete
-- other: by an administrator
DELETE FROM webhooks WHERE name = :name RETURNING webhook_id;

-- name: webhooks.next_events
-- other: read; one statement, so that the bounds and the events are of one moment. The span limits the cost of a filter
SELECT stream.first_position, stream.last_position, e.id, e.type, e.node_id, e.payload::text AS payload,
       to_ms(e.created_at) AS created_at_ms, e.position
  FROM (SELECT coalesce((SELECT min(position) FROM outbox), last_position + 1) AS first_position, last_position
          FROM outbox_publisher) stream
  LEFT JOIN (SELECT id, type, node_id, payload, created_at, position FROM outbox
              WHERE position > :after::bigint AND position <= :until::bigint AND type LIKE ANY (:patterns::text[])
              ORDER BY position LIMIT :page_size) e ON true
 ORDER BY e.position;

-- name: webhooks.record_progress
-- other: by the sender, only if nobody has moved the cursor since it was read
UPDATE webhooks
   SET position = :position, delivered = delivered + :delivered::bigint,
       delivered_at = CASE WHEN :delivered::bigint > 0 THEN compute_now() ELSE delivered_at END,
       failed_position = :failed_position, error = :error, attempts = :attempts::integer,
       failing_since = CASE WHEN :attempts::integer > 0 THEN coalesce(failing_since, compute_now()) END,
       next_attempt_at = compute_now() + ms(:pause_ms)
 WHERE webhook_id = :webhook_id AND position = :stored_position
RETURNING webhook_id;

-- name: webhooks.record_gap
-- other: by the sender
UPDATE webhooks SET gap_after = :after, gap_first_position = :first_position, gap_at = compute_now()
 WHERE webhook_id = :webhook_id;
