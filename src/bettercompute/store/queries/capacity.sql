-- Hosts of instances and their allocations. A node's allocations change only under the lock of its row in `capacity`.

-- name: capacity.insert
-- other: a node's first row, disabled; a second caller waits here for the first
INSERT INTO capacity (node_id, enabled, vcpu_factor, keep_memory_bytes, keep_disk_bytes, disk_factor, memory_factor)
SELECT n.node_id, false, :vcpu_factor, :keep_memory_bytes, :keep_disk_bytes, :disk_factor, :memory_factor
  FROM nodes n WHERE n.node_id = ANY (:node_ids::text[])
 ORDER BY n.node_id
ON CONFLICT (node_id) DO NOTHING;

-- name: capacity.lock
-- other: the one lock; sums are read by a later statement, whose snapshot has what the last holder wrote
SELECT node_id, enabled, marked
  FROM capacity WHERE node_id = ANY (:node_ids::text[])
 ORDER BY node_id
   FOR NO KEY UPDATE;

-- name: capacity.set_reboot_pending
-- other: each command is the one that may have scheduled the reboot of that host's machine
WITH held AS MATERIALIZED (
  SELECT node_id FROM capacity WHERE node_id = ANY (:node_ids::text[]) ORDER BY node_id FOR NO KEY UPDATE)
UPDATE capacity c
   SET reboot_pending_in_boot = (SELECT sent_boot_id FROM commands WHERE id = script.command_id),
       reboot_pending_since = compute_now()
  FROM held JOIN unnest(:node_ids::text[], :command_ids::text[]) AS script (node_id, command_id) USING (node_id)
 WHERE c.node_id = held.node_id;

-- name: capacity.set_marked
-- other: asks the controller to look at the nodes, or records that it has
-- The locked row is judged. The statement's snapshot may show a mark that the lock's last holder has taken off.
WITH held AS MATERIALIZED (
  SELECT node_id, marked FROM capacity WHERE node_id = ANY (:node_ids::text[]) ORDER BY node_id FOR NO KEY UPDATE)
UPDATE capacity c SET marked = :marked FROM held WHERE c.node_id = held.node_id AND held.marked <> :marked;

-- name: capacity.marked
-- other: read by the controller
SELECT node_id FROM capacity WHERE marked ORDER BY node_id LIMIT :page_size;

-- name: capacity.configure
-- other: an operator's request
WITH held AS MATERIALIZED (
  SELECT node_id FROM capacity WHERE node_id = ANY (:node_ids::text[]) ORDER BY node_id FOR NO KEY UPDATE)
UPDATE capacity c
   SET enabled = :enabled, vcpu_factor = coalesce(:vcpu_factor, c.vcpu_factor),
       keep_memory_bytes = coalesce(:keep_memory_bytes, c.keep_memory_bytes),
       keep_disk_bytes = coalesce(:keep_disk_bytes, c.keep_disk_bytes),
       disk_factor = coalesce(:disk_factor, c.disk_factor), memory_factor = coalesce(:memory_factor, c.memory_factor),
       drain_since = CASE WHEN :enabled THEN NULL ELSE c.drain_since END, disabled_by_rollout = false
  FROM held WHERE c.node_id = held.node_id;

-- name: capacity.disable_for_rollout
-- other: under the lock; returns the host if it was enabled
UPDATE capacity SET enabled = false, disabled_by_rollout = true WHERE node_id = :node_id AND enabled RETURNING node_id;

-- name: capacity.enable_after_rollout
-- other: under the lock; returns the host if a rollout was the last to disable it
UPDATE capacity SET enabled = true, disabled_by_rollout = false, drain_since = NULL
 WHERE node_id = :node_id AND disabled_by_rollout
RETURNING node_id;

-- name: capacity.set_cpu_model
-- other: an admin's request, under the locks
WITH held AS MATERIALIZED (
  SELECT node_id FROM capacity WHERE node_id = ANY (:node_ids::text[]) ORDER BY node_id FOR NO KEY UPDATE)
UPDATE capacity c SET cpu_model = :cpu_model FROM held WHERE c.node_id = held.node_id;

-- name: capacity.set_room
-- other: from a statement whose signature was verified
UPDATE capacity
   SET room = coalesce(:room, room), reported_at = at_ms(:at_ms), reported_session_id = :session_id,
       link_mtu = nullif(coalesce(:link_mtu, link_mtu), 0),
       unreported_after_ms = CASE WHEN :session_id <> '' AND :at_ms > unreported_after_ms THEN NULL
                                  ELSE unreported_after_ms END
 WHERE node_id = :node_id;

