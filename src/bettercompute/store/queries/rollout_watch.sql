-- What becomes of a rollout's nodes after their change.

-- name: rollout_watch.remember_hosts_beside
-- other: under the rollout's lock; a retry keeps the conditions from before the first change. A host that is offline
-- already can show no harm
INSERT INTO rollout_hosts_beside AS b (rollout_id, host_id, node_id, conditions_before)
SELECT :rollout_id, pair.host_id, pair.node_id,
       to_jsonb(ARRAY (SELECT d.type FROM node_conditions d WHERE d.node_id = pair.host_id AND d.status = 'true'))
  FROM unnest(:host_ids::text[], :node_ids::text[]) AS pair (host_id, node_id)
 WHERE (SELECT n.state = 'connected' FROM nodes n WHERE n.node_id = pair.host_id)
ON CONFLICT (rollout_id, host_id, node_id) DO UPDATE SET conditions_before = excluded.conditions_before
 WHERE (SELECT NOT w.data ? 'first_change_ms' FROM workflows w WHERE w.rollout_id = b.rollout_id AND w.subject = b.node_id);

-- name: rollout_watch.offline
-- other: read at each step; begins at the few offline nodes, not at the many changed ones. A turn has one row, which is
-- about its own node if that is offline
WITH gone AS MATERIALIZED (
  SELECT n.node_id, n.state_changed_at, (SELECT s.disconnected_at FROM node_sessions s WHERE s.node_id = n.node_id)
    FROM nodes n
   WHERE n.state IN ('disconnected', 'unreachable') AND n.state_changed_at >= at_ms(:created_at_ms::bigint)),
after_change AS (
  -- A node is not to blame while no gateway has been up for long enough, or while an operator's command restarts it.
  -- Nor is it while another rollout's turn waits for its reboot, or for a time after a reboot that an ended turn expects.
  SELECT w.workflow_id, w.subject, gone.node_id, gone.disconnected_at,
         NOT EXISTS (SELECT FROM leases l WHERE l.expires_at > compute_now() AND NOT l.draining
                        AND l.started_at < compute_now() - ms(:return_ms))
         OR EXISTS (SELECT FROM commands c WHERE c.node_id IN (w.subject, gone.node_id) AND c.state IN (2, 3, 4)
                       AND c.kind = ANY (:restarting_kinds::text[])
                       AND c.dispatched_at > compute_now() - ms(:restart_ms))
         OR EXISTS (SELECT FROM commands c CROSS JOIN LATERAL (
                           SELECT state, type, data FROM workflows
                            WHERE rollout_id = c.batch_id AND subject = c.node_id AND command_id = c.id LIMIT 1) later
                     WHERE c.node_id IN (w.subject, gone.node_id) AND c.kind = ANY (:rebooting_kinds::text[])
                       AND c.batch_id <> :rollout_id AND c.dispatched_at BETWEEN w.changed_at AND gone.disconnected_at
                       AND CASE WHEN later.state = 'running' THEN later.type = 'drain' OR later.data ? 'reboot_due_ms'
                                ELSE to_ms(gone.disconnected_at) <= (later.data ->> 'may_reboot_until_ms')::bigint
                                 AND gone.disconnected_at > compute_now() - ms(:restart_ms) END) AS excused
    FROM gone CROSS JOIN LATERAL {blamed_turn gone.node_id gone.state_changed_at} w
   WHERE w.is_watched AND gone.disconnected_at <= w.watched_until
     AND to_ms(gone.disconnected_at) >= coalesce((w.data ->> 'reopened_ms')::bigint, 0)),
after_failed_script AS (
  -- Such a node cannot fail again, so it counts only for as long as a changed one has to return.
  SELECT w.workflow_id, w.subject, gone.node_id, gone.disconnected_at, true AS excused
    FROM gone JOIN workflows w ON w.rollout_id = :rollout_id AND w.subject = gone.node_id
   WHERE w.state NOT IN ('succeeded', 'running') AND gone.disconnected_at > compute_now() - ms(:return_ms)
     AND to_ms(gone.disconnected_at) <= (w.data ->> 'may_reboot_until_ms')::bigint)
