-- Bookings and their allocations. An allocation changes only under the lock on its node's row of `capacity`.

-- name: bookings.insert
-- other: a new booking, or one that a node reports and a restored database has forgotten
INSERT INTO bookings (booking_id, owner, starts_at, ends_at, gpus, model, vcpus, memory_bytes, binding, selector, created_by)
VALUES (:booking_id, :owner, at_ms(:starts_at_ms), at_ms(:ends_at_ms), :gpus, :model, :vcpus, :memory_bytes, :binding,
        :selector, :created_by)
ON CONFLICT (booking_id) DO NOTHING
RETURNING booking_id;

-- name: bookings.get
-- other: read
SELECT booking_id, owner, to_ms(starts_at) AS starts_at_ms, to_ms(ends_at) AS ends_at_ms, gpus, model, vcpus,
       memory_bytes, binding, selector, state, to_ms(state_since) AS state_since_ms, to_ms(created_at) AS created_at_ms,
       created_by, to_ms(compute_now()) AS now_ms,
       to_ms(coalesce(booked_from, starts_at)) AS booked_from_ms, to_ms(greatest(booked_until, ends_at)) AS booked_until_ms
  FROM bookings WHERE booking_id = ANY (:booking_ids::text[])
 ORDER BY booking_id;

-- name: bookings.lock
-- other: the nodes of one booking take turns in adding up its state, which a later statement reads
SELECT booking_id FROM bookings WHERE booking_id = ANY (:booking_ids::text[]) ORDER BY booking_id FOR NO KEY UPDATE;

-- name: bookings.set_states
-- other: under the bookings' locks
WITH held AS MATERIALIZED (
  SELECT booking_id FROM bookings WHERE booking_id = ANY (:booking_ids::text[]) ORDER BY booking_id FOR NO KEY UPDATE)
UPDATE bookings b
   SET state = u.state, state_since = at_ms(u.state_since_ms),
       starts_at = at_ms(u.starts_at_ms), ends_at = at_ms(u.ends_at_ms),
       booked_from = CASE WHEN at_ms(u.starts_at_ms) < b.starts_at THEN coalesce(b.booked_from, b.starts_at)
                          ELSE b.booked_from END,
       booked_until = CASE WHEN at_ms(u.ends_at_ms) < b.ends_at THEN greatest(b.booked_until, b.ends_at)
                           ELSE b.booked_until END
  FROM held JOIN unnest(:booking_ids::text[], :states::text[], :state_since_ms::bigint[], :starts_at_ms::bigint[],
                        :ends_at_ms::bigint[])
            AS u (booking_id, state, state_since_ms, starts_at_ms, ends_at_ms) USING (booking_id)
 WHERE b.booking_id = held.booking_id;

-- name: bookings.choose
-- other: read; `g` sorts after every hexadecimal digit. A label scope must cover all nodes that the booking has not left
SELECT b.booking_id
  FROM bookings b
 WHERE b.booking_id > :after AND b.booking_id >= :beginning AND b.booking_id < :beginning || 'g'
   AND (:with_ended::boolean OR b.state <> 'ended' OR b.ends_at > compute_now())
   AND (:owner::text IS NULL OR b.owner = :owner)
   AND (:state::text IS NULL OR b.state = :state)
   AND (:from_ms::bigint IS NULL OR b.ends_at > at_ms(:from_ms))
   AND (:until_ms::bigint IS NULL OR b.starts_at < at_ms(:until_ms))
   AND (:node_id::text IS NULL OR :node_id = ANY (ARRAY (
         SELECT a.node_id FROM allocations a
          WHERE a.booking_id = b.booking_id AND (a.replaced_by IS NULL OR a.state <> 'ended'))))
   AND (cardinality(:keys::text[]) = 0 OR NOT EXISTS (
         SELECT FROM allocations a
          WHERE a.booking_id = b.booking_id AND a.replaced_by IS NULL AND {outside_scope a.node_id}))
 ORDER BY b.booking_id
 LIMIT :page_size;

