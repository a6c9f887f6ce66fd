-- Storage pools, their agents and their hosts.

-- name: pools.get
-- other: read; one pool, or all
SELECT name, ceph_pool, agents, size_bytes, failover, unscanned, seal_to, fsid, monitors, ceph_version, osds, used_bytes,
       available_bytes, fullness, to_ms(status_at) AS status_at_ms, problem, command_id, check_ids,
       due_at <= compute_now() AS is_due, to_ms(created_at) AS created_at_ms, created_by, writeback, shared_limits,
       failover_wait_ms
  FROM pools WHERE :name::text IS NULL OR name = :name ORDER BY name;

-- name: pools.lock
-- other: after any host's lock; sums are read by a later statement, whose snapshot has what the last holder wrote
SELECT name FROM pools WHERE name = :name FOR NO KEY UPDATE;

-- name: pools.lock_settings
-- other: admins' changes of pools and of hosts' addresses take turns; taken before any host
SELECT pg_advisory_xact_lock(hashtextextended('pools', 1)) AS locked;

-- name: pools.insert
-- other: an admin's request
INSERT INTO pools (name, ceph_pool, agents, size_bytes, failover, writeback, shared_limits, seal_to, created_by,
                   failover_wait_ms)
VALUES (:name, :ceph_pool, :agents::text[], :size_bytes, :failover, :writeback, :shared_limits, :seal_to, :created_by,
        :failover_wait_ms);

-- name: pools.configure
-- other: an admin's request
UPDATE pools
   SET agents = coalesce(:agents::text[], agents), size_bytes = coalesce(:size_bytes, size_bytes),
       failover = coalesce(:failover, failover), writeback = coalesce(:writeback, writeback),
       shared_limits = coalesce(:shared_limits, shared_limits),
       failover_wait_ms = coalesce(:failover_wait_ms, failover_wait_ms)
 WHERE name = :name;

-- name: pools.delete
-- other: an admin's request, under the pool's lock
DELETE FROM pools WHERE name = :name;

-- name: pools.set_unscanned
-- other: an admin's scan
UPDATE pools SET unscanned = :unscanned WHERE name = :name;

-- name: pools.set_status
-- other: from a result whose signature was verified
UPDATE pools
   SET fsid = :fsid, monitors = :monitors::text[], ceph_version = :ceph_version, osds = :osds, used_bytes = :used_bytes,
       available_bytes = :available_bytes, fullness = :fullness, status_at = compute_now()
 WHERE name = :name;

-- name: pools.set_progress
-- other: under the pool's lock
UPDATE pools
   SET command_id = :command_id, problem = coalesce(:problem, problem),
       due_at = compute_now() + :due_in_ms::bigint * interval '1 millisecond'
 WHERE name = :name;

-- name: pools.set_checks
-- other: an admin's request
UPDATE pools SET check_ids = :command_ids::text[] WHERE name = :name;

-- name: pools.fenced
-- other: read
SELECT node_id FROM pool_fences WHERE pool = :name AND state <> 'lifted' ORDER BY node_id;

-- name: pools.sold
-- other: read; no sum is stored, so none can drift
SELECT pool, count(*) FILTER (WHERE NOT deleted) AS disks,
       least(coalesce(sum(size_bytes::numeric + snapshot_bytes) FILTER (WHERE NOT deleted), 0), 4e18)::bigint AS sold_bytes,
       least(coalesce(sum(size_bytes::numeric + snapshot_bytes) FILTER (WHERE deleted), 0), 4e18)::bigint AS deleted_bytes,
       least(coalesce(sum(size_bytes::numeric * (SELECT count(*) FROM pool_snapshots s
                                                  WHERE s.disk_id = d.disk_id AND s.name LIKE 'backup-%')), 0),
             4e18)::bigint AS backup_bytes
  FROM pool_disks d WHERE pool = ANY (:names::text[]) GROUP BY pool;

-- name: pools.agents
-- other: read; the agents that pools name, and these others
SELECT node_id, state = 'connected' AS connected FROM nodes
 WHERE node_id = ANY (ARRAY (SELECT unnest(agents) FROM pools) || :others::text[])
   AND role = 'storage' AND revoked_at IS NULL;

-- name: pools.agent_failures
-- other: read; only each agent's newest commands, so that the cost does not grow with their history
SELECT agent AS node_id, to_ms(max(finished_at) FILTER (WHERE state <> 5)) AS failed_at_ms,
       (array_agg(state = 5 ORDER BY finished_at DESC))[1] AS has_recovered
  FROM unnest(:agents::text[]) AS agent
 CROSS JOIN LATERAL (SELECT kind, payload, state, reason, finished_at FROM commands
                      WHERE node_id = agent AND state >= 5 ORDER BY id DESC LIMIT 100) c
 WHERE kind = ANY (:kinds::text[]) AND payload #>> '{pool,name}' = :name
   AND (state = 5 OR reason = ANY (:reasons::text[]))
 GROUP BY agent HAVING bool_or(state <> 5);

-- name: pools.hosts
-- other: read
SELECT h.pool, h.node_id, h.address, p.ceph_pool, p.monitors, p.writeback, p.shared_limits, p.failover,
       CASE WHEN f.state IN ('fenced', 'lifting') THEN f.number ELSE 0 END AS fence,
       coalesce(f.state, '') AS fence_state,
       (SELECT n.state = 'connected' FROM nodes n WHERE n.node_id = h.node_id) AS connected,
       -- The condition does not say which pool the host has lost.
       CASE WHEN (SELECT c.status = 'true' FROM node_conditions c
                   WHERE c.node_id = h.node_id AND c.type = 'PoolUnreachable')
            THEN (SELECT count(*) = 1 FROM pool_hosts own WHERE own.node_id = h.node_id) ELSE false END AS is_cut_off,
       coalesce(b.serial, 0) AS probe_serial, coalesce(b.image_id, '') AS probe_image_id,
       coalesce(b.key_id, '') AS probe_key_id, b.probed_serial, coalesce(b.problem, '') AS problem
  FROM pool_hosts h
  LEFT JOIN pool_probes b ON b.node_id = h.node_id AND b.pool = h.pool AND b.address = h.address
  JOIN pools p ON p.name = h.pool
  LEFT JOIN pool_fences f ON f.node_id = h.node_id AND f.pool = h.pool AND f.state <> 'lifted'
 WHERE (:pool::text IS NULL OR h.pool = :pool) AND (:node_id::text IS NULL OR h.node_id = :node_id)
 ORDER BY h.pool, h.node_id;

-- name: pools.address_holders
-- other: read under the lock of the settings; a fence keeps its address, even if the node is gone
SELECT node_id FROM pool_hosts WHERE address = :address
UNION SELECT node_id FROM pool_fences WHERE address = :address AND state <> 'lifted'
ORDER BY node_id;

-- name: pools.put_host
-- other: an admin's request, under the host's lock
INSERT INTO pool_hosts (pool, node_id, address) VALUES (:pool, :node_id, :address)
ON CONFLICT (pool, node_id) DO UPDATE SET address = excluded.address;

-- name: pools.delete_host
-- other: an admin's request, under the host's lock
DELETE FROM pool_hosts WHERE pool = :pool AND node_id = :node_id;
