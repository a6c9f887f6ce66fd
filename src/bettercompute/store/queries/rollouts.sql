-- Rollouts, and the work on each of their nodes. Work on a machine waits for its site agent, `agent_id`, instead.

-- name: rollouts.insert
-- other: in the transaction that chooses the nodes
INSERT INTO rollouts (rollout_id, type, kind, payload, spec, sections, at_once, failures_max, canaries, canaries_chosen,
                      soak_ms, hours, timeout_ms, not_before, not_after, held, begun, unbatched, why, created_by,
                      version, canaries_named, watch_ms, pause_ms, skip_occupied, drain_selector)
VALUES (:rollout_id, :type, :kind, :payload::jsonb, :spec, :sections::text[], :at_once, :failures_max, :canaries,
        :canaries_chosen, :soak_ms, :hours, :timeout_ms, at_ms(:not_before_ms::bigint), at_ms(:not_after_ms::bigint),
        :held, :held, :unbatched, :why, :created_by, :version, :canaries_named, :watch_ms, :pause_ms, :skip_occupied,
        :drain_selector);

-- name: rollouts.insert_workflows
-- other: in the same transaction
INSERT INTO workflows (workflow_id, type, subject, rollout_id, canary, command_id, agent_id, data)
SELECT input.workflow_id, :type, input.subject, :rollout_id, input.canary, input.command_id, input.agent_id,
       input.data::jsonb
  FROM unnest(:workflow_ids::text[], :subjects::text[], :canaries::boolean[], :command_ids::text[], :agent_ids::text[],
              :datas::text[]) AS input (workflow_id, subject, canary, command_id, agent_id, data);

-- name: rollouts.analyze
-- other: in the transaction that inserts many workflows; does nothing while the server vacuums or analyzes the table
ANALYZE (SKIP_LOCKED) workflows (rollout_id, state, canary);

-- name: rollouts.count_running
-- other: read; at most 100
SELECT count(*) AS rollouts FROM rollouts WHERE ended_at IS NULL AND state = 'running' AND type <> 'follow';

-- name: rollouts.open_ids
-- other: read by the controller; includes paused and halted ones only while nodes are running, or at their deadline,
-- or if they have a soak or drained hosts to watch, or if a paused one has no machine left; leaves out followers that
-- have nothing to do. Each result sets `changed_at`. The other changed nodes are watched for as long after it as they
-- can fail: one watch time to disconnect, up to another to return, and an hour that covers the usual excuses
SELECT r.rollout_id FROM rollouts r
 WHERE r.ended_at IS NULL
   AND (r.waits_for <> 'matches' OR r.step_error <> ''
        OR NOT still_allowed(coalesce(nullif(r.changed_by, ''), r.created_by), NULL))
   AND (r.state IN ('running', 'cancelled') OR r.changed_at < compute_now() - ms(:paused_max_ms)
        OR r.soak_ms > 0 OR r.type = 'drain'
        OR r.watch_ms > 0 AND r.changed_at > compute_now() - ms(2 * r.watch_ms) - interval '1 hour'
        OR EXISTS (SELECT FROM workflows w WHERE w.rollout_id = r.rollout_id AND w.state = 'running')
        OR r.state = 'paused' AND r.type IN ('inspect', 'check', 'deploy', 'wipe')
           AND NOT EXISTS (SELECT FROM workflows w WHERE w.rollout_id = r.rollout_id AND w.state = 'waiting'))
 ORDER BY r.rollout_id;

-- name: rollouts.lock
-- other: keeps two workers from taking the same step; the second one gets no row
SELECT rollout_id FROM rollouts WHERE rollout_id = :rollout_id AND ended_at IS NULL FOR NO KEY UPDATE SKIP LOCKED;

-- name: rollouts.lock_waiting
-- other: an operator's change waits for the controller's step
SELECT rollout_id FROM rollouts WHERE rollout_id = :rollout_id FOR NO KEY UPDATE;