SELECT DISTINCT ON (subject) workflow_id, subject, node_id, to_ms(disconnected_at) AS since_ms, excused
  FROM (TABLE after_change UNION ALL TABLE after_failed_script) offline
 ORDER BY subject, node_id = subject DESC, node_id;

-- name: rollout_watch.fenced
-- other: read at each step; begins at the few fences since the rollout began, also the lifted ones. A fence from
-- before a retry is over, like a crash
WITH fences AS MATERIALIZED (
  SELECT node_id, created_at FROM pool_fences WHERE fenced_at >= at_ms(:created_at_ms::bigint) AND NOT was_rebooting)
SELECT DISTINCT w.workflow_id, w.subject, f.node_id
  FROM fences f CROSS JOIN LATERAL {blamed_turn f.node_id f.created_at} w
 WHERE w.is_watched AND f.created_at BETWEEN greatest(w.watched_from, w.started_at) AND w.watched_until
   -- If the change has not brought the pool back, an operator fences the host to fail its VMs over.
   AND NOT w.conditions_before ? 'PoolUnreachable'
 ORDER BY w.subject, f.node_id;

-- name: rollout_watch.expect_reboots
-- other: under the rollout's lock; it is in `data`, because a retry resets the workflow's end and its command
UPDATE workflows
   SET data = data || jsonb_build_object(
         'may_reboot_until_ms', greatest(:now_ms::bigint, (data ->> 'reboot_due_ms')::bigint) + :watch_ms::bigint)
 WHERE workflow_id = ANY (:workflow_ids::text[]);

-- name: rollout_watch.may_reboot
-- other: read at each step of a rollout that drains or reboots; the nodes whose failed command may still
-- reboot them. With `canary` and `tries`, the index skips the many nodes that have had no turn
SELECT workflow_id, (data ->> 'may_reboot_until_ms')::bigint AS until_ms FROM workflows
 WHERE rollout_id = :rollout_id AND state IN ('failed', 'waiting', 'skipped')
   AND canary IN (true, false) AND tries >= :tries_min
   AND (data ->> 'may_reboot_until_ms')::bigint > :now_ms::bigint AND workflow_id <> ALL (:except_ids::text[]);

-- name: rollout_watch.results
-- other: read once for each page of finished scripts
SELECT w.workflow_id, (SELECT result FROM commands WHERE id = w.command_id) AS result
  FROM workflows w WHERE w.workflow_id = ANY (:workflow_ids::text[]);

-- name: rollout_watch.schedule_reboots
-- other: under the rollout's lock
UPDATE workflows w
   SET data = w.data || jsonb_build_object('reboot_due_ms', due.at_ms), message = due.message, revision = :revision
  FROM unnest(:workflow_ids::text[], :due_ms::bigint[], :messages::text[]) AS due (workflow_id, at_ms, message)
 WHERE w.workflow_id = due.workflow_id;

-- name: rollout_watch.mark_rebooting
-- other: under the rollout's lock
UPDATE rollouts SET reboots_since = compute_now() WHERE rollout_id = :rollout_id AND reboots_since IS NULL;

-- name: rollout_watch.finished_waits
-- other: read at each step of a rollout whose script reboots; reads the running nodes
WITH awaited AS MATERIALIZED (
  SELECT w.workflow_id, (w.data ->> 'reboot_due_ms')::bigint AS due_ms,
         (SELECT s.boot_id <> c.sent_boot_id FROM commands c JOIN node_sessions s USING (node_id)
           WHERE c.id = w.command_id) IS TRUE AS has_rebooted
    FROM workflows w WHERE w.rollout_id = :rollout_id AND w.state = 'running' AND w.data -> 'reboot_due_ms' IS NOT NULL)
SELECT workflow_id, has_rebooted FROM awaited
 WHERE has_rebooted OR due_ms <= :overdue_ms::bigint OR NOT :are_slots_needed::boolean
 ORDER BY workflow_id;

