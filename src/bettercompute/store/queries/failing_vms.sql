-- VMs that had run, and have crashed, failed or been lost since. A crash is read from `outages`: its VM may run again.

-- name: failing_vms.on_changed_hosts
-- other: read at each step; begins at the few failing VMs, not at the many changed hosts
WITH starting_or_failed AS MATERIALIZED (
  -- `down_since` is set if the VM went down by no act of its customer.
  SELECT i.instance_id, (SELECT a.node_id FROM allocations a WHERE a.allocation_id = i.allocation_id) AS node_id,
         i.state, i.state_since, i.ran_in_boot,
         (SELECT o.since FROM outages o WHERE o.instance_id = i.instance_id AND o.until IS NULL
             AND o.cause IN ('host-reboot', 'cold-migration', 'migration-pause')) AS down_since
    FROM instances i WHERE i.state IN ('starting', 'failed') AND i.state_since >= at_ms(:since_ms::bigint)),
idle_booted_hosts AS MATERIALIZED (
  -- They have just booted, and have run no VM. A report covers all VMs of a host, so the first that has run is enough.
  SELECT s.node_id, s.boot_id, s.connected_at, s.seen_before_boot FROM node_sessions s
   WHERE s.seen_before_boot >= compute_now() - ms(:recent_ms)
     AND s.connected_at >= greatest(at_ms(:since_ms::bigint), compute_now() - 2 * ms(:hung_ms))
     AND (SELECT true FROM allocations a
           WHERE a.node_id = s.node_id AND a.booking_id IS NULL AND a.state <> 'ended'
             AND (SELECT i.ran_in_boot = s.boot_id FROM instances i WHERE i.allocation_id = a.allocation_id)
           LIMIT 1) IS NULL),

-- The ways in which a VM fails. Each has the columns of `failures`.
still_crashed AS (
  SELECT instance_id, node_id, since, since AS down_since, NULL AS stuck_as, true AS lasts FROM outages
   WHERE until IS NULL AND cause = 'crashed'),
crashed_lately AS (
  SELECT instance_id, node_id, since, since AS down_since, NULL AS stuck_as, false AS lasts FROM outages
   WHERE until >= greatest(at_ms(:since_ms::bigint), compute_now() - ms(:recent_ms)) AND cause = 'crashed'),
failed_or_not_started_again AS (
  SELECT instance_id, node_id, state_since, least(down_since, state_since), nullif(state, 'failed'), true
    FROM starting_or_failed
   WHERE CASE WHEN state = 'failed' THEN ran_in_boot IS NOT NULL ELSE down_since IS NOT NULL END),
lost_while_running AS (
  -- No index has the `lost` VMs, so they are found by their outages.
  SELECT i.instance_id, (SELECT a.node_id FROM allocations a WHERE a.allocation_id = i.allocation_id),
         i.state_since, o.since, NULL, true
    FROM outages o CROSS JOIN LATERAL (SELECT * FROM instances WHERE instance_id = o.instance_id LIMIT 1) i
   WHERE o.until IS NULL AND o.since >= at_ms(:since_ms::bigint) - ms(:hung_ms) AND i.state = 'lost'),
missing_since_reboot AS (
  -- These have no outage: they are unreported, or were lost while they were stopped, as after a drain.
  SELECT i.instance_id, s.node_id, CASE WHEN i.state = 'lost' THEN i.state_since ELSE s.connected_at END,
         s.seen_before_boot, CASE WHEN i.state <> 'lost' THEN 'unreported' END, true
    FROM idle_booted_hosts s
   CROSS JOIN LATERAL (
     SELECT allocation_id FROM allocations WHERE node_id = s.node_id AND booking_id IS NULL AND state <> 'ended' OFFSET 0) a
   CROSS JOIN LATERAL (SELECT * FROM instances WHERE allocation_id = a.allocation_id LIMIT 1) i
   WHERE i.state = 'lost'
      OR i.ran_in_boot NOT IN ('', s.boot_id)
         -- A host that shuts down reports its VMs as `off`.
         AND (i.state = 'running' OR i.state = 'off' AND i.state_since >= s.seen_before_boot - ms(:hung_ms))),
lost_on_retried_canary AS (
  -- These were stopped too, but their host's reboot may be long ago.
  SELECT i.instance_id, w.subject, i.state_since, i.state_since AS down_since, NULL, true
    FROM workflows w
   CROSS JOIN LATERAL (
     SELECT allocation_id FROM allocations WHERE node_id = w.subject AND booking_id IS NULL AND state <> 'ended' OFFSET 0) a
   CROSS JOIN LATERAL (SELECT * FROM instances WHERE allocation_id = a.allocation_id LIMIT 1) i
   WHERE w.rollout_id = :rollout_id AND w.state = 'succeeded' AND w.canary AND w.data -> 'first_change_ms' IS NOT NULL
     AND i.state = 'lost' AND i.state_since < w.started_at),