-- name: bookings.allocations
-- other: read; by their own ids, or by those of their bookings
SELECT a.allocation_id, a.booking_id, a.node_id, b.owner, b.binding, b.vcpus, b.memory_bytes, b.model,
       to_ms(a.starts_at) AS starts_at_ms, to_ms(a.ends_at) AS ends_at_ms, a.state AS stage, a.assignment AS entry,
       a.reported, a.reason, a.message, a.risk, a.replaced_by, d.device_ids, d.parent_ids, d.held,
       to_ms(a.handed_over_at) AS handed_over_at_ms, a.outages::text AS outages, a.waited_for
  FROM (SELECT * FROM allocations WHERE allocation_id = ANY (:allocation_ids::text[])
        UNION ALL
        SELECT * FROM allocations WHERE booking_id = ANY (:booking_ids::text[])) a
  JOIN bookings b ON b.booking_id = a.booking_id
 CROSS JOIN LATERAL (
       SELECT array_agg(device_id ORDER BY device_id) AS device_ids,
              array_agg(parent_id ORDER BY device_id) AS parent_ids,
              array_agg(device_id) FILTER (WHERE active) AS held
         FROM allocation_devices WHERE allocation_id = a.allocation_id) d
 ORDER BY a.node_id, a.allocation_id;

-- name: bookings.of_node
-- other: read under the node's lock; an allocation that has begun counts also if the clock has gone back
SELECT ARRAY (SELECT allocation_id FROM allocations
               WHERE node_id = :node_id AND booking_id IS NOT NULL AND state <> 'ended'
                 AND (state <> 'booked' OR :ahead_ms::bigint IS NULL OR c.disabled_gpus <> '{}'
                      OR starts_at <= compute_now() + ms(:ahead_ms))
              UNION
              SELECT allocation_id FROM allocations WHERE node_id = :node_id AND risk <> ''
              UNION
              SELECT allocation_id FROM allocations
               WHERE allocation_id = ANY (:reported_ids::text[]) AND node_id = :node_id AND booking_id IS NOT NULL)
         AS allocation_ids,
       ARRAY (SELECT allocation_id FROM allocations
               WHERE allocation_id = ANY (:reported_ids::text[]) AND (node_id <> :node_id OR booking_id IS NULL))
         AS foreign_ids,
       ARRAY (SELECT d.device_id FROM allocation_devices d JOIN allocations a USING (allocation_id)
               WHERE d.node_id = :node_id AND d.active AND a.booking_id IS NULL) AS passed_through,
       CASE WHEN n.state = 'connected' THEN s.session_id END AS session_id,
       n.state = 'unreachable' OR n.state = 'disconnected' AND n.state_changed_at <= compute_now() - ms(:away_ms)
         AS is_long_away,
       to_ms(coalesce(s.disconnected_at, s.last_seen, n.state_changed_at)) AS away_since_ms,
       c.disabled_gpus::text AS disabled, c.cleared_faults::text AS cleared_ms,
       coalesce(c.enabled, false) AS is_enabled
  FROM nodes n JOIN node_sessions s ON s.node_id = n.node_id
  LEFT JOIN capacity c ON c.node_id = :node_id
 WHERE n.node_id = :node_id;

-- name: bookings.set_allocations
-- other: under their nodes' locks
UPDATE allocations a
   SET starts_at = at_ms(u.starts_at_ms), ends_at = at_ms(u.ends_at_ms), state = u.stage,
       ended_at = CASE WHEN u.stage = 'ended' THEN coalesce(a.ended_at, compute_now()) END,
       assignment = nullif(u.entry, ''), reported = u.reported, reason = u.reason, message = u.message, risk = u.risk,
       replaced_by = nullif(u.replaced_by, ''), waited_for = u.waited_for,
       handed_over_at = at_ms(nullif(u.handed_over_at_ms, 0)), outages = u.outages::jsonb
  FROM unnest(:allocation_id::text[], :starts_at_ms::bigint[], :ends_at_ms::bigint[], :stage::text[],
              :reported::smallint[], :reason::text[], :message::text[], :risk::text[], :waited_for::text[],
              :entry::bytea[], :replaced_by::text[], :handed_over_at_ms::bigint[], :outages::text[])
       AS u (allocation_id, starts_at_ms, ends_at_ms, stage, reported, reason, message, risk, waited_for, entry,
             replaced_by, handed_over_at_ms, outages)
 WHERE a.allocation_id = u.allocation_id;