-- name: rollout_watch.remember_boots
-- other: under the rollout's lock
UPDATE workflows w SET data = w.data || jsonb_build_object('boot_id', coalesce(s.boot_id, ''))
  FROM node_sessions s WHERE w.workflow_id = ANY (:workflow_ids::text[]) AND s.node_id = w.subject;

-- name: rollout_watch.mark_reopened
-- other: an operator reopens an ended rollout
UPDATE workflows SET data = data || jsonb_build_object('reopened_ms', to_ms(compute_now()))
 WHERE rollout_id = :rollout_id AND state = 'succeeded' AND type = 'drain';

-- name: rollout_watch.down_together
-- other: read once, when drained hosts fail. For each, two rows count the witnesses in its site, and those of them that
-- went down when it did. One has the nodes without the change, and the other those whose change was `settled_ms` old
-- by then. Agents on its own machine are no witnesses. Both counts stop at `at_most`. A count that stays below it
-- reads all candidates, so they are narrowed once for each site
WITH harmed AS MATERIALIZED (
  SELECT n.node_id, n.site, s.boot_id, coalesce(s.disconnected_at, s.seen_before_boot) AS down_at
    FROM nodes n JOIN node_sessions s USING (node_id) WHERE n.node_id = ANY (:node_ids::text[])),
site_nodes AS MATERIALIZED (
  SELECT n.node_id, n.site, s.boot_id, s.disconnected_at, s.seen_before_boot,
         coalesce(w.data ->> 'phase', 'draining') <> 'draining' AS is_changed,
         CASE WHEN w.data @> '{"phase": "returning"}' THEN at_ms((w.data ->> 'since_ms')::bigint) END AS changed_at
    FROM nodes n JOIN node_sessions s USING (node_id)
    LEFT JOIN workflows w ON w.rollout_id = :rollout_id AND w.subject = n.node_id
   WHERE n.site IN (SELECT site FROM harmed)
     AND (n.state = 'connected' OR s.disconnected_at >= at_ms(:created_at_ms::bigint)))
SELECT counted.node_id, counted.witnesses, counted.down
  FROM (SELECT site, min(down_at) AS first_down_at, max(down_at) AS last_down_at FROM harmed GROUP BY site) outage
 CROSS JOIN (VALUES (false), (true)) AS kind (is_changed)
 CROSS JOIN LATERAL (
   WITH candidates AS MATERIALIZED (
     SELECT * FROM site_nodes u
      WHERE u.site = outage.site AND u.is_changed = kind.is_changed
        AND (NOT u.is_changed OR u.changed_at < outage.last_down_at - ms(:settled_ms))
      ORDER BY u.changed_at),
   down_candidates AS MATERIALIZED (
     SELECT * FROM candidates u
      WHERE u.disconnected_at BETWEEN outage.first_down_at - ms(:within_ms) AND outage.last_down_at + ms(:within_ms)
         OR u.seen_before_boot BETWEEN outage.first_down_at - ms(:within_ms) AND outage.last_down_at + ms(:within_ms))
   SELECT h.node_id,
          (SELECT count(*) FROM (
             SELECT FROM candidates u
              WHERE u.node_id <> h.node_id AND (u.boot_id = h.boot_id) IS NOT TRUE
                AND (NOT u.is_changed OR u.changed_at < h.down_at - ms(:settled_ms))
              LIMIT :at_most::bigint) found) AS witnesses,
          (SELECT count(*) FROM (
             SELECT FROM down_candidates u
              WHERE u.node_id <> h.node_id AND (u.boot_id = h.boot_id) IS NOT TRUE
                AND (NOT u.is_changed OR u.changed_at < h.down_at - ms(:settled_ms))
                AND (u.disconnected_at BETWEEN h.down_at - ms(:within_ms) AND h.down_at + ms(:within_ms)
                     OR u.seen_before_boot BETWEEN h.down_at - ms(:within_ms) AND h.down_at + ms(:within_ms))
              LIMIT :at_most::bigint) found) AS down
     FROM harmed h WHERE h.site = outage.site) counted;