-- name: rollouts.get
-- other: read; `leader` is the operator who last started, paused or resumed it
SELECT r.rollout_id, r.type, r.kind, r.sections, r.skip_occupied, r.drain_selector,
       r.at_once, r.failures_max, r.canaries, r.canaries_chosen, r.soak_ms,
       r.hours, r.timeout_ms, to_ms(r.not_before) AS not_before_ms, to_ms(r.not_after) AS not_after_ms, r.held, r.begun,
       r.unbatched, r.state, r.waits_for, to_ms(r.waits_until) AS waits_until_ms, r.reason, r.message, r.why,
       r.created_by, to_ms(r.created_at) AS created_at_ms, to_ms(r.changed_at) AS changed_at_ms, l.leader,
       to_ms(r.ended_at) AS ended_at_ms, r.revision, to_ms(compute_now()) AS now_ms, r.version, r.canaries_named,
       to_ms(coalesce(r.first_not_after, r.not_after)) AS first_not_after_ms, r.watch_ms, r.pause_ms, r.step_error,
       NOT still_allowed(l.leader, NULL) AS operator_token_revoked, r.restored, r.ignores_ceph,
       to_ms(r.reboots_since) AS reboots_since_ms,
       CASE WHEN r.type = 'deploy' THEN r.payload ->> 'image' ELSE '' END AS image,
       CASE WHEN r.type = 'follow' THEN r.payload ->> 'selector' END AS follows
  FROM rollouts r CROSS JOIN LATERAL (SELECT coalesce(nullif(r.changed_by, ''), r.created_by) AS leader) l
 WHERE r.rollout_id = ANY (:rollout_ids::text[]) ORDER BY r.rollout_id DESC;

-- name: rollouts.label_scopes
-- other: read when nodes are started
SELECT DISTINCT label.key, label.value FROM callers c, jsonb_each_text(c.label_scope) label
 WHERE c.name IN (:created_by, :leader) ORDER BY label.key, label.value;

-- name: rollouts.payload_and_spec
-- other: read only when nodes are started, because it may be a megabyte in size
SELECT payload::text AS payload, spec FROM rollouts WHERE rollout_id = :rollout_id;

-- name: rollouts.revision
-- other: read by clients that wait for changes
SELECT revision, ended_at IS NOT NULL AS over FROM rollouts WHERE rollout_id = :rollout_id;

-- name: rollouts.page
-- other: read; the newest first
SELECT rollout_id FROM rollouts WHERE rollout_id < :before ORDER BY rollout_id DESC LIMIT :page_size;

-- name: rollouts.counts
-- other: read; how many nodes of each rollout are in each state
SELECT rollout_id, state, count(*) AS nodes FROM workflows
 WHERE rollout_id = ANY (:rollout_ids::text[]) GROUP BY rollout_id, state;

-- name: rollouts.count_away
-- other: read; the number of waiting nodes that are offline
SELECT count(*) AS nodes FROM workflows w LEFT JOIN nodes n ON n.node_id = coalesce(w.agent_id, w.subject)
 WHERE w.rollout_id = :rollout_id AND w.state = 'waiting' AND n.state IS DISTINCT FROM 'connected';

-- name: rollouts.halted
-- other: read by `doctor`
SELECT rollout_id, message FROM rollouts WHERE ended_at IS NULL AND state = 'halted' ORDER BY rollout_id DESC;

