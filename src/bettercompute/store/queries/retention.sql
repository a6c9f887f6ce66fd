-- Deletion of old rows, in small batches.

-- name: retention.commands
-- other: retention of finished commands
WITH old AS MATERIALIZED (
  SELECT c.id FROM commands c
  WHERE c.finished_at < compute_now() - ms(:older_than_ms)
  ORDER BY c.finished_at LIMIT :batch_size
), locked AS MATERIALIZED (
  SELECT c.id FROM commands c WHERE c.id = ANY (ARRAY (SELECT id FROM old))
  ORDER BY c.id
  FOR UPDATE SKIP LOCKED
), output AS (
  DELETE FROM command_output o USING locked WHERE o.command_id = locked.id
)
DELETE FROM commands c WHERE c.id = ANY (ARRAY (SELECT id FROM locked))
RETURNING c.id;

-- name: retention.output_pieces
-- other: retention of pieces of output that came after their download had given up; one that is missed goes with the commands
WITH recent AS MATERIALIZED (
  SELECT c.id FROM commands c
  WHERE c.finished_at BETWEEN compute_now() - interval '15 minutes' AND compute_now() - interval '2 minutes'
    AND c.kind = 'script.output'
  ORDER BY c.finished_at LIMIT :batch_size
), locked AS MATERIALIZED (
  SELECT c.id FROM commands c WHERE c.id = ANY (ARRAY (SELECT id FROM recent))
  ORDER BY c.id
  FOR UPDATE SKIP LOCKED
)
DELETE FROM commands c WHERE c.id = ANY (ARRAY (SELECT id FROM locked))
RETURNING c.id;

-- name: retention.approvals
-- other: retention; an approval is kept as long as any command of its batch
WITH ended AS MATERIALIZED (
  SELECT a.batch_id FROM approval_batches a
  WHERE a.not_after < compute_now() - ms(:older_than_ms)
    AND NOT EXISTS (SELECT FROM commands c WHERE c.batch_id = a.batch_id)
  ORDER BY a.not_after LIMIT :batch_size
), locked AS MATERIALIZED (
  SELECT a.batch_id FROM approval_batches a WHERE a.batch_id = ANY (ARRAY (SELECT batch_id FROM ended))
  ORDER BY a.batch_id
  FOR UPDATE SKIP LOCKED
)
DELETE FROM approval_batches a USING locked WHERE a.batch_id = locked.batch_id
RETURNING a.batch_id;

-- name: retention.rollout_workflows
-- other: retention; deleting a rollout would otherwise delete the rows of the whole fleet in one statement
WITH locked AS MATERIALIZED (
  SELECT w.workflow_id
  FROM (SELECT rollout_id FROM rollouts WHERE ended_at < compute_now() - ms(:older_than_ms) ORDER BY ended_at) r
  CROSS JOIN LATERAL (
    SELECT o.workflow_id FROM workflows o WHERE o.rollout_id = r.rollout_id
    ORDER BY o.subject LIMIT :batch_size
    FOR UPDATE SKIP LOCKED) w
  LIMIT :batch_size
)
DELETE FROM workflows w WHERE w.workflow_id = ANY (ARRAY (SELECT workflow_id FROM locked))
RETURNING w.workflow_id;

-- name: retention.certificates
-- other: retention; a certificate that expired long ago proves nothing
WITH expired AS MATERIALIZED (
  SELECT c.serial FROM node_certs c
  WHERE c.not_after < compute_now() - ms(:older_than_ms)
  ORDER BY c.not_after LIMIT :batch_size
), locked AS MATERIALIZED (
  SELECT c.serial FROM node_certs c WHERE c.serial = ANY (ARRAY (SELECT serial FROM expired))
  ORDER BY c.serial
  FOR UPDATE OF c SKIP LOCKED
)
DELETE FROM node_certs c WHERE c.serial = ANY (ARRAY (SELECT serial FROM locked))
RETURNING c.serial;

-- name: retention.join_tokens
-- other: retention of tokens that are expired, used or not
WITH expired AS MATERIALIZED (
  SELECT t.token_id FROM join_tokens t
  WHERE t.expires_at < compute_now() - ms(:older_than_ms)
  ORDER BY t.expires_at LIMIT :batch_size
), locked AS MATERIALIZED (
  SELECT t.token_id FROM join_tokens t WHERE t.token_id = ANY (ARRAY (SELECT token_id FROM expired))
  ORDER BY t.token_id
  FOR UPDATE SKIP LOCKED
)
DELETE FROM join_tokens t USING locked WHERE t.token_id = locked.token_id
RETURNING t.token_id;

-- name: retention.outbox
-- other: retention of published events, from the first position, because positions rise with age
WITH first AS MATERIALIZED (
  SELECT o.id, o.position, o.created_at FROM outbox o WHERE o.position > 0 ORDER BY o.position LIMIT :batch_size
), kept AS MATERIALIZED (
  -- Readers notice a gap only at the beginning, so an event that committed late waits for the younger ones before it.
  -- One that a wrong clock has dated in the future holds up nothing.
  SELECT min(position) AS position FROM first
  WHERE created_at BETWEEN compute_now() - ms(:older_than_ms) AND compute_now()
), locked AS MATERIALIZED (
  SELECT o.id FROM outbox o
  WHERE o.id = ANY (ARRAY (SELECT id FROM first, kept WHERE created_at < compute_now() - ms(:older_than_ms)
                              AND (kept.position IS NULL OR first.position < kept.position)))
  ORDER BY o.id
  FOR UPDATE SKIP LOCKED
)
DELETE FROM outbox o WHERE o.id = ANY (ARRAY (SELECT id FROM locked))
RETURNING o.id;

-- name: retention.events
-- other: retention; the ack in node_sessions keeps the journal's position
WITH locked AS MATERIALIZED (
  SELECT e.ctid AS place FROM node_events e
  WHERE e.received_at < compute_now() - ms(:older_than_ms)
  ORDER BY e.received_at LIMIT :batch_size
  FOR UPDATE SKIP LOCKED
)
-- A locked row does not move, so its ctid stays valid, and no second index is needed.
DELETE FROM node_events e WHERE e.ctid = ANY (ARRAY (SELECT place FROM locked))
RETURNING e.seq;

-- name: retention.event_gaps
-- other: retention; a node has few gaps
WITH locked AS MATERIALIZED (
  SELECT g.ctid AS place FROM node_event_gaps g
  WHERE g.noticed_at < compute_now() - ms(:older_than_ms)
  ORDER BY g.noticed_at
  LIMIT :batch_size
  FOR UPDATE SKIP LOCKED
)
DELETE FROM node_event_gaps g WHERE g.ctid = ANY (ARRAY (SELECT place FROM locked))
RETURNING g.first_seq;

-- name: retention.tunnels
-- other: retention of ended and lost tunnels
WITH locked AS MATERIALIZED (
  SELECT t.tunnel_id FROM tunnels t
  WHERE t.started_at < compute_now() - ms(:older_than_ms) AND t.alive_at < compute_now() - ms(:older_than_ms)
  ORDER BY t.started_at LIMIT :batch_size
  FOR UPDATE SKIP LOCKED
)
DELETE FROM tunnels t WHERE t.tunnel_id = ANY (ARRAY (SELECT tunnel_id FROM locked))
RETURNING t.tunnel_id;