-- name: rollout_watch.rebooted
-- other: read at each step; begins at the nodes that have rebooted lately, not at the many changed ones. A command
-- explains a reboot if it was sent to any node of that machine in the boot that has ended, and had not finished long
-- before that boot's last heartbeat, or had scheduled a reboot for about then. A drained host's own script does not:
-- its turn has waited for that reboot, and the host has been open to VMs since. A boot that ended before the rollout was
-- reopened is excused too. This needs no `blamed_turn`: a node reboots with its machine, and a soak has its own rule
WITH booted AS MATERIALIZED (
  SELECT node_id, boot_id, seen_before_boot FROM node_sessions WHERE seen_before_boot >= at_ms(:since_ms::bigint))
SELECT w.workflow_id, w.subject, (to_ms(s.seen_before_boot) < (w.data ->> 'reopened_ms')::bigint) IS TRUE OR EXISTS (
         SELECT FROM node_sessions beside
           JOIN commands c ON c.node_id = beside.node_id
           LEFT JOIN rollouts other ON other.rollout_id = c.batch_id
          WHERE beside.boot_id IN (s.boot_id, w.data ->> 'boot_id') AND c.sent_boot_id = w.data ->> 'boot_id'
            AND c.kind = ANY (:rebooting_kinds::text[])
            AND CASE WHEN c.id = w.command_id THEN w.type <> 'drain'
                     ELSE c.finished_at IS NULL
                       OR c.finished_at > s.seen_before_boot - ms(greatest(:delay_ms::bigint, other.watch_ms))
                       OR (SELECT s.seen_before_boot BETWEEN due_at - ms(:delay_ms::bigint)
                                      AND due_at + ms(greatest(:delay_ms::bigint, other.watch_ms))
                             FROM workflows turn, at_ms((turn.data ->> 'reboot_due_ms')::bigint) due_at
                            WHERE turn.rollout_id = other.rollout_id AND turn.subject = c.node_id
                              AND turn.command_id = c.id) END
       ) OR w.type <> 'drain' AND (SELECT tenant_controlled FROM nodes WHERE node_id = w.subject) AS excused
  FROM booted s
 CROSS JOIN LATERAL (SELECT * FROM workflows WHERE rollout_id = :rollout_id AND subject = s.node_id LIMIT 1) w
 WHERE w.state = 'succeeded' AND NOT w.forgiven AND s.boot_id <> w.data ->> 'boot_id'
   AND (w.type = 'drain' OR s.seen_before_boot <= w.ended_at + ms(:watch_ms))
 ORDER BY w.subject;

-- name: rollout_watch.mark_after_halt
-- other: under the rollout's lock; see `rollouts.forgive`
UPDATE workflows SET data = data || '{"after_halt": true}' WHERE workflow_id = ANY (:workflow_ids::text[]);

-- name: rollout_watch.resting
-- other: read at each step of a rollout with a pause; the nodes whose pause is not over
SELECT count(*) AS nodes, to_ms(min(ended_at) + ms(:pause_ms)) AS first_ends_ms FROM workflows
 WHERE rollout_id = :rollout_id AND state IN ('succeeded', 'failed') AND tries > 0
   AND ended_at > compute_now() - ms(:pause_ms) AND workflow_id <> ALL (:except_ids::text[]);