-- name: capacity.set_lost
-- other: an admin's request, under the lock
UPDATE capacity
   SET enabled = false, disabled_by_rollout = false, reported_session_id = NULL, unreported_after_ms = NULL,
       lost_after_ms = coalesce((SELECT to_ms(t.attested_at) FROM node_status t WHERE t.node_id = :node_id), 0)
 WHERE node_id = :node_id;

-- name: capacity.one_without
-- other: read; a host that is enabled, or will be after its rollout, and has one system label but not another
SELECT c.node_id FROM capacity c
  JOIN node_labels a ON a.node_id = c.node_id AND a.source = 'system' AND a.key = :has
 WHERE (c.enabled OR c.disabled_by_rollout)
   AND NOT EXISTS (SELECT FROM node_labels l WHERE l.node_id = c.node_id AND l.source = 'system' AND l.key = :lacks)
 LIMIT 1;

-- name: capacity.one_freeing
-- other: read; one of these hosts that has lately been told to delete an instance
SELECT a.node_id FROM allocations a JOIN instances i USING (allocation_id)
 WHERE a.node_id = ANY (:node_ids::text[]) AND a.booking_id IS NULL AND a.state <> 'ended'
   AND i.state = 'deleting' AND to_ms(i.state_since) >= :since_ms::bigint
 LIMIT 1;

-- name: capacity.is_lost
-- other: read under the lock; only a verified report can undo it, so a gateway cannot
SELECT node_id FROM capacity
 WHERE node_id = :node_id
   AND lost_after_ms >= coalesce((SELECT to_ms(t.attested_at) FROM node_status t WHERE t.node_id = :node_id), 0);

-- name: capacity.set_hints
-- other: under the lock; returns the nodes that have the condition
WITH held AS MATERIALIZED (
  SELECT node_id FROM capacity WHERE node_id = ANY (:node_ids::text[]) ORDER BY node_id FOR NO KEY UPDATE
), hinted AS (
  UPDATE capacity c SET free_memory_hint = given.hint
    FROM held JOIN unnest(:node_ids::text[], :hints::bigint[]) AS given (node_id, hint) USING (node_id)
   WHERE c.node_id = held.node_id AND c.free_memory_hint <> given.hint)
SELECT node_id FROM node_conditions
 WHERE node_id = ANY (:node_ids::text[]) AND type = :condition AND status = 'true';

-- name: capacity.roomiest
-- other: read; only narrows what a placement reads first
-- One label narrows by its index. OFFSET 0 sorts before the other requirements are checked, so few nodes are looked up.
SELECT c.node_id
  FROM (SELECT node_id, free_memory_hint FROM capacity
         WHERE enabled AND (vcpu_factor = 1 OR NOT :dedicated)
           AND (:label_key::text IS NULL OR node_id IN (
                 SELECT l.node_id FROM node_labels l
                  WHERE l.key = :label_key AND l.value = ANY (:label_values::text[])))
         ORDER BY free_memory_hint DESC, node_id OFFSET 0) c
 CROSS JOIN LATERAL (
       SELECT FROM nodes n
        WHERE n.node_id = c.node_id AND n.state = 'connected'
          AND {selector_matches}
       OFFSET 0) suited
 ORDER BY c.free_memory_hint DESC, c.node_id
 LIMIT :page_size;

-- name: capacity.node_ids
-- other: read; the nodes that are or were enabled, and the others that could be
SELECT ARRAY (SELECT node_id FROM capacity ORDER BY node_id) AS hosts,
       ARRAY (SELECT n.node_id FROM nodes n
               WHERE :with_others AND n.role = 'node' AND NOT EXISTS (SELECT FROM capacity c WHERE c.node_id = n.node_id)
               ORDER BY n.node_id) AS others;

