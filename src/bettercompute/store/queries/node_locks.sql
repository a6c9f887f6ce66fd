-- Lock, revoke and forget nodes. All writes run under the lock of nodes.lock_session.

-- name: node_locks.lock
-- other: an operator's request; a second lock replaces the first
WITH chosen AS (SELECT node_id FROM nodes WHERE node_id = ANY (:node_ids::text[]) ORDER BY node_id FOR NO KEY UPDATE)
UPDATE nodes n
   SET locked_at = compute_now(), locked_until = compute_now() + ms(:ttl_ms::bigint), locked_by = :locked_by,
       lock_reason = :reason, standing_changed_at = compute_now()
  FROM chosen WHERE n.node_id = chosen.node_id;

-- name: node_locks.unlock
-- other: an operator's request; also clears an expired lock, and returns whether the lock was still in force
WITH held AS (
  SELECT node_id, locked_until IS NULL OR locked_until > compute_now() AS holds
    FROM nodes WHERE node_id = ANY (:node_ids::text[]) AND locked_at IS NOT NULL ORDER BY node_id FOR NO KEY UPDATE)
UPDATE nodes n
   SET locked_at = NULL, locked_until = NULL, locked_by = NULL, lock_reason = NULL, standing_changed_at = compute_now()
  FROM held WHERE n.node_id = held.node_id
RETURNING held.node_id, held.holds;

-- name: node_locks.revoke
-- other: an operator's request; another statement revokes the certificates
UPDATE nodes
   SET revoked_at = compute_now(), revoked_by = :revoked_by, revoked_reason = :reason, standing_changed_at = compute_now()
 WHERE node_id = :node_id
RETURNING identity_generation;

-- name: node_locks.changed_since
-- other: read by every gateway; locks, revocations and their removal
SELECT node_id, locked_by, lock_reason, to_ms(locked_until) AS locked_until_ms, revoked_by, revoked_reason,
       to_ms(standing_changed_at) AS changed_at_ms,
       locked_at IS NOT NULL AND (locked_until IS NULL OR locked_until > compute_now()) AS locked
  FROM nodes WHERE standing_changed_at >= at_ms(:since_ms)
 ORDER BY standing_changed_at;

-- name: node_locks.barred
-- other: read completely by every gateway once a minute
SELECT node_id, locked_by, lock_reason, to_ms(locked_until) AS locked_until_ms, revoked_by, revoked_reason,
       to_ms(standing_changed_at) AS changed_at_ms,
       locked_at IS NOT NULL AND (locked_until IS NULL OR locked_until > compute_now()) AS locked
  FROM nodes WHERE locked_at IS NOT NULL OR revoked_at IS NOT NULL
 ORDER BY node_id;

-- name: node_locks.in_force
-- other: read
SELECT node_id, locked_by, lock_reason, to_ms(locked_until) AS locked_until_ms
  FROM nodes
 WHERE node_id = ANY (:node_ids::text[]) AND locked_at IS NOT NULL
   AND (locked_until IS NULL OR locked_until > compute_now())
 ORDER BY node_id;

-- name: node_locks.lock_node
-- other: locks the node before its commands, to keep the lock order
SELECT n.node_id, n.identity_generation, s.gateway_id
  FROM nodes n JOIN node_sessions s ON s.node_id = n.node_id
 WHERE n.node_id = :node_id FOR UPDATE OF n;

-- name: node_locks.end_commands
-- other: ends commands after an operator's request, in batches
WITH waiting AS MATERIALIZED (
  SELECT c.id FROM commands c
   WHERE c.node_id = :node_id AND c.state = ANY (:states::smallint[])
   ORDER BY c.id LIMIT :batch
   FOR NO KEY UPDATE OF c
), ended AS (
  UPDATE commands c
     SET state = CASE WHEN c.state = 1 THEN 7 ELSE 6 END, finished_at = compute_now(), reason = :reason,
         message = CASE WHEN c.state = 1 THEN :pending_message ELSE :in_flight_message END, held_back = false
    FROM waiting WHERE c.id = waiting.id
  RETURNING c.id, c.node_id, c.kind, c.state, c.reason, c.batch_id
), published AS (
  INSERT INTO outbox (id, type, node_id, payload)
  SELECT numbered.outbox_id, :event_type, e.node_id,
    jsonb_build_object('commandId', e.id, 'kind', e.kind, 'state', e.state, 'reason', e.reason, 'batchId', e.batch_id)
  FROM (SELECT *, row_number() OVER (ORDER BY id) AS n FROM ended) e
  JOIN unnest(:outbox_ids::text[]) WITH ORDINALITY AS numbered (outbox_id, n) ON numbered.n = e.n
  ORDER BY numbered.outbox_id
)
SELECT id AS command_id, state FROM ended;

-- name: node_locks.forget
-- other: deletes the node and its dependent rows; locked by node_locks.lock_node
DELETE FROM nodes WHERE node_id = :node_id;

-- name: node_locks.notify
-- other: a hint for the gateways
SELECT pg_notify(:channel, payload) FROM unnest(:payloads::text[]) AS payload;