-- name: rollout_watch.canaries
-- other: read at each step of a soak; a page of the canaries. One that had the change already has succeeded too
SELECT w.workflow_id, w.subject, w.soak::text AS soak, coalesce(to_ms(w.ended_at), 0) AS ended_at_ms, s.session_epoch,
       coalesce(s.boot_id, '') AS boot_id, concat_ws(' ', s.gateway_id, s.cert_serial, s.trust_version) AS route,
       t.report, w.state = 'skipped' AS was_unchanged, w.data -> 'first_change_ms' IS NOT NULL AS is_retry,
       ARRAY (SELECT d.type FROM node_conditions d WHERE d.node_id = w.subject AND d.status = 'true') AS conditions,
       CASE WHEN s.session_epoch <> (w.soak ->> 'session_epoch')::bigint THEN EXISTS (
         SELECT FROM node_events e WHERE e.node_id = w.subject AND e.journal_id = s.journal_id
            AND e.type = 'daemon.started' AND e.received_at >= s.connected_at) ELSE false END AS daemon_started,
       CASE WHEN s.session_epoch <> (w.soak ->> 'session_epoch')::bigint THEN EXISTS (
         SELECT FROM commands c WHERE c.node_id = w.subject AND c.kind = ANY (:restarting_kinds::text[])
            AND (c.state IN (2, 3, 4) OR c.state = 5 AND to_ms(c.finished_at) > (w.soak ->> 'seen_at_ms')::bigint))
       ELSE false END AS asked_to_restart
  FROM workflows w
  JOIN nodes n ON n.node_id = w.subject AND n.state = 'connected'
  JOIN node_sessions s ON s.node_id = w.subject
  LEFT JOIN node_status t ON t.node_id = w.subject COLLATE "default"
 WHERE w.rollout_id = :rollout_id AND w.state IN (:state, 'skipped') AND w.canary AND NOT w.forgiven
   AND (w.state <> 'skipped' OR w.reason = 'unchanged' AND :state = 'succeeded')
   AND (:workflow_ids::text[] IS NULL OR w.workflow_id = ANY (:workflow_ids::text[])) AND w.subject > :after
 ORDER BY w.subject LIMIT :page_size;

-- name: rollout_watch.silent_canary
-- other: read at each step until the other nodes start; a changed canary that counts as connected without heartbeats
SELECT FROM workflows w
  JOIN nodes n ON n.node_id = w.subject AND n.state = 'connected'
  JOIN node_sessions s ON s.node_id = w.subject
 WHERE w.rollout_id = :rollout_id AND w.state IN ('succeeded', 'skipped') AND w.canary AND NOT w.forgiven
   AND (w.state = 'succeeded' OR w.reason = 'unchanged')
   AND s.last_seen < compute_now() - ms(:missed_max::bigint * s.heartbeat_interval_ms + :slack_ms::bigint)
 LIMIT 1;

-- name: rollout_watch.count_faults
-- other: read once, when canaries are chosen; each node's conditions, and its VMs that are lost or have an outage
SELECT n.node_id,
       (SELECT count(*) FROM node_conditions d WHERE d.node_id = n.node_id AND d.status = 'true')
       + (SELECT count(*) FROM allocations a
           WHERE a.node_id = n.node_id AND a.booking_id IS NULL AND a.state <> 'ended'
             AND (SELECT i.state = 'lost'
                         OR (SELECT true FROM outages o WHERE o.instance_id = i.instance_id AND o.until IS NULL)
                    FROM instances i WHERE i.allocation_id = a.allocation_id)) AS faults
  FROM unnest(:node_ids::text[]) AS n (node_id);

-- name: rollout_watch.remember_cut_off
-- other: under the rollout's lock; writes once for each absence of a canary
UPDATE workflows SET soak = soak || '{"was_cut_off": true}'
 WHERE workflow_id = ANY (:workflow_ids::text[]) AND canary AND NOT soak @> '{"was_cut_off": true}';

-- name: rollout_watch.remember
-- other: under the rollout's lock; a further interruption begins the soak again
UPDATE workflows w
   SET soak = seen.soak::jsonb,
       soak_restarted_at = CASE
         WHEN (seen.soak::jsonb ->> 'interruptions')::int > coalesce((w.soak ->> 'interruptions')::int, 0)
         THEN compute_now() ELSE w.soak_restarted_at END
  FROM unnest(:workflow_ids::text[], :soaks::text[]) AS seen (workflow_id, soak)
 WHERE w.workflow_id = seen.workflow_id;

-- name: rollout_watch.steady_gateway
-- other: read at a deadline of a rollout or of a node's turn
SELECT FROM leases WHERE expires_at > compute_now() AND NOT draining AND started_at <= at_ms(:since_ms) LIMIT 1;
