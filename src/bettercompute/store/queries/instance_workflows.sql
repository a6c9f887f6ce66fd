-- Workflows without a rollout, such as backups and moves. A row changes only under the locks of its subject and hosts.

-- name: instance_workflows.begin
-- other: under the host's lock; the unique index allows one running workflow for each subject
INSERT INTO workflows (workflow_id, type, subject, state, data, reason, message, started_at)
VALUES (:workflow_id, :type, :subject, :state::text, :data::text::jsonb, :reason, :message,
        CASE WHEN :state::text <> 'waiting' THEN compute_now() END)
ON CONFLICT (subject) WHERE state = 'running' DO NOTHING
RETURNING workflow_id, type, subject, state, data::text AS data, reason, message, to_ms(started_at) AS started_at_ms,
       to_ms(ended_at) AS ended_at_ms, restored, kept;

-- name: instance_workflows.update
-- other: under the locks of its hosts
UPDATE workflows
   SET state = :state::text, data = :data::text::jsonb, reason = :reason, message = :message,
       started_at = coalesce(started_at, CASE WHEN :state::text = 'running' THEN compute_now() END),
       ended_at = CASE WHEN :state::text NOT IN ('waiting', 'running') THEN coalesce(ended_at, compute_now()) END
 WHERE workflow_id = :workflow_id
RETURNING workflow_id, type, subject, state, data::text AS data, reason, message, to_ms(started_at) AS started_at_ms,
       to_ms(ended_at) AS ended_at_ms, restored, kept;

-- name: instance_workflows.get
-- other: read
SELECT workflow_id, type, subject, state, data::text AS data, reason, message, to_ms(started_at) AS started_at_ms,
       to_ms(ended_at) AS ended_at_ms, restored, kept
  FROM workflows WHERE workflow_id = :workflow_id AND rollout_id IS NULL;

-- name: instance_workflows.get_many
-- other: read
SELECT workflow_id, type, subject, state, data::text AS data, reason, message, to_ms(started_at) AS started_at_ms,
       to_ms(ended_at) AS ended_at_ms, restored, kept
  FROM workflows WHERE workflow_id = ANY (:workflow_ids::text[]) AND rollout_id IS NULL ORDER BY workflow_id;

-- name: instance_workflows.latest
-- other: read
SELECT DISTINCT ON (subject)
       workflow_id, type, subject, state, data::text AS data, reason, message, to_ms(started_at) AS started_at_ms,
       to_ms(ended_at) AS ended_at_ms, restored, kept
  FROM workflows WHERE rollout_id IS NULL AND subject = ANY (:subjects::text[]) AND (:type::text IS NULL OR type = :type)
 ORDER BY subject, state = 'running' DESC, ended_at DESC NULLS FIRST, workflow_id DESC;

-- name: instance_workflows.list_page
-- other: read
SELECT workflow_id, type, subject, state, data::text AS data, reason, message, to_ms(started_at) AS started_at_ms,
       to_ms(ended_at) AS ended_at_ms, restored, kept
  FROM workflows WHERE rollout_id IS NULL AND subject = :subject AND workflow_id < :before
 ORDER BY workflow_id DESC LIMIT :page_size;

-- name: instance_workflows.open
-- other: read by the controller; a newer release may have begun a type that this one does not know
SELECT w.workflow_id FROM workflows w
 WHERE w.rollout_id IS NULL AND w.ended_at IS NULL AND w.state = 'running' AND w.type = ANY (:types::text[])
   -- A reassignment that waits for an offline host costs no step.
   AND (SELECT u.until IS NULL FROM address_uses u WHERE u.use_id = (w.data ->> 'awaited_use_id')::bigint) IS NOT TRUE
   -- A whole fleet may be backed up at night. For hours, each of these backups only waits for its host.
   AND NOT EXISTS (
         SELECT FROM (SELECT workflow_id, command_id FROM store_files WHERE image IS NULL
                      UNION ALL SELECT workflow_id, command_id FROM backups WHERE result = '') f
           JOIN commands c ON c.id = f.command_id
           JOIN instances i ON i.instance_id = substr(w.subject, length('instance/') + 1)
          WHERE f.workflow_id = w.workflow_id
            AND w.type = 'backup' AND w.data ->> 'cancelled_by' = '' AND w.reason = ''
            AND NOT w.restored AND still_allowed(w.data ->> 'asked_by', NULL)
            AND c.kind NOT IN (SELECT kind FROM dispatch_pauses)
            AND (SELECT n.joined_at FROM nodes n WHERE n.node_id = c.node_id) <= w.started_at
            AND c.state < 5 AND c.attempt - c.busy_count <= 1 AND c.not_after + ms(c.timeout_ms) > compute_now()
            AND i.allocation_id = w.data ->> 'allocation_id' AND i.state NOT IN ('deleting', 'deleted', 'lost'))
 ORDER BY w.workflow_id;

-- name: instance_workflows.arriving
-- other: read under the host's lock; the migrations that have reserved capacity on a host with bookings, but no spec yet
SELECT w.subject
  FROM workflows w
 WHERE w.rollout_id IS NULL AND w.ended_at IS NULL AND w.state = 'running' AND w.type = 'move'
   AND EXISTS (SELECT FROM allocations WHERE node_id = :node_id AND booking_id IS NOT NULL AND state <> 'ended')
   AND EXISTS (SELECT FROM allocations a
                WHERE a.allocation_id = w.data ->> 'target_allocation_id' AND a.node_id = :node_id AND a.state <> 'ended'
                  AND NOT EXISTS (SELECT FROM instances i WHERE i.allocation_id = a.allocation_id) OFFSET 0);

-- name: instance_workflows.delete_ended
-- other: retention
DELETE FROM workflows WHERE workflow_id = ANY (ARRAY (
  SELECT workflow_id FROM workflows WHERE rollout_id IS NULL AND ended_at < compute_now() - ms(:older_than_ms)
   ORDER BY ended_at LIMIT :batch_size FOR UPDATE SKIP LOCKED))
RETURNING workflow_id;

-- name: instance_workflows.restores_since
-- other: read
SELECT lost_until FROM ledger_state WHERE lost_until >= at_ms(:since_ms)
UNION ALL SELECT until FROM lost_tail WHERE until >= at_ms(:since_ms);

-- name: instance_workflows.lock
-- other: after the locks of its hosts
SELECT workflow_id FROM workflows WHERE workflow_id = :workflow_id FOR NO KEY UPDATE;

-- name: instance_workflows.of_caller
-- other: read at a revocation
SELECT workflow_id, type, subject, state, data::text AS data, reason, message, to_ms(started_at) AS started_at_ms,
       to_ms(ended_at) AS ended_at_ms, restored, kept
  FROM workflows WHERE rollout_id IS NULL AND ended_at IS NULL AND data ->> 'asked_by' = :name ORDER BY workflow_id;

-- name: instance_workflows.set_kept
-- other: at a revocation; no step writes this column, so it needs no host's lock
UPDATE workflows SET kept = :kept
 WHERE rollout_id IS NULL AND ended_at IS NULL AND data ->> 'asked_by' = :name AND kept <> :kept;
