-- The fences of hosts in storage pools. A row changes only under its host's lock.

-- name: fences.open
-- other: read
SELECT pool, node_id, number, address::text AS address, state FROM pool_fences
 WHERE state <> 'lifted' AND (:node_id::text IS NULL OR node_id = :node_id) ORDER BY node_id, pool;

-- name: fences.put
-- other: under the host's lock
INSERT INTO pool_fences AS f (pool, node_id, number, address, state, fenced_at, was_rebooting)
VALUES (:pool, :node_id, :number, :address, :state::text, CASE WHEN :state::text = 'fenced' THEN compute_now() END,
        :is_rebooting)
ON CONFLICT (pool, node_id, number) DO UPDATE
  SET state = excluded.state, fenced_at = coalesce(f.fenced_at, excluded.fenced_at),
      was_rebooting = f.was_rebooting OR f.state = 'looking' AND excluded.was_rebooting,
      lifted_at = CASE WHEN excluded.state = 'lifted' THEN compute_now() END;

-- name: fences.last_number
-- other: read under the host's lock
SELECT coalesce(max(number), 0) AS number FROM pool_fences WHERE pool = ANY (:pools::text[]) AND node_id = :node_id;

-- name: fences.due
-- other: read by the controller; offline hosts that should run a VM of a pool with failover, or that a migration awaits
SELECT DISTINCT h.node_id
  FROM pools p JOIN pool_hosts h ON h.pool = p.name JOIN nodes n ON n.node_id = h.node_id
 WHERE p.failover AND NOT p.unscanned
   AND n.state <> 'connected'
   AND (n.state_reason = 'heartbeat-timeout' OR n.state_changed_at <= compute_now() - ms(:offline_ms))
   AND NOT EXISTS (SELECT FROM workflows w WHERE w.subject = 'fence/' || h.node_id AND w.state = 'running')
   AND EXISTS (
         SELECT FROM pool_attachments t JOIN pool_disks d USING (disk_id)
           LEFT JOIN instances i ON i.allocation_id = t.allocation_id
          WHERE t.node_id = h.node_id AND d.pool = p.name AND NOT t.released
            AND (i.instance_id IS NULL OR i.part_of IS NOT NULL OR i.state NOT IN ('stopped', 'off')
                 -- A migration stops its VM for a while, and waits for this host until the host is fenced.
                 OR (SELECT w.type = 'move' FROM workflows w
                      WHERE w.subject = 'instance/' || i.instance_id AND w.state = 'running')))
 ORDER BY h.node_id;

-- name: fences.offline_hosts
-- other: read; a host that is fenced, lost, switched off for maintenance or long gone is no sign of a network failure
SELECT h.pool, count(*) FILTER (WHERE n.state <> 'connected') AS offline, count(*) AS hosts
  FROM pool_hosts h JOIN nodes n USING (node_id)
 WHERE h.pool = ANY (:pools::text[])
   AND NOT EXISTS (SELECT FROM pool_fences f WHERE f.pool = h.pool AND f.node_id = h.node_id AND f.state = 'fenced')
   AND NOT EXISTS (
         SELECT FROM capacity c
          WHERE c.node_id = h.node_id AND NOT c.enabled AND n.state <> 'connected'
            AND (c.lost_after_ms IS NOT NULL
                 OR NOT EXISTS (SELECT FROM pool_attachments t WHERE t.node_id = h.node_id AND NOT t.released)))
   AND (n.state = 'connected' OR to_ms(n.state_changed_at) >= :since_ms)
 GROUP BY h.pool ORDER BY h.pool;

-- name: fences.troubled_hosts
-- other: read; only a host with a running guest has the condition, so after a reboot its failed starts are the sign
SELECT h.node_id FROM pool_hosts h
 WHERE (SELECT n.state <> 'connected' FROM nodes n WHERE n.node_id = h.node_id)
    OR (SELECT c.status = 'true' FROM node_conditions c WHERE c.node_id = h.node_id AND c.type = 'PoolUnreachable')
 UNION
SELECT (SELECT a.node_id FROM allocations a WHERE a.allocation_id = i.allocation_id) FROM instances i
 WHERE i.state IN ('starting', 'failed') AND i.reason = 'pool-unreachable' AND i.part_of IS NULL;

-- name: fences.is_rebooting
-- other: read; a reboot runs until its node is back. A rollout's script counts if the host went down at about the time
-- that the script had announced, and has not been back since. Its rollout may have ended before that. A rollout also
-- reboots the host through another node of its machine
WITH recent AS MATERIALIZED (
  SELECT rollout_id FROM rollouts WHERE ended_at IS NULL
   UNION ALL
  SELECT rollout_id FROM rollouts WHERE ended_at BETWEEN compute_now() - interval '1 day' AND compute_now()),
machine AS MATERIALIZED (
  SELECT :node_id::text COLLATE "C" AS node_id
   UNION
  SELECT b.node_id FROM recent r CROSS JOIN LATERAL (
    SELECT node_id FROM rollout_hosts_beside WHERE rollout_id = r.rollout_id AND host_id = :node_id OFFSET 0) b)
SELECT c.id FROM machine m CROSS JOIN LATERAL (
  SELECT id FROM commands WHERE node_id = m.node_id AND state IN (2, 3, 4) AND kind = 'node.reboot' LIMIT 1) c
 UNION ALL
SELECT w.command_id
  FROM recent r CROSS JOIN machine m
 CROSS JOIN LATERAL (
   SELECT command_id, at_ms((data ->> 'reboot_due_ms')::bigint) AS due_at
     FROM workflows WHERE rollout_id = r.rollout_id AND subject = m.node_id LIMIT 1) w
  JOIN node_sessions s ON s.node_id = :node_id
 WHERE s.disconnected_at BETWEEN w.due_at - interval '1 minute' AND w.due_at + interval '5 minutes'
   AND s.boot_id = (SELECT sent_boot_id FROM commands WHERE id = w.command_id)
 LIMIT 1;

-- name: fences.list_page
-- other: read; a host that came back before it was fenced is left out
SELECT workflow_id, type, subject, state, data::text AS data, reason, message, to_ms(started_at) AS started_at_ms,
       to_ms(ended_at) AS ended_at_ms, restored, kept
  FROM workflows
 WHERE rollout_id IS NULL AND subject >= 'fence/' AND subject < 'fence0' AND workflow_id < :before
   AND state <> 'cancelled'
 ORDER BY workflow_id DESC LIMIT :page_size;
