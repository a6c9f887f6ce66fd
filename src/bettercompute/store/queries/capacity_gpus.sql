-- GPUs over time: who has or has booked which. Rows change only under the lock of their node's row in `capacity`.

-- name: capacity_gpus.inventories
-- other: read; for nodes that have stated no devices, what tells an old daemon and its GPUs
SELECT n.node_id, t.attested_body, s.body
  FROM unnest(:node_ids::text[], :are_booked::boolean[]) AS n (node_id, is_booked)
  LEFT JOIN inventory_sections s ON s.node_id = n.node_id AND s.section = 'gpus'
  LEFT JOIN node_status t ON t.node_id = n.node_id
 WHERE n.is_booked OR octet_length(s.body) > 0;

-- name: capacity_gpus.holders
-- other: read; an instance's device counts even where a restored database has given it to another holder too
-- A booking whose time has come counts for the devices that it waits for. Of a device's rows, the last one holds.
SELECT d.node_id, d.device_id, d.parent_id, d.allocation_id, a.booking_id, NULL AS instance_id,
       false AS is_overdue, 0 AS precedence
  FROM allocations a JOIN allocation_devices d USING (allocation_id)
 WHERE a.node_id = ANY (:node_ids::text[]) AND a.booking_id IS NOT NULL AND a.state = 'booked'
   AND a.starts_at <= compute_now() AND a.ends_at > compute_now()
 UNION ALL
SELECT d.node_id, d.device_id, d.parent_id, d.allocation_id, a.booking_id, NULL,
       a.state = 'ending' OR a.ends_at <= compute_now(), 1
  FROM allocation_devices d JOIN allocations a USING (allocation_id)
 WHERE d.node_id = ANY (:node_ids::text[]) AND d.active AND a.booking_id IS NOT NULL
 UNION ALL
SELECT d.node_id, d.device_id, d.parent_id, d.allocation_id, NULL,
       (SELECT i.instance_id FROM instances i WHERE i.allocation_id = d.allocation_id), false, 2
  FROM allocations a JOIN allocation_devices d USING (allocation_id)
 WHERE a.node_id = ANY (:node_ids::text[]) AND a.booking_id IS NULL AND a.state <> 'ended'
 ORDER BY precedence, booking_id;

-- name: capacity_gpus.sold
-- other: read; a booking that is ending has only the devices that its node has not released
SELECT a.node_id,
       coalesce(string_agg(DISTINCT
         CASE WHEN a.state = 'ending' AND a.booking_id IS NOT NULL
              THEN (SELECT string_agg(d.device_id || ' ' || d.parent_id, ',') FROM allocation_devices d
                     WHERE d.allocation_id = a.allocation_id AND d.active)
              ELSE a.device_list END, ','), '') AS device_list
  FROM allocations a
 WHERE a.node_id = ANY (:node_ids::text[]) AND a.state <> 'ended' AND (:with_ending OR a.state <> 'ending')
   AND a.device_list <> ''
 GROUP BY a.node_id;

-- name: capacity_gpus.holds
-- other: read
SELECT a.node_id, to_ms(a.starts_at) AS starts_at_ms, to_ms(a.ends_at) AS ends_at_ms, a.vcpus, a.memory_bytes,
       a.whole_node, a.device_list
  FROM allocations a
 WHERE a.node_id = ANY (:node_ids::text[]) AND a.booking_id IS NOT NULL AND a.state <> 'ended'
   AND a.starts_at < at_ms(:until_ms::bigint) AND a.ends_at > at_ms(:from_ms::bigint);

-- name: capacity_gpus.insert_booked
-- other: under the locks
WITH named AS (
  UPDATE bookings SET model = :model, gpus = :gpus WHERE booking_id = :booking_id AND (model, gpus) <> (:model, :gpus))
INSERT INTO allocations
       (allocation_id, node_id, state, vcpus, memory_bytes, disk_bytes, booking_id, starts_at, ends_at, whole_node)
SELECT given.allocation_id, given.node_id, 'booked', :vcpus, :memory_bytes, 0, :booking_id,
       at_ms(:starts_at_ms::bigint), at_ms(:ends_at_ms::bigint), :whole_node
  FROM unnest(:allocation_ids::text[], :node_ids::text[]) AS given (allocation_id, node_id);