-- name: rollouts.progress
-- other: read at each step under the rollout's lock; reads the canaries, the running and the failed nodes, and only
-- one node in each other state. The order and the unknown limit make the planner use the index, even for many rows.
-- A canary proves the change only while it can be watched. Any other canary that has ended needs a replacement. Those
-- of a selector can have none, so a resume from `no-canary` does without them, as does one from a failure of the change
WITH relevant AS (
  SELECT part.*,
         part.canary AND (part.state = 'succeeded' OR part.state = 'skipped' AND part.reason = 'unchanged')
           AND NOT part.data ? 'excluded'
           AND (part.type IN ('inspect', 'check', 'wipe', 'deploy')
                OR EXISTS (SELECT FROM nodes n WHERE n.node_id = part.subject)) AS is_good_canary,
         part.state = 'failed' AND (part.tries > 0 OR part.reason IN ('unhealthy', 'unstable'))
           AND part.reason NOT IN ('away', 'not-taken', 'expired', 'cancelled')
           AND part.reason NOT IN ('inhibited', 'reboot-not-allowed', 'reboot-failed')
           AND NOT starts_with(part.reason, 'rejected-')
           AND NOT part.data ? 'excluded' AND NOT part.data @> '{"phase": "draining"}' AS has_change_failed
    FROM unnest(ARRAY['waiting', 'running', 'succeeded', 'failed', 'skipped', 'cancelled']) AS s (state)
   CROSS JOIN unnest(ARRAY[true, false]) AS c (canary)
   CROSS JOIN LATERAL (
     SELECT * FROM workflows WHERE rollout_id = :rollout_id AND state = s.state AND canary = c.canary
      ORDER BY tries DESC LIMIT CASE WHEN NOT c.canary AND s.state NOT IN ('running', 'failed') THEN 1 END) part)
SELECT count(*) FILTER (WHERE w.state = 'waiting') AS waiting,
       count(*) FILTER (WHERE w.state = 'running') AS running,
       count(*) FILTER (WHERE w.state = 'failed' AND NOT w.forgiven AND w.reason <> 'away') AS failed,
       count(*) FILTER (WHERE w.state IN ('failed', 'cancelled')) AS ever_failed,
       count(*) FILTER (WHERE w.canary AND w.state = 'waiting') AS canaries_waiting,
       count(*) FILTER (WHERE w.canary AND w.state = 'running') AS canaries_running,
       count(*) FILTER (WHERE w.canary AND w.state = 'failed' AND NOT w.forgiven AND w.reason <> 'away')
         AS canaries_failed,
       count(*) FILTER (WHERE w.is_good_canary) AS canaries_good,
       count(*) FILTER (WHERE w.canary AND w.state NOT IN ('waiting', 'running') AND NOT w.is_good_canary)
         AS canaries_declined,
       count(*) FILTER (WHERE w.canary AND w.forgiven AND (
         w.data ->> 'resumed_from' = 'no-canary'
         OR w.data ->> 'resumed_from' = 'canary-failed' AND w.has_change_failed
            AND (SELECT canaries_named FROM rollouts WHERE rollout_id = :rollout_id))) AS canaries_forgiven,
       count(*) FILTER (WHERE w.is_good_canary AND NOT w.forgiven AND w.type NOT IN ('inspect', 'check', 'wipe')
         AND EXISTS (SELECT FROM nodes n WHERE n.node_id = w.subject AND n.state <> 'connected')) AS canaries_lost,
       coalesce(to_ms(max(greatest(w.ended_at, w.soak_restarted_at)) FILTER (WHERE w.canary AND w.reason <> ALL (
         ARRAY['superseded', 'excluded']))), 0) AS last_canary_ended_at_ms,
       coalesce(bool_or(NOT w.canary AND w.tries > 0 OR w.canary AND w.data @> '{"soaked": true}'), false) AS past_canaries
  FROM relevant w;

-- name: rollouts.ready
-- other: read under the rollout's lock; waiting nodes that can start now, in starting order. Statistics usually say
-- that no workflow runs, so with NOT EXISTS the planner would read all that do for each node. With IS NULL it would
-- expect few nodes to pass, and sort all that wait
SELECT w.workflow_id, w.subject, w.canary, w.command_id, s.capabilities, w.superseded_parts,
       coalesce(octet_length(n.spec_body), 0) AS spec_bytes
  FROM workflows w
  JOIN nodes n ON n.node_id = coalesce(w.agent_id, w.subject) AND n.state = 'connected'
  JOIN node_sessions s ON s.node_id = n.node_id AND (NOT s.upgrade_only OR w.type = ANY (:installs_release::text[]))
 WHERE w.rollout_id = :rollout_id AND w.state = 'waiting'
   AND (SELECT true FROM workflows other WHERE other.subject = w.subject AND other.state = 'running') IS NOT TRUE
   AND (w.type <> ALL (:installs_release::text[]) OR s.connected_at < compute_now() - ms(:inventory_ms)
        OR (SELECT true FROM inventory_sections i WHERE i.node_id = w.subject AND i.section = 'cpu'))
 ORDER BY w.canary DESC, w.tries, w.subject LIMIT :at_most;

