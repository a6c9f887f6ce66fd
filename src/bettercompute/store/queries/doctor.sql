-- Queries of `doctor`. Each returns a limited number of rows, whatever the size of the fleet.

-- name: doctor.server
-- other: read
SELECT to_ms(compute_now()) AS now_ms, to_ms(database_now()) - to_ms(compute_now()) AS clock_ahead_ms,
       pg_notification_queue_usage() AS notify_queue_share;

-- name: doctor.host_state
-- other: read, also on a standby
SELECT pg_is_in_recovery() AS is_standby, (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint AS started_us,
       to_ms(coalesce((SELECT ran_at FROM controller_runs WHERE name = :controller), written_at)) AS known_until_ms
  FROM database_identity;

-- name: doctor.versions
-- other: read
SELECT (SELECT max(version) FROM schema_migrations) AS schema,
       split_part(current_setting('server_version'), ' ', 1) AS postgresql;

-- name: doctor.processes
-- other: read; a gateway has a lease, and an api or a worker has one connection that listens for notifications
SELECT 'gateway' AS role, name, version AS release, advertise_url AS address
  FROM leases WHERE retired_at IS NULL AND expires_at > compute_now()
UNION ALL
SELECT CASE WHEN application_name LIKE 'worker-%' THEN 'worker' ELSE 'api' END,
       CASE WHEN application_name LIKE 'worker-%' THEN split_part(application_name, ' ', 1) ELSE 'api-' || pid END,
       substring(application_name FROM ' ([0-9][^ ]*)$'), host(client_addr)
  FROM pg_stat_activity
 WHERE datname = current_database()
   AND (application_name LIKE 'better-compute api listen%' OR application_name LIKE 'worker-% controllers%')
 ORDER BY 1, 2 LIMIT :named_max;

-- name: doctor.gateways
-- other: read; a handful of rows
SELECT name, to_ms(compute_now()) - to_ms(expires_at) AS expired_for_ms, draining OR drain_requested_at IS NOT NULL AS draining,
       to_ms(compute_now()) - to_ms(started_at) AS age_ms, clock_offset_ms, revocations_age_ms,
       to_ms(serving_not_after) - to_ms(compute_now()) AS serving_left_ms, advertise_url, serving_names
  FROM leases WHERE retired_at IS NULL
 ORDER BY name;

-- name: doctor.oldest_unnumbered
-- other: read; the event that has waited longest for its position in the stream
SELECT to_ms(compute_now()) - to_ms(created_at) AS age_ms FROM outbox WHERE position IS NULL ORDER BY arrival LIMIT 1;

-- name: doctor.conditions
-- other: read; conditions that nodes reported
SELECT node_id, type, reason FROM node_conditions
 WHERE status = 'true' AND type = ANY (:types::text[])
 ORDER BY type, node_id LIMIT :named_max;

-- name: doctor.expiring
-- other: read; connected nodes whose certificate should have been renewed
SELECT c.node_id, to_ms(c.not_after) - to_ms(compute_now()) AS left_ms
  FROM node_certs c JOIN node_sessions s ON s.node_id = c.node_id
 WHERE c.superseded_at IS NULL AND c.revoked_at IS NULL AND s.gateway_id IS NOT NULL
   AND c.not_after > compute_now() AND c.not_after < compute_now() + ms(:within_ms)
   AND c.not_after - compute_now() < (c.not_after - c.issued_at) / 6
   AND NOT EXISTS (SELECT FROM node_certs y WHERE y.node_id = c.node_id AND y.superseded_at IS NULL
                      AND y.revoked_at IS NULL AND y.not_after > c.not_after)
 ORDER BY c.not_after LIMIT :named_max;

-- name: doctor.locked_out
-- other: read; disconnected nodes that have no certificate to reconnect with
SELECT n.node_id
  FROM (SELECT node_id, identity_generation, quarantined_at, revoked_at FROM nodes
         WHERE state IN ('disconnected', 'unreachable') AND role <> 'ramdisk' ORDER BY node_id LIMIT :looked_at_max) n
 WHERE n.quarantined_at IS NULL AND n.revoked_at IS NULL
   AND NOT EXISTS (SELECT FROM node_certs c WHERE c.node_id = n.node_id AND c.identity_generation = n.identity_generation
                      AND c.superseded_at IS NULL AND c.revoked_at IS NULL
                      AND c.not_after > compute_now() - ms(:comes_back_ms::bigint))
 ORDER BY n.node_id LIMIT :named_max;

-- name: doctor.quarantined
-- other: read
SELECT node_id, quarantine_reason AS reason FROM nodes WHERE quarantined_at IS NOT NULL
 ORDER BY node_id LIMIT :named_max;

-- name: doctor.unsettled
-- other: read; nodes whose sessions end often, from the newest events of this type. A machine's workflow restarts
-- it on purpose, and the old session may time out after the workflow has ended
SELECT node_id, count(*) AS ends
  FROM (SELECT node_id, type, created_at FROM outbox WHERE created_at > compute_now() - ms(:within_ms)
         ORDER BY created_at DESC LIMIT :looked_at_max) newest
 WHERE type = :event_type
   AND (SELECT n.role FROM nodes n WHERE n.node_id = newest.node_id) <> 'ramdisk'
   AND (SELECT true FROM workflows w
         WHERE w.agent_id IS NOT NULL AND w.subject = newest.node_id AND w.started_at <= newest.created_at
           AND (w.state = 'running' OR w.ended_at > newest.created_at - interval '1 minute') LIMIT 1) IS NULL
 GROUP BY node_id HAVING count(*) >= :ends_min
 ORDER BY count(*) DESC, node_id LIMIT :named_max;

-- name: doctor.behind
-- other: read; connected nodes with an older trust bundle
SELECT s.node_id FROM node_sessions s
 WHERE s.gateway_id IS NOT NULL AND s.trust_version < :version::bigint
 ORDER BY s.node_id LIMIT :named_max;

-- name: doctor.other_set
-- other: read; connected nodes with another approver set than the published one
SELECT s.node_id, s.trust_version FROM node_sessions s
 WHERE s.gateway_id IS NOT NULL
   AND (s.approver_set_epoch IS DISTINCT FROM :epoch::bigint OR s.approver_set_sha256 IS DISTINCT FROM :sha256::bytea)
 ORDER BY s.node_id LIMIT :named_max;

-- name: doctor.presence
-- other: read; one scan of the nodes that have connected before and may connect now
SELECT count(*) AS expected, count(*) FILTER (WHERE state <> 'connected') AS offline,
       coalesce((array_agg(node_id ORDER BY node_id) FILTER (WHERE state = 'unreachable'))[1:(:named_max::int)], '{}') AS unreachable
  FROM nodes
 WHERE state <> 'joined' AND revoked_at IS NULL AND (locked_at IS NULL OR locked_until <= compute_now())
   AND (role <> 'ramdisk' OR state = 'connected');

-- name: doctor.not_told
-- other: read; connected daemons that learn addresses only with a certificate, and got theirs before the newest address
SELECT s.node_id FROM node_sessions s JOIN node_certs c ON c.serial = s.cert_serial
 WHERE s.gateway_id IS NOT NULL AND NOT s.signed_only AND :learns::text <> ALL (s.capabilities)
   AND c.issued_at < (SELECT max(since) FROM (SELECT min(started_at) AS since FROM leases
                                               WHERE advertise_url = ANY (:urls::text[]) GROUP BY advertise_url) firsts)
 ORDER BY s.node_id LIMIT :named_max;

-- name: doctor.hosts_away
-- other: read; what a failover has left on a fenced host is no guest
SELECT c.node_id FROM capacity c JOIN node_sessions s USING (node_id)
 WHERE s.gateway_id IS NULL
   AND EXISTS (SELECT FROM allocations a JOIN instances i USING (allocation_id)
                WHERE a.node_id = c.node_id AND a.state <> 'ended' AND i.state <> 'lost'
                  AND NOT (i.part_of IS NOT NULL AND i.state = 'deleting' AND c.node_id = ANY (:fenced::text[])))
 ORDER BY c.node_id LIMIT :named_max;

-- name: doctor.hosts_without_room
-- other: read
SELECT c.node_id FROM capacity c JOIN node_sessions s USING (node_id)
 WHERE c.enabled AND s.gateway_id IS NOT NULL AND s.connected_at <= compute_now() - ms(:connected_ms)
   AND (c.room IS NULL OR c.reported_session_id IS DISTINCT FROM s.session_id)
 ORDER BY c.node_id LIMIT :named_max;

-- name: doctor.hosts_of_instances
-- other: read; one scan of the instances
SELECT a.node_id, min(i.name) AS name, count(*) - 1 AS more
  FROM instances i JOIN allocations a USING (allocation_id) JOIN node_sessions s USING (node_id)
 WHERE i.state <> 'deleted' AND i.state = ANY (:states::text[]) AND i.state_since <= compute_now() - ms(:for_ms)
   AND (s.gateway_id IS NOT NULL OR i.state IN ('lost', 'importing'))
 GROUP BY a.node_id ORDER BY a.node_id LIMIT :named_max;

-- name: doctor.hosts_of_reasons
-- other: read; one scan of the instances
SELECT a.node_id, min(i.name || ' (' || i.reason || ')') AS name, count(*) - 1 AS more
  FROM instances i JOIN allocations a USING (allocation_id)
 WHERE i.state = 'running' AND i.reason = ANY (:reasons::text[]) AND i.part_of IS NULL
 GROUP BY a.node_id ORDER BY a.node_id LIMIT :named_max;

-- name: doctor.hosts_of_switches
-- other: read; one scan of the instances
SELECT a.node_id, min(i.name) AS name, count(*) - 1 AS more
  FROM instances i JOIN allocations a USING (allocation_id)
 WHERE i.state <> 'deleted' AND i.switching_since <= compute_now() - ms(:for_ms)
 GROUP BY a.node_id ORDER BY a.node_id LIMIT :named_max;

-- name: doctor.bookings_at_risk
-- other: read
SELECT node_id, min(booking_id || ' (' || risk || ')') AS name, count(*) - 1 AS more
  FROM allocations
 WHERE risk <> '' AND replaced_by IS NULL AND ends_at > compute_now()
 GROUP BY node_id ORDER BY node_id LIMIT :named_max;

-- name: doctor.nodes_with_competing_bookings
-- other: read
SELECT node_id FROM allocations
 WHERE booking_id IS NOT NULL AND state <> 'ended' AND ends_at > compute_now()
 GROUP BY node_id HAVING count(*) > 1 AND bool_or(whole_node OR vcpus > 0 OR memory_bytes > 0);

-- name: doctor.bookings_rolled_back
-- other: read
SELECT a.node_id, min(booking_id) AS name, count(*) - 1 AS more
  FROM clusters c JOIN allocations a USING (booking_id)
 WHERE c.state = 'failed' AND a.state <> 'ended' AND a.replaced_by IS NULL AND a.ends_at > compute_now()
 GROUP BY a.node_id ORDER BY a.node_id LIMIT :named_max;

-- name: doctor.bookings_stuck
-- other: read; a node without a room has only plain holds, about which it reports nothing
SELECT a.node_id, min(a.booking_id || CASE a.state WHEN 'ending' THEN ' (ending)' ELSE ' (waiting)' END) AS name,
       count(*) - 1 AS more
  FROM allocations a JOIN bookings b USING (booking_id) JOIN capacity c USING (node_id)
       JOIN node_sessions s USING (node_id)
 WHERE a.booking_id IS NOT NULL AND a.state <> 'ended' AND a.starts_at <= compute_now()
   AND s.gateway_id IS NOT NULL AND s.connected_at <= compute_now() - ms(:for_ms)
   AND CASE WHEN a.state = 'ending' THEN a.ends_at <= compute_now() - ms(:for_ms)
            ELSE b.state = 'waiting' AND b.state_since <= compute_now() - ms(:for_ms)
                 AND (a.state = 'booked' OR (a.reported <> :active AND c.room IS NOT NULL)) END
 GROUP BY a.node_id ORDER BY a.node_id LIMIT :named_max;

-- name: doctor.failed_workflows
-- other: read; a later try that was cancelled has mended nothing. It starts at the instances, which have no history
SELECT (SELECT a.node_id FROM allocations a WHERE a.allocation_id = i.allocation_id) AS node_id,
       min(i.name || ' (' || w.reason || ')') AS name, count(*) - 1 AS more
  FROM instances i
 CROSS JOIN LATERAL (SELECT f.workflow_id, f.subject, f.type, f.reason, f.ended_at FROM workflows f
                      WHERE f.rollout_id IS NULL AND f.state = 'failed' AND f.subject = 'instance/' || i.instance_id
                        AND f.type = :type
                      ORDER BY f.workflow_id DESC LIMIT 1) w
 WHERE w.ended_at > compute_now() - ms(:within_ms::bigint) AND w.reason <> 'overtaken'
   AND i.state NOT IN ('deleting', 'deleted')
   AND NOT EXISTS (SELECT FROM workflows l
                    WHERE l.rollout_id IS NULL AND l.subject = w.subject AND l.workflow_id > w.workflow_id
                      AND l.type = w.type AND l.state IN ('succeeded', 'failed'))
 GROUP BY 1 ORDER BY 1 LIMIT :named_max;

-- name: doctor.drains_stuck
-- other: read; the first node of a move is its old host
SELECT c.node_id, min(i.name) AS name, count(*) - 1 AS more
  FROM capacity c JOIN allocations a USING (node_id) JOIN instances i USING (allocation_id)
 WHERE c.drain_since <= compute_now() - ms(:idle_ms)
   AND a.state <> 'ended' AND i.part_of IS NULL AND i.state <> 'deleting'
   AND NOT EXISTS (SELECT FROM workflows w
                    WHERE w.rollout_id IS NULL AND (w.ended_at IS NULL OR w.ended_at > compute_now() - ms(:idle_ms))
                      AND w.type = 'move' AND w.data -> 'node_ids' ->> 0 = c.node_id)
 GROUP BY c.node_id ORDER BY c.node_id LIMIT :named_max;

-- name: doctor.instances_left_over
-- other: read; one scan of the instances. One that a user has given such a name is no younger than its allocation.
SELECT a.node_id, min(i.name) AS name, count(*) - 1 AS more
  FROM instances i JOIN allocations a USING (allocation_id)
 WHERE i.state = 'stopped' AND i.part_of IS NULL AND i.name ~ '-old(-[0-9]+)?$'
   AND i.created_at > a.created_at + interval '1 second'
 GROUP BY a.node_id ORDER BY a.node_id LIMIT :named_max;