-- name: capacity_gpus.adopt_booked
-- other: under the lock; an allocation never changes its node or its booking
INSERT INTO allocations AS a
       (allocation_id, node_id, state, vcpus, memory_bytes, disk_bytes, booking_id, starts_at, ends_at, whole_node)
VALUES (:allocation_id, :node_id, :state, :vcpus, :memory_bytes, 0, :booking_id,
        at_ms(:starts_at_ms::bigint), at_ms(:ends_at_ms::bigint), :whole_node)
ON CONFLICT (allocation_id) DO UPDATE SET starts_at = excluded.starts_at, ends_at = excluded.ends_at
 WHERE a.node_id = excluded.node_id AND a.booking_id = excluded.booking_id
RETURNING allocation_id;

-- name: capacity_gpus.put_devices
-- other: under the lock; a device that another holds is not taken from it. Ids have neither spaces nor commas
WITH given AS (
  SELECT * FROM unnest(:allocation_ids::text[], :device_ids::text[], :parent_ids::text[], :models::text[])
                AS given (allocation_id, device_id, parent_id, model)
), listed AS (
  UPDATE allocations a SET device_list = its.device_list
    FROM (SELECT allocation_id, string_agg(device_id || ' ' || parent_id, ',') AS device_list
            FROM given GROUP BY allocation_id) its
   WHERE a.allocation_id = its.allocation_id AND a.device_list = '')
INSERT INTO allocation_devices AS d (allocation_id, node_id, device_id, parent_id, model, active)
SELECT a.allocation_id, a.node_id, given.device_id, given.parent_id, given.model,
       :take AND a.state <> 'ended' AND NOT EXISTS (
         SELECT FROM allocation_devices o WHERE o.node_id = a.node_id AND o.device_id = given.device_id AND o.active)
  FROM given JOIN allocations a ON a.allocation_id = given.allocation_id
ON CONFLICT (allocation_id, device_id) DO UPDATE SET active = true WHERE excluded.active;

-- name: capacity_gpus.release
-- other: under the lock
UPDATE allocation_devices d SET active = false
  FROM allocations a
 WHERE a.allocation_id = :allocation_id AND a.state = 'ended' AND d.allocation_id = a.allocation_id AND d.active;

-- name: capacity_gpus.take_for_instances
-- other: under the lock; for an instance that has come back, or whose device another holder had
UPDATE allocation_devices d SET active = true
  FROM (SELECT min(w.allocation_id) AS allocation_id, w.device_id
          FROM allocations a JOIN allocation_devices w USING (allocation_id)
         WHERE a.node_id = :node_id AND a.booking_id IS NULL AND a.state <> 'ended' AND NOT w.active
           AND NOT EXISTS (
                 SELECT FROM allocation_devices o WHERE o.node_id = :node_id AND o.device_id = w.device_id AND o.active)
         GROUP BY w.device_id) free
 WHERE d.allocation_id = free.allocation_id AND d.device_id = free.device_id;

-- name: capacity_gpus.room
-- other: read under the lock
SELECT room FROM capacity WHERE node_id = :node_id;

-- name: capacity_gpus.rooms
-- other: read
SELECT room FROM capacity WHERE room IS NOT NULL;

-- name: capacity_gpus.billed_models
-- other: read; a plan includes its GPUs
SELECT DISTINCT item FROM intervals WHERE until IS NULL AND kind = 'gpu' AND plan_version = 0;

-- name: capacity_gpus.models_by_billed_name
-- other: read
SELECT m.item, array_agg(DISTINCT d.model) AS models
  FROM intervals m JOIN instances i ON i.instance_id = m.resource_id
  JOIN allocation_devices d ON d.allocation_id = i.allocation_id
 WHERE m.until IS NULL AND m.kind = 'gpu' AND m.plan_version = 0
 GROUP BY m.item;

-- name: capacity_gpus.booked_models
-- other: read
SELECT DISTINCT model FROM bookings WHERE ends_at > compute_now();