-- name: capacity.hosts
-- other: read; no sum is stored, so none can drift
-- `turns` are the nodes that have a rollout's command, and must get no VM until their turn ends. One that is no host
-- stands for its whole machine, as in `occupancy.shared_machines`. The controller locks the hosts before it sends.
WITH turns AS MATERIALIZED (
  SELECT w.subject AS node_id, r.rollout_id
    FROM rollouts r CROSS JOIN LATERAL (
         SELECT subject, data FROM workflows WHERE rollout_id = r.rollout_id AND state = 'running' OFFSET 0) w
   WHERE r.ended_at IS NULL AND (r.kind = 'node.reboot' OR r.type = 'drain' OR r.skip_occupied OR r.reboots_since IS NOT NULL)
     AND NOT w.data @> '{"phase": "draining"}'
), boots AS (
  SELECT boot.id, s.may_reboot, min(turns.rollout_id) AS rollout_id
    FROM turns CROSS JOIN LATERAL (
         SELECT boot_id, recent_boots, 'reboot' = ANY (capabilities) AS may_reboot
           FROM node_sessions JOIN nodes USING (node_id)
          WHERE node_id = turns.node_id AND NOT tenant_controlled
            AND NOT EXISTS (SELECT FROM capacity WHERE node_id = turns.node_id AND room IS NOT NULL) OFFSET 0) s
   CROSS JOIN LATERAL (
         SELECT s.boot_id UNION SELECT earlier ->> 'boot_id' FROM jsonb_array_elements(s.recent_boots) earlier) boot (id)
   GROUP BY 1, 2
), rebooting AS (
  SELECT node_id, rollout_id FROM turns
   UNION ALL
  SELECT beside.node_id, boots.rollout_id FROM boots CROSS JOIN LATERAL (
         SELECT node_id FROM node_sessions
          WHERE boot_id = boots.id AND (boots.may_reboot OR 'reboot' = ANY (capabilities)) OFFSET 0) beside)
SELECT n.node_id, c.enabled, c.vcpu_factor, c.keep_memory_bytes, c.keep_disk_bytes, c.disk_factor, c.memory_factor, c.room,
       CASE WHEN n.state <> 'connected' THEN to_ms(n.state_changed_at) END AS away_since_ms,
       -- A restored database shows its old sessions as open until the liveness controller has closed them. Their
       -- leases have run out, or lie in the future if the clock has gone back too.
       coalesce(c.reported_session_id = s.session_id, false)
         AND coalesce(s.gateway_id, '') NOT IN (
           SELECT name FROM leases WHERE compute_now() NOT BETWEEN renewed_at - interval '5 seconds' AND expires_at)
         AS is_reported,
       s.upgrade_only,
       CASE WHEN n.revoked_at IS NOT NULL THEN 'revoked'
            WHEN n.quarantined_at IS NOT NULL THEN 'quarantined'
            WHEN n.locked_at IS NOT NULL AND (n.locked_until IS NULL OR n.locked_until > compute_now()) THEN 'locked'
            WHEN n.tenant_controlled THEN 'tenant-controlled'
            ELSE '' END AS barred,
       sold.allocations, sold.vcpus, sold.memory_bytes, sold.disk_bytes, sold.incoming_bytes, c.lacking_devices,
       nullif(c.disabled_gpus, '{}')::text AS disabled_gpus,
       c.drain_since IS NOT NULL AS is_draining, c.cpu_model,
       (SELECT jsonb_object_agg(node_id, rollout_id) FROM rebooting) ->> n.node_id AS rebooting_rollout_id,
       CASE WHEN c.reboot_pending_in_boot = s.boot_id THEN to_ms(compute_now()) - to_ms(c.reboot_pending_since) END
         AS reboot_pending_for_ms,
       EXISTS (SELECT FROM node_conditions k
                WHERE k.node_id = n.node_id AND k.type = 'ForwardingBlocked' AND k.status = 'true') AS drops_packets,
       EXISTS (SELECT FROM node_conditions k
                WHERE k.node_id = n.node_id AND k.type = 'ArrivalsFail' AND k.status = 'true') AS fails_arrivals,
       c.lost_after_ms IS NOT NULL
         AND c.lost_after_ms >= coalesce((SELECT to_ms(t.attested_at) FROM node_status t
                                           WHERE t.node_id = n.node_id COLLATE "default"), 0)
         AS is_lost,
       (SELECT count(*) FROM allocations a
         WHERE a.node_id = n.node_id AND a.booking_id IS NOT NULL AND a.state <> 'ended') AS bookings
  FROM nodes n
  JOIN node_sessions s ON s.node_id = n.node_id
  LEFT JOIN capacity c ON c.node_id = n.node_id
 CROSS JOIN LATERAL (
       SELECT count(*) AS allocations, coalesce(sum(a.vcpus), 0) AS vcpus,
              least(coalesce(sum(a.memory_bytes), 0), 4e18)::bigint AS memory_bytes,
              least(coalesce(sum(a.disk_bytes), 0), 4e18)::bigint AS disk_bytes,
              least(coalesce(sum(greatest(a.expected_bytes - coalesce(a.used_bytes, 0), 0)), 0), 4e18)::bigint
                AS incoming_bytes
         FROM allocations a WHERE a.node_id = n.node_id AND a.booking_id IS NULL AND a.state <> 'ended'
          -- A pooled VM that has failed over stays `ending` until its old host returns, and counts only from then on.
          AND NOT (a.state = 'ending' AND a.disk_bytes = 0 AND n.state <> 'connected'
                   AND EXISTS (SELECT FROM pool_fences f WHERE f.node_id = n.node_id AND f.state = 'fenced'))) sold
 WHERE n.node_id = ANY (:node_ids::text[])
 ORDER BY n.node_id;