-- name: rollouts.running
-- other: read under the rollout's lock; a page of the running nodes that may have a result, or that are overdue.
-- Those that only wait for their script's reboot are left to `rollout_watch.finished_waits`
SELECT w.workflow_id, w.subject, w.command_id, w.tries, w.data::text AS data, to_ms(w.started_at) AS started_at_ms,
       c.state AS command_state, c.reason AS command_reason, c.message AS command_message, report.report,
       w.superseded_by, w.superseded_parts, w.message
  FROM workflows w
  LEFT JOIN commands c ON c.id = w.command_id
  LEFT JOIN node_status report ON report.node_id = w.subject COLLATE "default"
        AND w.type = ANY (:reads_report::text[])
 WHERE w.rollout_id = :rollout_id AND w.state = 'running'
   AND w.subject > :after AND (w.type <> 'command' OR w.data -> 'reboot_due_ms' IS NULL)
   AND (w.started_at <= compute_now() - ms(:overdue_after_ms)
        OR CASE WHEN w.type = ANY (:reads_report::text[])
                THEN report.received_at >= w.started_at OR w.data @> '{"unchanged": true}'
                ELSE c.id IS NULL OR c.state >= 5 END)
 ORDER BY w.subject LIMIT :at_most::bigint;

-- name: rollouts.start
-- other: under the rollout's lock; a retry keeps what a node lacked before its first change: its conditions, and the
-- requirements that a drained host missed
UPDATE workflows w
   SET state = 'running', started_at = compute_now(), tries = w.tries + 1, command_id = begun.command_id,
       data = (w.data - 'reboot_due_ms')
              || CASE WHEN w.data -> 'first_change_ms' IS NULL
                      THEN begun.data::jsonb || (
                        SELECT jsonb_strip_nulls(jsonb_build_object('conditions_before', jsonb_agg(d.type)))
                          FROM node_conditions d WHERE d.node_id = w.subject AND d.status = 'true')
                      ELSE begun.data::jsonb - 'missed_before' END,
       reason = '', message = '', revision = :revision
  FROM unnest(:workflow_ids::text[], :command_ids::text[], :datas::text[]) AS begun (workflow_id, command_id, data)
 WHERE w.workflow_id = begun.workflow_id;

-- name: rollouts.note
-- other: under the rollout's lock; the time that a command has counts from when it is sent
WITH begun AS (UPDATE rollouts SET begun = true WHERE rollout_id = :rollout_id AND :sent_command_id::text IS NOT NULL)
UPDATE workflows
   SET message = :message, data = data || :data::jsonb, revision = :revision,
       command_id = coalesce(:sent_command_id, command_id),
       started_at = CASE WHEN :sent_command_id::text IS NULL THEN started_at ELSE compute_now() END
 WHERE workflow_id = :workflow_id;

-- name: rollouts.put_back
-- other: under the rollout's lock; a node keeps its held command
UPDATE workflows SET state = 'waiting', command_id = CASE WHEN :held::boolean THEN command_id END, revision = :revision
 WHERE workflow_id = ANY (:workflow_ids::text[]);

-- name: rollouts.hold_again
-- other: commands that approvers signed; returns those that no gateway has sent meanwhile
WITH locked AS MATERIALIZED (
  SELECT c.id FROM commands c WHERE c.id = ANY (:command_ids::text[]) AND c.state = 1 ORDER BY c.id FOR NO KEY UPDATE)
UPDATE commands c SET not_before = c.not_after FROM locked WHERE c.id = locked.id
RETURNING c.id AS command_id;

