-- What the front page of the console counts.

-- name: overview.counts
-- other: read; a ramdisk is no node of the fleet
SELECT (SELECT count(*) FROM nodes WHERE role <> 'ramdisk') AS nodes,
       (SELECT count(*) FROM nodes WHERE role <> 'ramdisk' AND state IN ('disconnected', 'unreachable')) AS nodes_away,
       (SELECT count(*) FROM images WHERE format <> 'ramdisk' AND backup_of IS NULL) AS images,
       (SELECT count(*) FROM bookings WHERE state = 'active') AS bookings_active,
       (SELECT count(*) FROM bookings WHERE state IN ('booked', 'waiting')) AS bookings_ahead,
       machines.*
  FROM (SELECT count(*) AS machines, count(*) FILTER (WHERE tenant <> '') AS machines_rented,
               count(*) FILTER (WHERE tenant = '' AND NOT unconfirmed AND NOT check_failed
                                  AND state IN ('inspected', 'wiped')) AS machines_free
          FROM machines) machines;

-- name: overview.troubles
-- other: read; the first of each kind
SELECT ARRAY (SELECT n.node_id FROM nodes n
               WHERE n.state IN ('disconnected', 'unreachable')
                 AND EXISTS (SELECT FROM allocations a WHERE a.node_id = n.node_id AND a.state = 'active')
               ORDER BY n.node_id LIMIT :named_max) AS hosts_offline,
       ARRAY (SELECT node_id FROM host_checks WHERE result -> 'checks' @> '[{"outcome": "failed"}]'
               ORDER BY node_id LIMIT :named_max) AS hosts_failing_check,
       ARRAY (SELECT name FROM machines WHERE check_failed ORDER BY name LIMIT :named_max) AS machines_failing_check,
       ARRAY (SELECT name FROM customers WHERE spending_percent >= 100 AND state <> 'removed'
               ORDER BY name LIMIT :named_max) AS customers_at_limit;

-- name: overview.hosts
-- other: read; the hosts that can take something now, each with what is held on it
SELECT c.room, c.vcpu_factor, c.keep_memory_bytes, c.keep_disk_bytes, c.disk_factor, c.memory_factor,
       coalesce(held.vcpus, 0) AS vcpus, least(coalesce(held.memory_bytes, 0), 4e18)::bigint AS memory_bytes,
       least(coalesce(held.disk_bytes, 0), 4e18)::bigint AS disk_bytes,
       coalesce(devices.ids, '{}') || ARRAY (SELECT jsonb_object_keys(c.disabled_gpus)) COLLATE "C" AS closed_devices
  FROM capacity c JOIN nodes n ON n.node_id = c.node_id
  LEFT JOIN (SELECT node_id, sum(vcpus) AS vcpus, sum(memory_bytes) AS memory_bytes,
                    sum(disk_bytes) AS disk_bytes
               FROM allocations WHERE state IN ('active', 'ending') GROUP BY node_id) held ON held.node_id = c.node_id
  LEFT JOIN (SELECT node_id, array_agg(device_id) AS ids FROM allocation_devices WHERE active GROUP BY node_id) devices
         ON devices.node_id = c.node_id
 WHERE c.enabled AND n.state = 'connected' AND c.room IS NOT NULL;

-- name: overview.sold
-- other: read; also on hosts that are away or disabled
SELECT coalesce(sum(vcpus), 0) AS vcpus, least(coalesce(sum(memory_bytes + huge_bytes), 0), 4e18)::bigint AS memory_bytes,
       least(coalesce(sum(disk_bytes), 0), 4e18)::bigint AS disk_bytes,
       (SELECT count(*) FROM allocation_devices WHERE active) AS gpus
  FROM allocations WHERE state IN ('active', 'ending');