-- `since` is when the failure showed. `stuck_as` is `starting` or `unreported` for a VM that may yet come back.
failures (instance_id, node_id, since, down_since, stuck_as, lasts) AS MATERIALIZED (
  TABLE still_crashed UNION ALL TABLE crashed_lately UNION ALL TABLE failed_or_not_started_again
  UNION ALL TABLE lost_while_running UNION ALL TABLE missing_since_reboot UNION ALL TABLE lost_on_retried_canary),

failures_after_change AS (
  SELECT f.*, w.workflow_id, w.subject, w.changed_at, w.started_at, w.ended_at, w.watched_until,
         reboot.boot_id, reboot.back_at, reboot.seen_before_boot
    FROM failures f CROSS JOIN LATERAL {blamed_turn f.node_id f.since} w
    LEFT JOIN LATERAL (
     -- The host's reboot since its change. Only the latest connect is stored, so `back_at` is capped by the time at
     -- which the host had to be back. Otherwise a host that keeps reconnecting would be awaited for ever.
     SELECT s.boot_id, s.seen_before_boot,
            least(s.connected_at, greatest(w.ended_at, s.seen_before_boot + ms(:return_ms))) AS back_at
       FROM node_sessions s
      WHERE s.node_id = f.node_id AND s.seen_before_boot >= w.changed_at - ms(:hung_ms) LIMIT 1) reboot ON true
   -- A failure from before a retry counts only if it lasts.
   WHERE w.is_watched AND f.since >= w.watched_from AND (f.lasts OR f.since >= w.started_at)),
failures_in_watch AS (
  -- A VM that went down during the watch counts even if it is reported after the watch, or after the wait for it.
  SELECT * FROM failures_after_change
   WHERE down_since <= watched_until
     AND since <= ms(:hung_ms)
         + greatest(watched_until, CASE WHEN seen_before_boot <= watched_until THEN back_at + ms(:hung_ms) END)),
watched_vms AS MATERIALIZED (
  SELECT workflow_id, subject, node_id, changed_at, ended_at, boot_id, back_at, instance_id, max(stuck_as) AS stuck_as,
         -- A start that was requested while the host was down can begin only when the host is back.
         stuck_as IS NOT NULL AND greatest(since, back_at) > compute_now() - ms(:hung_ms)
         -- A retry may have fixed what an earlier attempt broke, so those VMs get time to come back.
         OR lasts AND changed_at < started_at AND least(since, down_since) < started_at
            AND ended_at > compute_now() - ms(:hung_ms) AS is_awaited
    FROM failures_in_watch
   GROUP BY workflow_id, subject, node_id, changed_at, ended_at, boot_id, back_at, instance_id, is_awaited)
SELECT w.workflow_id, w.subject, w.node_id, to_ms(w.ended_at) AS ended_at_ms, to_ms(w.back_at) AS back_at_ms,
       i.instance_id, i.owner, w.is_awaited,
       CASE WHEN i.state = 'failed' THEN i.reason
            WHEN i.state = 'lost' THEN 'lost'
            WHEN w.stuck_as = 'starting' THEN coalesce(nullif(i.reason, ''), 'starting')
            ELSE coalesce(w.stuck_as, 'crashed') END AS reason,
       w.stuck_as IS NOT NULL OR i.state = 'lost' OR outage.is_new IS NOT NULL AS is_down,
       (outage.is_new AND i.ran_in_boot <> w.boot_id) IS TRUE AS is_down_since_reboot,
       CASE WHEN w.node_id IN (SELECT node_id FROM idle_booted_hosts) THEN 0 ELSE (
         SELECT count(*) FROM allocations a
          WHERE a.node_id = w.node_id AND a.booking_id IS NULL AND a.state <> 'ended'
            AND (SELECT r.state = 'running' AND r.part_of IS NULL FROM instances r WHERE r.allocation_id = a.allocation_id)
       ) END AS running
  FROM watched_vms w CROSS JOIN LATERAL (SELECT * FROM instances WHERE instance_id = w.instance_id LIMIT 1) i
  LEFT JOIN LATERAL (
    -- The outage of a reboot begins at the host's last heartbeat, which may precede its change.
    SELECT o.since >= w.changed_at - CASE WHEN o.cause = 'host-reboot' THEN ms(:hung_ms) ELSE ms(0) END AS is_new
      FROM outages o WHERE o.instance_id = i.instance_id AND o.until IS NULL LIMIT 1) outage ON true
 WHERE i.part_of IS NULL
   -- `host-lost` and `host-unknown` are not reported by a host.
   AND (i.state <> 'lost' OR outage.is_new IS NOT FALSE AND i.reason NOT IN ('host-lost', 'host-unknown'))
   -- The VM had not crashed shortly before the change.
   AND (SELECT true FROM outages o WHERE o.instance_id = i.instance_id AND o.cause = 'crashed' AND o.since < w.changed_at
           AND (o.until IS NULL OR o.until > w.changed_at - ms(:history_ms)) LIMIT 1) IS NULL
 ORDER BY w.node_id, i.instance_id;

