-- The liveness controller's statements: state changes that no gateway records. None of them releases resources.
-- When a gateway has just died, the statistics know of no disconnected node. `coalesce` then keeps the planner from
-- expecting one such row, and from comparing each of thousands with each input row.

-- name: liveness.overdue
-- other: read; connected nodes whose gateway is lost, or that were silent for at least the shortest limit
SELECT s.node_id, s.gateway_id, s.session_id, s.session_epoch, to_ms(s.last_seen) AS last_seen_ms,
  s.heartbeat_interval_ms, to_ms(compute_now()) - to_ms(s.last_seen) AS last_seen_age_ms,
  CASE WHEN l.name IS NULL THEN 9223372036854775807
       WHEN l.expires_at < compute_now() THEN to_ms(compute_now()) - to_ms(l.expires_at) END AS lease_expired_ms
FROM node_sessions s LEFT JOIN leases l ON l.name = s.gateway_id
WHERE s.gateway_id IS NOT NULL AND s.node_id > :after
  -- A subquery runs once for the statement, instead of once for each session of a large fleet.
  AND (l.name IS NULL OR l.expires_at < (SELECT compute_now()) - ms(:lost_after_ms)
       OR s.last_seen < (SELECT compute_now()) - ms(:stale_after_ms))
ORDER BY s.node_id
LIMIT :page_size;

-- name: liveness.long_disconnected
-- other: read; nodes that have been disconnected for a long time
SELECT s.node_id, s.session_id, s.session_epoch, to_ms(compute_now()) - to_ms(n.state_changed_at) AS disconnected_age_ms
FROM nodes n JOIN node_sessions s ON s.node_id = n.node_id
WHERE n.state = 'disconnected' AND n.state_changed_at < compute_now() - ms(:unreachable_after_ms)
  AND coalesce(s.gateway_id IS NULL, false)
ORDER BY n.state_changed_at
LIMIT :page_size;

-- name: liveness.mark_disconnected
-- other: no gateway writes this; gateway, session, epoch and last_seen must still be as they were read
WITH input AS MATERIALIZED (
  SELECT u.* FROM unnest(:node_ids::text[], :gateway_ids::text[], :session_ids::text[], :session_epochs::bigint[],
    :last_seens_ms::bigint[], :reasons::text[], :outbox_ids::text[], :outbox_payloads::text[])
    AS u (node_id, gateway_id, session_id, session_epoch, last_seen_ms, reason, outbox_id, outbox_payload)
), locked AS MATERIALIZED (
  -- Skip nodes that were seen since, or that have another session.
  SELECT input.* FROM node_sessions s JOIN input ON input.node_id = s.node_id
  WHERE s.gateway_id = input.gateway_id AND s.session_id = input.session_id AND s.session_epoch = input.session_epoch
    AND to_ms(s.last_seen) = input.last_seen_ms
  ORDER BY s.node_id
  FOR NO KEY UPDATE OF s
), closed AS (
  UPDATE node_sessions s SET gateway_id = NULL, disconnected_at = compute_now()
  FROM locked WHERE s.node_id = locked.node_id
), nodes_locked AS MATERIALIZED (
  SELECT n.node_id, locked.reason FROM nodes n JOIN locked ON locked.node_id = n.node_id
  ORDER BY n.node_id
  FOR NO KEY UPDATE OF n
), disconnected AS (
  UPDATE nodes n SET state = 'disconnected', state_reason = nodes_locked.reason, state_changed_at = compute_now()
  FROM nodes_locked WHERE n.node_id = nodes_locked.node_id
), published AS (
  INSERT INTO outbox (id, type, node_id, payload)
  SELECT outbox_id, :event_type, node_id, outbox_payload::jsonb FROM locked ORDER BY outbox_id
)
SELECT node_id FROM locked;

-- name: liveness.mark_unreachable
-- other: these nodes have no session; the epoch excludes nodes that have connected since
WITH input AS MATERIALIZED (
  SELECT u.* FROM unnest(:node_ids::text[], :session_epochs::bigint[], :reasons::text[], :outbox_ids::text[],
    :outbox_payloads::text[]) AS u (node_id, session_epoch, reason, outbox_id, outbox_payload)
), locked AS MATERIALIZED (
  SELECT input.* FROM node_sessions s JOIN input ON input.node_id = s.node_id
  WHERE coalesce(s.gateway_id IS NULL, false) AND s.session_epoch = input.session_epoch
  ORDER BY s.node_id
  FOR NO KEY UPDATE OF s
), nodes_locked AS MATERIALIZED (
  SELECT n.node_id, n.role, locked.reason, locked.outbox_id, locked.outbox_payload
  FROM nodes n JOIN locked ON locked.node_id = n.node_id
  WHERE coalesce(n.state = 'disconnected', false)
  ORDER BY n.node_id
  FOR NO KEY UPDATE OF n
), marked AS (
  UPDATE nodes n SET state = 'unreachable', state_reason = nodes_locked.reason, state_changed_at = compute_now()
  FROM nodes_locked WHERE n.node_id = nodes_locked.node_id
), published AS (
  INSERT INTO outbox (id, type, node_id, payload)
  SELECT outbox_id, :event_type, node_id, outbox_payload::jsonb FROM nodes_locked
  WHERE role <> 'ramdisk' -- nobody expects it back
  ORDER BY outbox_id
)
SELECT node_id FROM nodes_locked;
