-- The health of each pool's Ceph cluster, and the reboot of its servers.

-- name: pool_health.get
-- other: read; one pool, or all. A workflow that is retried waits or drains again, and has no end.
-- OSDs that an ended rollout has lost hold no later one
SELECT p.name, p.monitors, p.server_addresses, p.degradation, coalesce(to_ms(p.degradation_at), 0) AS asked_at_ms,
       p.problem, p.fullness, p.up_osd_addresses,
       CASE WHEN r.is_open THEN p.rebooted_osd_addresses ELSE '{}' END AS rebooted_osd_addresses,
       r.is_script_only IS TRUE AS is_script_only,
       coalesce(w.state = 'running' AND NOT w.data @> '{"phase": "draining"}', false) AS is_rebooting,
       coalesce(to_ms(coalesce(w.ended_at, w.started_at)), 0) AS rebooted_at_ms,
       coalesce((w.data ->> 'may_reboot_until_ms')::bigint, 0) AS may_reboot_until_ms
  FROM pools p LEFT JOIN LATERAL (SELECT * FROM workflows WHERE workflow_id = p.reboot_workflow_id LIMIT 1) w ON true
  LEFT JOIN LATERAL (
    SELECT ended_at IS NULL AS is_open,
           type = 'command' AND kind <> 'node.reboot' AND reboots_since IS NULL AS is_script_only
      FROM rollouts WHERE rollout_id = w.rollout_id LIMIT 1) r ON true
 WHERE p.fsid <> '' AND (:name::text IS NULL OR p.name = :name) ORDER BY p.name;

-- name: pool_health.host_addresses
-- other: read at each step that may start a node; only the nodes whose turn is near
SELECT node_id, address FROM pool_hosts WHERE node_id = ANY (:node_ids::text[]) ORDER BY node_id, pool;

-- name: pool_health.try_lock
-- other: keeps two rollouts from each rebooting a server; it does not wait, because the rollout may hold hosts' locks
SELECT name FROM pools WHERE name = :name FOR NO KEY UPDATE SKIP LOCKED;

-- name: pool_health.put
-- other: under the pool's lock, from a result whose signature was verified
UPDATE pools
   SET server_addresses = coalesce(:server_addresses::text[], server_addresses), degradation = :degradation,
       degradation_at = at_ms(:asked_at_ms::bigint), up_osd_addresses = :up_osd_addresses::text[]
 WHERE name = :name;

-- name: pool_health.set_rebooting
-- other: under the pool's lock
UPDATE pools
   SET reboot_workflow_id = :workflow_id,
       rebooted_osd_addresses = ARRAY (
         SELECT address FROM unnest(up_osd_addresses) address WHERE address = ANY (:addresses::text[]))
 WHERE name = :name;

-- name: pool_health.request_status
-- other: does not wait for the pool's lock, because the rollout's next step asks again
UPDATE pools SET due_at = compute_now()
 WHERE name = (SELECT name FROM pools WHERE name = :name AND due_at > compute_now() AND problem = ''
                  FOR NO KEY UPDATE SKIP LOCKED)
RETURNING name;
