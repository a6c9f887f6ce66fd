-- VMs that had run, and have crashed or failed since. A crash is read from `outages`, because its VM may run again.

-- name: failing_vms.on_changed_hosts
-- other: read at each step; begins at the few failing VMs, not at the many changed hosts. A drained host is watched
-- until the rollout ends, as in `rollout_watch.offline`. A VM hangs if it went down by no act of its customer, and has
-- been `starting` for long
WITH failures AS MATERIALIZED (
  SELECT instance_id, node_id, since, false AS hangs FROM outages WHERE until IS NULL AND cause = 'crashed'
   UNION ALL
  SELECT instance_id, node_id, since, false FROM outages
   WHERE until >= greatest(at_ms(:since_ms::bigint), compute_now() - ms(:recent_ms)) AND cause = 'crashed'
   UNION ALL
  SELECT i.instance_id, (SELECT a.node_id FROM allocations a WHERE a.allocation_id = i.allocation_id), i.state_since,
         false
    FROM instances i WHERE i.state = 'failed' AND i.ran_in_boot IS NOT NULL AND i.state_since >= at_ms(:since_ms::bigint)
   UNION ALL
  SELECT i.instance_id, (SELECT a.node_id FROM allocations a WHERE a.allocation_id = i.allocation_id), i.state_since,
         true
    FROM instances i
   WHERE i.state = 'starting' AND i.state_since BETWEEN at_ms(:since_ms::bigint) AND compute_now() - ms(:hung_ms)
     AND (SELECT o.cause FROM outages o WHERE o.instance_id = i.instance_id AND o.until IS NULL)
         IN ('host-reboot', 'cold-migration', 'migration-pause')),
watched AS MATERIALIZED (
  SELECT w.workflow_id, f.node_id, w.started_at, w.ended_at, f.instance_id, bool_or(f.hangs) AS hangs
    FROM failures f
   CROSS JOIN LATERAL (SELECT * FROM workflows WHERE rollout_id = :rollout_id AND subject = f.node_id LIMIT 1) w
   WHERE w.state = 'succeeded' AND NOT w.forgiven
     AND f.since >= greatest(w.started_at, at_ms((w.data ->> 'reopened_ms')::bigint))
     AND (w.type = 'drain' AND :watch_ms::bigint > 0
          OR f.since <= greatest(w.ended_at, w.soak_restarted_at) + ms(:watch_ms)
                        + CASE WHEN w.canary THEN ms(:soak_ms) ELSE ms(0) END)
   GROUP BY w.workflow_id, f.node_id, w.started_at, w.ended_at, f.instance_id)
SELECT w.workflow_id, w.node_id, to_ms(w.ended_at) AS ended_at_ms, i.instance_id, i.owner,
       CASE WHEN i.state = 'failed' THEN i.reason
            WHEN w.hangs THEN coalesce(nullif(i.reason, ''), 'starting') ELSE 'crashed' END AS reason,
       (SELECT true FROM outages o WHERE o.instance_id = i.instance_id AND o.until IS NULL) IS NOT NULL AS is_down,
       (SELECT count(*) FROM allocations a
         WHERE a.node_id = w.node_id AND a.booking_id IS NULL AND a.state <> 'ended'
           AND (SELECT r.state = 'running' AND r.part_of IS NULL FROM instances r WHERE r.allocation_id = a.allocation_id)
       ) AS running
  FROM watched w CROSS JOIN LATERAL (SELECT * FROM instances WHERE instance_id = w.instance_id LIMIT 1) i
 WHERE i.part_of IS NULL
   AND (SELECT true FROM outages o WHERE o.instance_id = i.instance_id AND o.cause = 'crashed' AND o.since < w.started_at
           AND (o.until IS NULL OR o.until > w.started_at - ms(:history_ms)) LIMIT 1) IS NULL
 ORDER BY w.node_id, i.instance_id;

-- name: failing_vms.after_leaving
-- other: read at each step of a drain; the first of a migration's `node_ids` is its source
WITH arrivals AS MATERIALIZED (
  SELECT substr(subject, length('instance/') + 1) AS instance_id, data -> 'node_ids' ->> 1 AS node_id, started_at,
         ended_at + ms(:arrival_ms) AS watched_until
    FROM workflows
   WHERE rollout_id IS NULL AND ended_at BETWEEN at_ms(:since_ms::bigint) AND compute_now()
     AND type = 'move' AND state = 'succeeded' AND data -> 'node_ids' ->> 0 = :node_id)
SELECT DISTINCT i.instance_id, i.owner, CASE WHEN i.state = 'failed' THEN i.reason ELSE 'crashed' END AS reason,
       (SELECT true FROM outages o WHERE o.instance_id = i.instance_id AND o.until IS NULL) IS NOT NULL AS is_down
  FROM arrivals m
 CROSS JOIN LATERAL (SELECT * FROM instances WHERE instance_id = m.instance_id LIMIT 1) i
 CROSS JOIN LATERAL (
   SELECT bool_or(o.node_id = m.node_id AND o.since BETWEEN m.started_at AND m.watched_until) AS on_arrival,
          bool_or(o.since < m.started_at AND (o.until IS NULL OR o.until > m.started_at - ms(:history_ms))) AS earlier
     FROM outages o WHERE o.instance_id = m.instance_id AND o.cause = 'crashed') crashed
 WHERE crashed.earlier IS NOT TRUE
   AND (crashed.on_arrival
        OR i.state = 'failed' AND i.ran_in_boot IS NOT NULL AND i.state_since BETWEEN m.started_at AND m.watched_until);