-- name: capacity.pinned
-- other: read; the processors and huge pages that are taken
SELECT node_id, huge_page_bytes, numa_node, least(sum(huge_bytes), 4e18)::bigint AS huge_bytes,
       count(*) FILTER (WHERE cpus <> '{}') AS dedicated, string_agg(array_to_string(cpus, ' '), ' ') AS cpus
  FROM allocations
 WHERE node_id = ANY (:node_ids::text[]) AND state <> 'ended' AND (cpus <> '{}' OR huge_bytes > 0)
 GROUP BY node_id, huge_page_bytes, numa_node;

-- name: capacity.running_memory
-- other: read; only of overcommitted hosts. An allocation without an instance is being placed, a hidden copy is
-- arriving, and a host tries again to start what has failed
SELECT a.node_id, least(sum(a.memory_bytes), 4e18)::bigint AS running_bytes,
       least(coalesce(sum(greatest(a.memory_bytes - a.used_memory_bytes, 0)) FILTER (
               WHERE i.state IS DISTINCT FROM 'running' OR i.part_of IS NOT NULL
                  OR to_ms(greatest(i.since, a.created_at)) > to_ms(compute_now()) - :warm_up_ms::bigint), 0),
             4e18)::bigint AS incoming_bytes
  FROM allocations a
  LEFT JOIN LATERAL (
       SELECT steady_state(state, steady_since) AS state, coalesce(steady_since, state_since) AS since, part_of
         FROM instances WHERE allocation_id = a.allocation_id OFFSET 0) i ON true
 WHERE a.node_id = ANY (:node_ids::text[]) AND a.booking_id IS NULL AND a.state <> 'ended'
   AND (i.state IS NULL OR i.state NOT IN ('stopped', 'off') OR i.part_of IS NOT NULL)
 GROUP BY a.node_id;

-- name: capacity.is_owed_start
-- other: read
SELECT allocation_id FROM allocations
 WHERE allocation_id = :allocation_id AND (used_memory_bytes > 0 OR memory_freed_at > compute_now() - ms(:within_ms));

-- name: capacity.owe_start
-- other: under the lock; it lasts until the host reports that the guest runs
UPDATE allocations SET memory_freed_at = 'infinity' WHERE allocation_id = :allocation_id;

-- name: capacity.largest_guests
-- other: read; one byte stands for a guest that its host cannot measure
SELECT i.name, a.used_memory_bytes
  FROM allocations a JOIN instances i USING (allocation_id)
 WHERE a.node_id = :node_id AND a.booking_id IS NULL AND a.state <> 'ended' AND a.used_memory_bytes > 1
   AND i.part_of IS NULL
 ORDER BY a.used_memory_bytes DESC, i.name
 LIMIT :page_size;

-- name: capacity.booked
-- other: read; the most that a node's bookings take at one time. One that ends makes room for one that starts then
-- The booking `without` takes nothing.
SELECT n.node_id, peak.*
  FROM unnest(:node_ids::text[]) AS n (node_id)
 CROSS JOIN LATERAL (
       SELECT max(vcpus) AS vcpus, least(max(memory_bytes), 4e18)::bigint AS memory_bytes,
              array_agg(DISTINCT booking_id) FILTER (WHERE whole_node) AS booked_whole_by
         FROM (SELECT a.whole_node, a.booking_id, sum(e.sign * a.vcpus) OVER so_far AS vcpus,
                      sum(e.sign * a.memory_bytes) OVER so_far AS memory_bytes
                 FROM allocations a, LATERAL (VALUES (a.starts_at, 1), (a.ends_at, -1)) AS e (at, sign)
                WHERE a.node_id = n.node_id AND a.booking_id IS NOT NULL AND a.state <> 'ended'
                  AND (a.vcpus > 0 OR a.memory_bytes > 0 OR a.whole_node) AND a.booking_id <> :without
               WINDOW so_far AS (ORDER BY e.at)) sums) peak
 WHERE peak.vcpus IS NOT NULL;