-- name: capacity_gpus.booking_billing
-- other: read under the locks of these allocations; the names are those of the whole booking, with its ended allocations
SELECT to_ms(b.created_at) AS made_at_ms, array_agg(a.allocation_id) AS allocation_ids,
       ARRAY (SELECT DISTINCT d.model FROM allocations o JOIN allocation_devices d USING (allocation_id)
               WHERE o.booking_id = b.booking_id) AS billed_names
  FROM allocations a JOIN bookings b ON b.booking_id = a.booking_id
 WHERE a.allocation_id = ANY (:allocation_ids::text[])
 GROUP BY b.booking_id ORDER BY b.booking_id;

-- name: capacity_gpus.model_of
-- other: read
SELECT coalesce(max(model), '') AS model FROM allocation_devices WHERE allocation_id = :allocation_id;

-- name: capacity_gpus.set_lacking
-- other: under the lock
UPDATE capacity SET lacking_devices = :device_ids::text[] WHERE node_id = :node_id;

-- name: capacity_gpus.running
-- other: read; a booking's allocations that have not been told to end
SELECT a.node_id, to_ms(a.ends_at) AS ends_at_ms, a.vcpus, a.memory_bytes, a.whole_node,
       to_ms(a.starts_at) AS starts_at_ms, b.gpus, b.model, b.binding, b.selector, a.device_list
  FROM allocations a JOIN bookings b USING (booking_id)
 WHERE a.booking_id = :booking_id AND a.state IN ('booked', 'active') AND a.replaced_by IS NULL
 ORDER BY a.node_id;

-- name: capacity_gpus.extend
-- other: under the locks of the booking's nodes
WITH booking AS (UPDATE bookings SET ends_at = at_ms(:ends_at_ms::bigint) WHERE booking_id = :booking_id)
UPDATE allocations SET ends_at = at_ms(:ends_at_ms::bigint)
 WHERE booking_id = :booking_id AND state IN ('booked', 'active') AND replaced_by IS NULL;

-- name: capacity_gpus.slots
-- other: read under the locks; all that is booked on these nodes
SELECT a.node_id, a.allocation_id, a.booking_id, b.model, to_ms(a.starts_at) AS starts_at_ms,
       to_ms(a.ends_at) AS ends_at_ms, a.vcpus, a.memory_bytes, a.whole_node, a.device_list,
       a.state = 'booked' AND a.assignment IS NULL AND b.binding = '' AS is_movable
  FROM allocations a JOIN bookings b USING (booking_id)
 WHERE a.node_id = ANY (:node_ids::text[]) AND a.booking_id IS NOT NULL AND a.state <> 'ended'
   AND a.ends_at > at_ms(:from_ms::bigint);

-- name: capacity_gpus.drop_devices
-- other: under the lock; of allocations that hold none of them, and get others next
WITH listed AS (UPDATE allocations SET device_list = '' WHERE allocation_id = ANY (:allocation_ids::text[]))
DELETE FROM allocation_devices WHERE allocation_id = ANY (:allocation_ids::text[]);

-- name: capacity_gpus.lend_room
-- other: under the lock; a booking keeps back only what its instance has not taken
UPDATE allocations a
   SET vcpus = greatest(b.vcpus - coalesce(lent.vcpus, 0), 0),
       memory_bytes = greatest(b.memory_bytes - coalesce(lent.memory_bytes, 0), 0)
  FROM bookings b
  LEFT JOIN unnest(:booking_ids::text[], :vcpus::integer[], :memory_bytes::bigint[])
            AS lent (booking_id, vcpus, memory_bytes) USING (booking_id)
 WHERE a.node_id = :node_id AND a.booking_id IS NOT NULL AND a.state <> 'ended' AND b.booking_id = a.booking_id
   AND (lent.booking_id IS NOT NULL OR NOT :only_these::boolean)
   AND (a.vcpus <> greatest(b.vcpus - coalesce(lent.vcpus, 0), 0)
        OR a.memory_bytes <> greatest(b.memory_bytes - coalesce(lent.memory_bytes, 0), 0));

-- name: capacity_gpus.set_off_sale
-- other: an operator's request, under the lock
UPDATE capacity SET disabled_gpus = :disabled::text::jsonb, cleared_faults = cleared_faults || :cleared::text::jsonb
 WHERE node_id = :node_id;