-- name: rollouts.end_workflows
-- other: under the rollout's lock; a changed node's boot is stored for `rollout_watch.rebooted`
UPDATE workflows w
   SET state = ended.state, reason = ended.reason, message = ended.message, ended_at = compute_now(),
       revision = :revision,
       data = CASE WHEN :remembers_boots::boolean AND ended.state = 'succeeded' THEN w.data || jsonb_build_object(
                'boot_id', coalesce((SELECT boot_id FROM node_sessions WHERE node_id = w.subject), '')) ELSE w.data END
  FROM unnest(:workflow_ids::text[], :states::text[], :reasons::text[], :messages::text[])
       AS ended (workflow_id, state, reason, message)
 WHERE w.workflow_id = ended.workflow_id;

-- name: rollouts.end_waiting
-- other: under the rollout's lock; `offline_for_ms` limits this to nodes that have been offline that long
UPDATE workflows w
   SET state = :state, reason = :reason, message = :message, ended_at = compute_now(), revision = :revision
 WHERE w.workflow_id = ANY (ARRAY (
   SELECT t.workflow_id FROM workflows t
    WHERE t.rollout_id = :rollout_id AND t.state = 'waiting'
      AND (:offline_for_ms::bigint IS NULL OR NOT EXISTS (
             SELECT FROM nodes n JOIN node_sessions s ON s.node_id = n.node_id
              WHERE n.node_id = coalesce(t.agent_id, t.subject)
                AND (NOT s.upgrade_only OR t.type = ANY (:installs_release::text[]))
                AND (n.state = 'connected' OR s.disconnected_at > compute_now() - ms(:offline_for_ms::bigint))))
    LIMIT :at_most::bigint))
RETURNING w.command_id;

-- name: rollouts.stop_retrying_node
-- other: when a node is forgotten; the row's lock orders it with a retry. A rollout that has failed can be reopened
UPDATE workflows w SET data = w.data || '{"excluded": true}'
  FROM rollouts r
 WHERE (r.ended_at IS NULL OR r.state = 'failed') AND w.rollout_id = r.rollout_id AND w.subject = :node_id
   AND w.state IN ('running', 'failed') AND w.agent_id IS NULL;

-- name: rollouts.waiting_for
-- other: read when a node is forgotten
SELECT r.rollout_id FROM rollouts r JOIN workflows w ON w.rollout_id = r.rollout_id AND w.subject = :node_id
 WHERE r.ended_at IS NULL AND w.state = 'waiting' AND w.agent_id IS NULL ORDER BY r.rollout_id;

-- name: rollouts.end_forgotten
-- other: under the rollout's lock; a node that was removed will not come back
UPDATE workflows w
   SET state = 'cancelled', ended_at = compute_now(), revision = :revision,
       reason = CASE WHEN w.agent_id IS NULL THEN 'node-forgotten' ELSE 'agent-forgotten' END,
       message = coalesce('site agent ' || w.agent_id, 'the node') || ' was forgotten'
 WHERE w.rollout_id = :rollout_id AND w.state = 'waiting'
   AND NOT EXISTS (SELECT FROM nodes n WHERE n.node_id = coalesce(w.agent_id, w.subject))
RETURNING w.workflow_id;

-- name: rollouts.choose_canaries
-- other: under the rollout's lock
WITH chosen AS (UPDATE rollouts SET canaries_chosen = true WHERE rollout_id = :rollout_id)
UPDATE workflows SET canary = true WHERE workflow_id = ANY (:workflow_ids::text[]);

-- name: rollouts.reopen_canaries
-- other: under the rollout's lock
UPDATE rollouts SET canaries_chosen = false WHERE rollout_id = :rollout_id;

-- name: rollouts.at_version
-- other: read when an upgrade begins; a node with a running workflow or command may be about to change its version
SELECT s.node_id FROM node_sessions s
 WHERE s.node_id = ANY (:node_ids::text[]) AND s.daemon_version = :version
   AND NOT EXISTS (SELECT FROM workflows w WHERE w.subject = s.node_id AND w.state = 'running')
   AND NOT EXISTS (SELECT FROM commands c WHERE c.node_id = s.node_id AND c.state IN (2, 3, 4) AND c.kind = :kind);