-- name: capacity.booked_totals
-- other: read; what a node's bookings take together, whatever their times. One whose time is over gets no VM any more
SELECT n.node_id, total.*,
       EXISTS (SELECT FROM allocations a
                WHERE a.node_id = n.node_id AND a.booking_id IS NOT NULL AND a.state <> 'ended'
                  AND a.ends_at > compute_now()
                  AND (SELECT binding FROM bookings b WHERE b.booking_id = a.booking_id) <> 'kubernetes') AS takes_vms
  FROM unnest(:node_ids::text[]) AS n (node_id)
 CROSS JOIN LATERAL (
       SELECT coalesce(sum(a.vcpus), 0) AS vcpus, least(coalesce(sum(a.memory_bytes), 0), 4e18)::bigint AS memory_bytes,
              coalesce(bool_or(a.whole_node), false) AS whole_node
         FROM allocations a
        WHERE a.node_id = n.node_id AND a.booking_id IS NOT NULL AND a.state <> 'ended'
          AND (a.vcpus > 0 OR a.memory_bytes > 0 OR a.whole_node) AND a.ends_at > compute_now()) total;

-- name: capacity.short
-- other: read
SELECT node_id FROM node_conditions
 WHERE node_id = ANY (:node_ids::text[]) AND type = :condition AND status = 'true';

-- name: capacity.labels
-- other: read; the nodes that have each value of these keys. A label counts only with the source that its key implies
SELECT key, value, array_agg(node_id) AS node_ids
  FROM node_labels
 WHERE node_id = ANY (:node_ids::text[])
   AND (source = 'system' AND key = ANY (:system_keys::text[]) OR source = 'operator' AND key = ANY (:operator_keys::text[]))
 GROUP BY key, value
 UNION ALL
SELECT wanted.key, CASE wanted.key {node_fields} END, array_agg(n.node_id)
  FROM unnest(:field_keys::text[]) AS wanted (key), nodes n
 WHERE n.node_id = ANY (:node_ids::text[])
 GROUP BY 1, 2;

-- name: capacity.allocation
-- other: read
SELECT node_id, state, vcpus, memory_bytes, disk_bytes, cpus, huge_bytes, huge_page_bytes, numa_node,
       CASE WHEN used_bytes IS NOT NULL THEN greatest(used_bytes, expected_bytes) END AS data_bytes
  FROM allocations WHERE allocation_id = :allocation_id;

-- name: capacity.put_allocation
-- other: under the lock; an allocation never changes its node
INSERT INTO allocations AS a
       (allocation_id, node_id, vcpus, memory_bytes, disk_bytes, cpus, huge_bytes, huge_page_bytes, numa_node,
        expected_bytes)
VALUES (:allocation_id, :node_id, :vcpus, :memory_bytes, :disk_bytes, :cpus::integer[], :huge_bytes, :huge_page_bytes,
        :numa_node, :expected_bytes)
ON CONFLICT (allocation_id) DO UPDATE
   SET vcpus = excluded.vcpus, memory_bytes = excluded.memory_bytes, disk_bytes = excluded.disk_bytes,
       cpus = excluded.cpus, huge_bytes = excluded.huge_bytes, huge_page_bytes = excluded.huge_page_bytes,
       numa_node = excluded.numa_node
 WHERE a.node_id = excluded.node_id AND a.booking_id IS NULL
RETURNING allocation_id;

-- name: capacity.set_disk_usage
-- other: under the lock, from a statement whose signature was verified. A change below 1 % is not worth a write
UPDATE allocations a
   SET used_bytes = given.used_bytes, expected_bytes = CASE WHEN given.filled THEN 0 ELSE a.expected_bytes END
  FROM unnest(:allocation_ids::text[], :used_bytes::bigint[], :filled::boolean[])
         AS given (allocation_id, used_bytes, filled)
 WHERE a.allocation_id = given.allocation_id AND a.node_id = :node_id AND a.state <> 'ended' AND a.disk_bytes > 0
   AND (a.used_bytes IS NULL OR abs(a.used_bytes - given.used_bytes) > a.used_bytes / 100
        OR given.filled AND a.expected_bytes > 0);

-- name: capacity.set_memory_usage
-- other: under the lock, from a statement whose signature was verified. A change below 1 % is not worth a write
UPDATE allocations a
   SET used_memory_bytes = given.used_bytes,
       memory_freed_at = CASE WHEN given.used_bytes = 0 THEN greatest(a.memory_freed_at, compute_now()) END
  FROM unnest(:allocation_ids::text[], :used_bytes::bigint[]) AS given (allocation_id, used_bytes)
 WHERE a.allocation_id = given.allocation_id AND a.node_id = :node_id AND a.state <> 'ended'
   AND abs(a.used_memory_bytes - given.used_bytes) > a.used_memory_bytes / 100;

-- name: capacity.set_state
-- other: under the lock
UPDATE allocations SET state = :state, ended_at = CASE WHEN :state = 'ended' THEN compute_now() END
 WHERE allocation_id = :allocation_id AND state <> :state
RETURNING node_id;