-- name: bookings.set_held
-- other: under their nodes' locks
UPDATE allocation_devices d SET active = :active
  FROM unnest(:allocation_ids::text[], :device_ids::text[]) AS u (allocation_id, device_id)
 WHERE d.allocation_id = u.allocation_id AND d.device_id = u.device_id AND d.active <> :active;

-- name: bookings.due
-- other: read by the controller each second. An allocation that waits has a reason, and its node's next report marks it
SELECT node_id FROM allocations
 WHERE state = 'booked' AND starts_at <= compute_now() AND (reason = '' OR ends_at <= compute_now())
UNION
SELECT node_id FROM allocations WHERE state = 'active' AND ends_at IS NOT NULL AND ends_at <= compute_now()
UNION
SELECT n.node_id COLLATE "C" FROM nodes n
 WHERE n.state IN ('disconnected', 'unreachable')
   AND (n.state = 'unreachable' OR n.state_changed_at <= compute_now() - ms(:away_ms))
   AND EXISTS (SELECT FROM allocations a
                WHERE a.node_id = n.node_id COLLATE "C" AND a.booking_id IS NOT NULL AND a.state <> 'ended'
                  AND a.starts_at <= compute_now() + ms(:ahead_ms)
                  AND CASE WHEN a.state = 'ending' THEN a.reason ELSE a.risk END <> 'node-away')
UNION
SELECT a.node_id FROM allocations a JOIN nodes n ON n.node_id = a.node_id
 WHERE a.risk = 'node-away' AND n.state = 'connected';

-- name: bookings.delete_ended
-- other: retention; allocations go with their booking, and so do a cluster and the seed of its SSH keys
WITH locked AS MATERIALIZED (
  SELECT b.booking_id FROM bookings b
   WHERE b.state = 'ended' AND b.ends_at < compute_now() - ms(:older_than_ms)
     AND NOT EXISTS (SELECT FROM allocations a WHERE a.booking_id = b.booking_id AND a.state <> 'ended')
   ORDER BY b.ends_at LIMIT :batch_size
   FOR UPDATE SKIP LOCKED
), seeds AS (
  DELETE FROM secrets WHERE name = ANY (ARRAY (SELECT 'system.cluster.' || booking_id FROM locked)))
DELETE FROM bookings b WHERE b.booking_id = ANY (ARRAY (SELECT booking_id FROM locked))
RETURNING b.booking_id;

-- name: bookings.deliveries
-- other: read; the allocations that were booked for some of a time, with their devices
SELECT a.allocation_id, b.owner, to_ms(a.starts_at) AS starts_at_ms, to_ms(a.ends_at) AS ends_at_ms, a.reported,
       to_ms(a.handed_over_at) AS handed_over_at_ms, a.outages::text AS outages, d.device_ids, d.models,
       CASE WHEN a.handed_over_at IS NULL THEN a.assignment END AS entry
  FROM (SELECT a.* FROM allocations a JOIN bookings b USING (booking_id)
         WHERE a.allocation_id > :after AND a.starts_at < at_ms(:until_ms::bigint) AND a.ends_at > at_ms(:from_ms::bigint)
           AND b.ends_at > at_ms(:from_ms::bigint) AND (:owner::text IS NULL OR b.owner = :owner)
           AND NOT {outside_scope a.node_id}
         ORDER BY a.allocation_id LIMIT :page_size) a
  JOIN bookings b USING (booking_id)
 CROSS JOIN LATERAL (
       SELECT array_agg(device_id) AS device_ids, array_agg(coalesce(nullif(model, ''), b.model)) AS models
         FROM allocation_devices WHERE allocation_id = a.allocation_id) d
 ORDER BY a.allocation_id;

-- name: bookings.span
-- other: read; the time in which anything can have been delivered
SELECT to_ms(coalesce(min(starts_at), compute_now())) AS from_ms, to_ms(compute_now()) AS until_ms
  FROM bookings WHERE :owner::text IS NULL OR owner = :owner;