-- name: rollouts.reported_specs
-- other: read when a spec rollout begins; if no stored generation changed the sections, assume that the oldest one did
SELECT n.node_id, n.spec_body, t.report,
       (SELECT coalesce(max(s.generation) FILTER (WHERE s.changed && :sections::text[]), min(s.generation),
                        n.spec_generation)
          FROM node_specs s WHERE s.node_id = n.node_id) AS since_generation
  FROM nodes n JOIN node_status t ON t.node_id = n.node_id COLLATE "default"
 WHERE n.node_id = ANY (:node_ids::text[]) AND n.spec_body IS NOT NULL;

-- name: rollouts.forgive
-- other: an operator resumes the rollout; canaries remember which halt the operator has overruled. Harm that
-- was found after the halt is left for the next one to report
UPDATE workflows w
   SET forgiven = NOT w.data @> '{"after_halt": true}',
       data = CASE WHEN w.data @> '{"after_halt": true}' THEN w.data - 'after_halt'
                   WHEN w.canary AND r.reason IN ('canary-failed', 'no-canary')
                   THEN w.data || jsonb_build_object('resumed_from', r.reason) ELSE w.data END
  FROM rollouts r
 WHERE r.rollout_id = :rollout_id AND w.rollout_id = r.rollout_id
   AND (w.state IN ('failed', 'cancelled')
        OR r.reason IN ('canary-lost', 'no-canary') AND w.canary AND w.state IN ('succeeded', 'skipped'));

-- name: rollouts.retry_failed
-- other: an operator resumes the rollout; nodes that were given up as offline are retried too, but not those whose
-- change was made and then did harm. A drained host may still be disabled, so it does not wait for those untried.
-- That resets its `tries`, so the canaries remember that their soak is over. `first_change_ms` is the start of the
-- first attempt that may have changed the node: the watch after the retry looks for harm from then on
WITH soaked AS (
  UPDATE workflows SET data = data || '{"soaked": true}'
   WHERE rollout_id = :rollout_id AND type = 'drain' AND state = 'succeeded' AND canary
     AND EXISTS (SELECT FROM workflows WHERE rollout_id = :rollout_id AND state = 'failed' AND NOT canary AND tries > 0))
UPDATE workflows
   SET state = 'waiting', command_id = NULL, forgiven = false, reason = '', message = '', ended_at = NULL,
       revision = :revision, tries = CASE WHEN type = 'drain' THEN 0 ELSE tries END,
       data = CASE WHEN agent_id IS NULL AND (command_id IS NOT NULL OR tries > 0 AND type = ANY (:reads_report::text[]))
                        AND reason NOT IN ('away', 'not-taken', 'expired') AND NOT starts_with(reason, 'rejected-')
                   THEN jsonb_build_object('first_change_ms', to_ms(started_at)) ELSE '{}' END || (data - 'resumed_from')
 WHERE rollout_id = :rollout_id AND state = 'failed' AND reason NOT IN ('cancelled', 'lost', 'unstable', 'unhealthy')
   AND superseded_by = '' AND NOT data @> '{"excluded": true}'
RETURNING workflow_id;

-- name: rollouts.reset_drain_failures
-- other: an operator retries the rollout; failed migrations and arrivals count again from `retried_ms`. That includes
-- hosts that have not failed, because the halt may have held them just before they would
UPDATE workflows SET data = data || jsonb_build_object('retried_ms', to_ms(compute_now()))
 WHERE rollout_id = :rollout_id AND data ? 'drain_since_ms';

-- name: rollouts.set_state
-- other: under the rollout's lock; only operators set `changed_by`, the controller does not
UPDATE rollouts
   SET state = :state, waits_for = :waits_for, waits_until = at_ms(:waits_until_ms::bigint), reason = :reason,
       message = :message, changed_by = coalesce(:changed_by, changed_by), changed_at = compute_now(),
       begun = begun OR :begun::boolean, revision = revision + 1,
       ended_at = CASE WHEN :ended::boolean THEN compute_now() END
 WHERE rollout_id = :rollout_id;

-- name: rollouts.touch
-- other: under the rollout's lock; makes watching clients reload the rollout
UPDATE rollouts SET changed_at = compute_now(), revision = revision + 1 WHERE rollout_id = :rollout_id;

