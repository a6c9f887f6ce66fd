-- Hosts that have lost something that their customers need while a rollout runs, such as storage or the network.

-- name: resource_losses.list
-- other: read at each step; begins at the few hosts with such a loss, not at the many changed ones
WITH signs AS (
  SELECT node_id, type AS sign, changed_at AS since, type = 'PoolUnreachable' AS is_of_pool, false AS are_vms_down
    FROM node_conditions
   WHERE status = 'true' AND type IN ('PoolUnreachable', 'HostDiskFull', 'HostUnfit')
     AND (type <> 'HostUnfit' OR reason = 'no-folder')
   UNION ALL
  -- A host without customers may have these while it is being set up.
  SELECT c.node_id, c.type, c.changed_at, false, false FROM node_conditions c
   WHERE c.status = 'true' AND c.type IN ('ForwardingBlocked', 'RuntimeDown', 'CapacityShort')
     AND (SELECT true FROM allocations a WHERE a.node_id = c.node_id AND a.state <> 'ended' LIMIT 1)
   UNION ALL
  -- Only a host with a running guest probes its pool. Without one, failed starts are the sign.
  SELECT o.node_id, o.cause, min(o.since), true, true FROM outages o
   WHERE o.until IS NULL AND o.cause = 'pool-unreachable'
   GROUP BY o.node_id, o.cause
  HAVING (SELECT true FROM pool_attachments t
           WHERE t.node_id = o.node_id AND NOT t.released
             AND (SELECT i.state = 'running' FROM instances i WHERE i.allocation_id = t.allocation_id) LIMIT 1) IS NULL),
losses AS MATERIALIZED (
  SELECT s.*, ARRAY (
           SELECT DISTINCT (SELECT d.pool FROM pool_disks d WHERE d.disk_id = t.disk_id) FROM pool_attachments t
            WHERE s.is_of_pool AND t.node_id = s.node_id AND NOT t.released
              -- Nobody probes a pool for a stopped VM, so such a pool would seem to be down.
              AND (SELECT i.state IN ('running', 'stopping')
                          OR (SELECT o.cause = 'pool-unreachable' FROM outages o
                               WHERE o.instance_id = i.instance_id AND o.until IS NULL)
                     FROM instances i WHERE i.allocation_id = t.allocation_id)) AS pools
    FROM signs s
   WHERE s.since >= at_ms(:since_ms::bigint) AND (SELECT n.state = 'connected' FROM nodes n WHERE n.node_id = s.node_id))
SELECT l.node_id, l.pools, l.sign, to_ms(l.since) AS since_ms, follows_change, coalesce(w.subject, '') AS subject,
       CASE WHEN follows_change AND w.is_watched THEN w.workflow_id END AS workflow_id,
       greatest(
         to_ms(l.since), to_ms(w.ended_at), (w.data ->> 'pool_at_fault_ms')::bigint,
         -- A host cannot withdraw a condition while it is offline. The cap is for one that keeps reconnecting.
         (SELECT to_ms(least(s.connected_at, l.since + 2 * ms(:hung_ms))) FROM node_sessions s
           WHERE s.node_id = l.node_id AND s.connected_at > l.since),
         -- A later script may stop a service while it works. Pools are left out, because all hosts lose them at once.
         (SELECT to_ms(max(coalesce(c.finished_at, compute_now()))) FROM commands c
           WHERE NOT l.is_of_pool AND c.node_id = l.node_id AND c.kind = ANY (:changing_kinds::text[])
             AND c.state > 1 AND c.dispatched_at BETWEEN w.ended_at AND l.since)) AS unexplained_since_ms,
       l.are_vms_down OR (SELECT s.seen_before_boot >= w.changed_at - ms(:hung_ms)
                            FROM node_sessions s WHERE s.node_id = l.node_id) IS TRUE AS must_start_vms
  FROM losses l LEFT JOIN LATERAL {blamed_turn l.node_id l.since} w ON true
 CROSS JOIN coalesce(l.since BETWEEN w.watched_from AND w.watched_until, false) AS follows_change
 -- A restart of bcd makes an old condition look new, and a reboot turns a lost pool into failed starts.
 WHERE (w.conditions_before ? CASE WHEN l.is_of_pool THEN 'PoolUnreachable' ELSE l.sign END) IS NOT TRUE
   AND CASE WHEN l.is_of_pool THEN l.pools <> '{}' ELSE follows_change END
   -- A drained host is watched for days, in which the next drain may fill its disks, and a GPU may break by itself.
   AND (w.type = 'drain' AND l.sign IN ('HostDiskFull', 'HostUnfit', 'CapacityShort')) IS NOT TRUE
 ORDER BY l.node_id, l.sign;

-- name: resource_losses.down_pools
-- other: read only while a host lacks a pool; stops at the first host that runs a VM there and does not complain
SELECT p.name FROM unnest(:pools::text[]) AS p (name)
 WHERE (SELECT true FROM pool_hosts h
         WHERE h.pool = p.name
           AND (SELECT n.state = 'connected' FROM nodes n WHERE n.node_id = h.node_id)
           AND (SELECT c.status = 'true' FROM node_conditions c
                 WHERE c.node_id = h.node_id AND c.type = 'PoolUnreachable') IS NOT TRUE
           AND (SELECT true FROM pool_attachments t
                 WHERE t.node_id = h.node_id AND NOT t.released
                   AND (SELECT d.pool = p.name FROM pool_disks d WHERE d.disk_id = t.disk_id)
                   AND (SELECT i.state = 'running' FROM instances i WHERE i.allocation_id = t.allocation_id) LIMIT 1)
         LIMIT 1) IS NULL;

-- name: resource_losses.excuse
-- other: under the rollout's lock; a condition leaves no row when it ends, so nothing else remembers a pool's outage
UPDATE workflows SET data = data || jsonb_build_object('pool_at_fault_ms', :now_ms::bigint)
 WHERE workflow_id = ANY (:workflow_ids::text[]);
