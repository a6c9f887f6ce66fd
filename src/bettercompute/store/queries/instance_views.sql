-- name: instance_views.horizon
-- other: read; every transaction before this one has ended
SELECT pg_snapshot_xmin(pg_current_snapshot())::text::bigint AS horizon;

-- name: instance_views.whole
-- other: read
SELECT i.instance_id, i.entry, steady_state(i.state, i.steady_since) AS state, i.reason, a.node_id
  FROM instances i JOIN allocations a ON a.allocation_id = i.allocation_id
 WHERE i.instance_id > :after AND i.state <> 'deleted' AND i.part_of IS NULL
   AND (:owner::text IS NULL OR i.owner = :owner)
 ORDER BY i.instance_id
 LIMIT :page_size;

-- name: instance_views.written_since
-- other: read; rows that were restored from another server may name transactions that are still to come
WITH written AS MATERIALIZED (
  SELECT instance_id, allocation_id, entry, owner, steady_state(state, steady_since) AS state, reason FROM instances
   WHERE written_in >= :horizon::bigint::text::xid8 AND written_in < pg_snapshot_xmax(pg_current_snapshot())
     AND part_of IS NULL)
SELECT i.instance_id, i.entry, i.state, i.reason, a.node_id
  FROM written i JOIN allocations a ON a.allocation_id = i.allocation_id
 WHERE i.instance_id > :after AND (:owner::text IS NULL OR i.owner = :owner)
 ORDER BY i.instance_id
 LIMIT :page_size;

-- name: instance_views.hosts_away
-- other: read; the hosts of an owner's instances that have no session
SELECT n.node_id, to_ms(coalesce(s.disconnected_at, s.last_seen, n.state_changed_at)) AS since_ms
  FROM nodes n JOIN node_sessions s ON s.node_id = n.node_id
 WHERE n.state <> 'connected' AND n.node_id IN (
         SELECT a.node_id FROM instances i JOIN allocations a ON a.allocation_id = i.allocation_id
          WHERE i.owner = :owner AND i.state <> 'deleted');

-- name: instance_views.pending_changes
-- other: read; `0` follows `/`, so the range holds the subjects of paid changes, and not a night's backups
SELECT w.workflow_id, w.type, w.subject, w.state, w.data::text AS data, w.reason, w.message,
       to_ms(w.started_at) AS started_at_ms, to_ms(w.ended_at) AS ended_at_ms, w.restored, w.kept, i.node_id
  FROM workflows w,
       LATERAL (SELECT a.node_id FROM instances i JOIN allocations a ON a.allocation_id = i.allocation_id
                 WHERE i.instance_id = substr(w.subject, length('order/') + 1)
                   AND (:owner::text IS NULL OR i.owner = :owner) LIMIT 1) i
 WHERE w.state = 'running' AND w.subject > 'order/' AND w.subject < 'order0';

-- name: instance_views.in_use
-- other: read; a node with GPUs and without a runtime is enabled only for bookings
SELECT EXISTS (SELECT FROM instances WHERE state <> 'deleted') OR EXISTS (
         SELECT FROM capacity c
          WHERE c.enabled AND ARRAY['bc.dev/cap.cdi'] <> ARRAY(
                  SELECT l.key::text COLLATE "default" FROM node_labels l
                   WHERE l.node_id = c.node_id AND l.source = 'system'
                     AND l.key IN ('bc.dev/cap.cdi', 'bc.dev/cap.tunnel.instance-dial'))) AS in_use;

-- name: instance_views.events
-- other: read, newest first
SELECT id, payload::text AS payload, to_ms(created_at) AS at_ms
  FROM outbox
 WHERE type = 'instance.changed' AND payload ->> 'instanceId' = :instance_id AND id < :before
UNION ALL
SELECT id, payload::text, to_ms(created_at)
  FROM outbox
 WHERE type = 'instance.settings-changed' AND payload ->> 'instanceId' = :instance_id AND id < :before
 ORDER BY id DESC
 LIMIT :page_size;