-- name: rollouts.set_step_error
-- other: does not wait for the rollout's lock, whose holder may be why the step fails
UPDATE rollouts SET step_error = :step_error, revision = revision + 1
 WHERE rollout_id = (SELECT rollout_id FROM rollouts WHERE rollout_id = :rollout_id AND step_error <> :step_error
                        FOR NO KEY UPDATE SKIP LOCKED);

-- name: rollouts.work_on
-- other: read under the rollout's lock
SELECT workflow_id, state, command_id FROM workflows WHERE rollout_id = :rollout_id AND subject = :node_id;

-- name: rollouts.stop_watching
-- other: under the rollout's lock
UPDATE workflows SET forgiven = true, data = data || '{"excluded": true}' WHERE workflow_id = :workflow_id;

-- name: rollouts.stop_retrying
-- other: under the rollout's lock
UPDATE workflows SET data = data || '{"excluded": true}' WHERE workflow_id = :workflow_id;

-- name: rollouts.set_limits
-- other: under the rollout's lock
UPDATE rollouts SET at_once = :at_once, failures_max = :failures_max, not_after = at_ms(:not_after_ms::bigint),
       first_not_after = coalesce(first_not_after, not_after)
 WHERE rollout_id = :rollout_id;

-- name: rollouts.ignore_ceph
-- other: under the rollout's lock
UPDATE rollouts SET ignores_ceph = true WHERE rollout_id = :rollout_id;

-- name: rollouts.nodes
-- other: read; a page of the rollout's nodes. A new rollout has no statistics, so with a known limit the planner would
-- expect a single page, and read and sort all nodes for each
SELECT w.subject, w.canary, w.state, w.reason, w.message, w.command_id, w.tries, to_ms(w.started_at) AS started_at_ms,
       to_ms(w.ended_at) AS ended_at_ms, n.state = 'connected' AS connected, to_ms(s.disconnected_at) AS away_since_ms,
       coalesce(s.upgrade_only, false) AS upgrade_only,
       n.locked_at IS NOT NULL AND (n.locked_until IS NULL OR n.locked_until > compute_now()) AS locked,
       EXISTS (SELECT FROM workflows other WHERE other.subject = w.subject AND other.state = 'running'
                  AND other.workflow_id <> w.workflow_id) AS other_work,
       w.agent_id, w.data ->> 'progress' AS progress, coalesce(w.data #>> '{target,wipe_level}', '') <> '' AS wipes
  FROM workflows w
  LEFT JOIN nodes n ON n.node_id = coalesce(w.agent_id, w.subject)
  LEFT JOIN node_sessions s ON s.node_id = n.node_id
 WHERE w.rollout_id = :rollout_id AND w.subject > :after AND w.revision > :since
   AND (:state::text IS NULL OR w.state = :state)
 ORDER BY w.subject LIMIT (SELECT :page_size::bigint);

-- name: rollouts.within
-- other: read
SELECT r.rollout_id FROM unnest(:rollout_ids::text[]) AS r (rollout_id)
 WHERE NOT (SELECT bool_or({outside_scope w.subject}) FROM workflows w WHERE w.rollout_id = r.rollout_id);

-- name: rollouts.subjects
-- other: read; all nodes of a rollout, as one array, which the driver decodes far faster than rows
SELECT ARRAY (SELECT subject FROM workflows WHERE rollout_id = :rollout_id ORDER BY subject) AS subjects;

-- name: rollouts.outcomes
-- other: read when an upgrade ends
SELECT state, reason, count(*) AS nodes FROM workflows WHERE rollout_id = :rollout_id GROUP BY state, reason;

-- name: rollouts.delete_ended
-- other: retention; also deletes the rollouts' workflows
DELETE FROM rollouts WHERE rollout_id = ANY (ARRAY (
  SELECT rollout_id FROM rollouts WHERE ended_at < compute_now() - ms(:older_than_ms)
   ORDER BY ended_at LIMIT :batch_size FOR UPDATE SKIP LOCKED))
RETURNING rollout_id;