-- name: failing_vms.broken_target
-- other: read once in each step of a rollout that is draining hosts; reads migrations only if a host has the condition
WITH drained AS MATERIALIZED (
  SELECT array_agg(subject) FILTER (WHERE data ? 'drain_since_ms') AS node_ids,
         at_ms(greatest(max((data ->> 'retried_ms')::bigint), :since_ms::bigint)) AS since
    FROM workflows WHERE rollout_id = :rollout_id)
SELECT k.message FROM node_conditions k CROSS JOIN drained d
 WHERE k.type = 'ArrivalsFail' AND k.status = 'true' AND k.changed_at >= d.since
   AND (SELECT c.enabled FROM capacity c WHERE c.node_id = k.node_id)
   AND (SELECT true FROM workflows m
         WHERE m.rollout_id IS NULL AND m.ended_at BETWEEN greatest(d.since, k.changed_at - ms(:target_ms)) AND compute_now()
           AND m.type = 'move' AND m.data -> 'node_ids' ->> 0 = ANY (d.node_ids) AND m.data -> 'node_ids' ->> 1 = k.node_id
         LIMIT 1)
 ORDER BY k.node_id LIMIT 1;

-- name: failing_vms.on_arrival
-- other: read at each step of a drain, and when a VM fails that has migrated. A migration's `node_ids` are its source
-- and its target. A drain counts its failed migrations itself, but a VM can crash on its target however those end
WITH migrations AS (
  SELECT subject, data, state, started_at, ended_at FROM workflows
   WHERE rollout_id IS NULL AND type = 'move' AND ended_at BETWEEN at_ms(:since_ms::bigint) AND compute_now()
   UNION ALL
  SELECT subject, data, state, started_at, compute_now() FROM workflows
   WHERE rollout_id IS NULL AND type = 'move' AND ended_at IS NULL AND state = 'running'),
arrivals AS MATERIALIZED (
  SELECT substr(subject, length('instance/') + 1) AS instance_id, data -> 'node_ids' ->> 1 AS node_id, started_at,
         ended_at + ms(:arrival_ms) AS watched_until, count(*) OVER (PARTITION BY data -> 'node_ids' ->> 1) AS arrived
    FROM migrations
   WHERE data -> 'node_ids' ->> 0 = :source_id::text AND state = 'succeeded'
      OR data -> 'node_ids' ->> 1 = :target_id::text AND started_at >= at_ms(:since_ms::bigint))
SELECT DISTINCT m.node_id, m.arrived, i.instance_id, i.owner,
       CASE WHEN i.state = 'failed' THEN i.reason ELSE 'crashed' END AS reason,
       (SELECT true FROM outages o WHERE o.instance_id = i.instance_id AND o.until IS NULL) IS NOT NULL AS is_down,
       false AS is_down_since_reboot
  FROM arrivals m
 CROSS JOIN LATERAL (SELECT * FROM instances WHERE instance_id = m.instance_id LIMIT 1) i
 CROSS JOIN LATERAL (
   SELECT bool_or(o.node_id = m.node_id AND o.since BETWEEN m.started_at AND m.watched_until) AS on_arrival,
          bool_or(o.since < m.started_at AND (o.until IS NULL OR o.until > m.started_at - ms(:history_ms))) AS earlier
     FROM outages o WHERE o.instance_id = m.instance_id AND o.cause = 'crashed') crashed
 WHERE crashed.earlier IS NOT TRUE
   AND (crashed.on_arrival
        OR i.state = 'failed' AND i.ran_in_boot IS NOT NULL AND i.state_since BETWEEN m.started_at AND m.watched_until
           -- A VM that has migrated again has failed on a later host.
           AND (SELECT a.node_id FROM allocations a WHERE a.allocation_id = i.allocation_id) = m.node_id);
