-- Noticing that the database may lack its last commits, and the holds that end by themselves.

-- name: lost_tail.identity
-- other: read by each new connection. A worker records its runs every few seconds, so the last one dates the data
SELECT cluster <> database_cluster() AS is_other_cluster, timeline <> database_timeline() AS is_other_timeline,
       xmin <> written_by AS is_reloaded, to_ms(compute_now()) AS now_ms,
       to_ms(least(compute_now(), coalesce((SELECT max(ran_at) FROM controller_runs), written_at))) AS known_until_ms
  FROM database_identity;

-- name: lost_tail.lock
-- other: before any other lock; one process sets the holds, and the others wait for it
SELECT FROM database_identity FOR NO KEY UPDATE;

-- name: lost_tail.store_identity
-- other: with the holds, or after a major upgrade
UPDATE database_identity SET cluster = DEFAULT, timeline = DEFAULT, written_by = DEFAULT, written_at = DEFAULT;

-- name: lost_tail.offline_hosts
-- other: read on a new timeline; a host that an earlier loss still waits for is left out
SELECT c.node_id FROM capacity c JOIN node_sessions s USING (node_id)
 WHERE s.disconnected_at < at_ms(:before_ms) AND c.unreported_after_ms IS NULL ORDER BY c.node_id;

-- name: lost_tail.begin
-- other: under the lock; a migration that already waits for a person goes on waiting, and an unconfirmed span stays included
WITH held AS (
  UPDATE workflows SET restored = true WHERE rollout_id IS NULL AND ended_at IS NULL AND type = 'move' AND NOT restored
  RETURNING workflow_id)
INSERT INTO lost_tail AS t (since, failed_at, until, offline_hosts, pools, moves, awaited_processes, generation, stores, is_brief)
VALUES (at_ms(:since_ms), at_ms(:failed_ms), compute_now(), :offline_hosts::text[], ARRAY (SELECT name FROM pools ORDER BY name),
        ARRAY (SELECT workflow_id FROM held ORDER BY workflow_id), :processes::text[],
        (SELECT generation FROM stamp_generation), ARRAY (SELECT name FROM stores WHERE NOT scan_due ORDER BY name), :is_brief)
ON CONFLICT (only_row) DO UPDATE
  SET since = CASE WHEN t.confirmed THEN excluded.since ELSE least(t.since, excluded.since) END, until = excluded.until,
      failed_at = excluded.failed_at, confirmed = false, offline_hosts = excluded.offline_hosts, pools = excluded.pools,
      moves = t.moves || excluded.moves, has_survivor = false,
      rollouts = CASE WHEN t.confirmed OR NOT excluded.is_brief THEN '{}' ELSE t.rollouts END,
      awaited_processes = CASE WHEN t.confirmed THEN excluded.awaited_processes
                               WHEN t.awaited_processes IS NOT NULL AND excluded.awaited_processes IS NOT NULL
                               THEN t.awaited_processes || excluded.awaited_processes END,
      generation = CASE WHEN t.confirmed THEN excluded.generation ELSE t.generation END,
      stores = CASE WHEN t.confirmed THEN excluded.stores ELSE t.stores || excluded.stores END,
      is_brief = excluded.is_brief AND (t.confirmed OR t.is_brief);

-- name: lost_tail.hold_rollouts
-- other: under the lock; those that may have made a command in the span, which would now get another id. Approved commands
-- have their ids from the start, and a command that its node has begun is not made again
WITH locked AS MATERIALIZED (
  SELECT r.rollout_id FROM rollouts r
   WHERE r.ended_at IS NULL AND r.state <> 'cancelled' AND NOT r.restored
     AND coalesce(r.not_before <= at_ms(:failed_ms), true)
     AND (r.type = ANY (:on_machines::text[]) OR r.kind = ANY (:unrepeatable_kinds::text[]) AND NOT r.held)
     AND EXISTS (SELECT FROM workflows w LEFT JOIN commands c ON c.id = w.command_id
                  WHERE w.rollout_id = r.rollout_id AND w.state IN ('waiting', 'running')
                    AND (r.type = ANY (:on_machines::text[]) OR coalesce(c.state NOT IN (4, 5, 6), true)))
   ORDER BY r.rollout_id FOR NO KEY UPDATE OF r
), held AS (
  UPDATE rollouts r
     SET restored = true, revision = revision + 1,
         clocks_stopped_at = coalesce(clocks_stopped_at, greatest(at_ms(:since_ms), clocks_started_at))
    FROM locked WHERE r.rollout_id = locked.rollout_id RETURNING r.rollout_id)
UPDATE lost_tail SET rollouts = rollouts || ARRAY (SELECT rollout_id::text FROM held ORDER BY rollout_id);

-- name: lost_tail.lock_rollouts
-- other: when nothing was lost
SELECT rollout_id FROM rollouts WHERE rollout_id = ANY (:ids::text[]) AND restored ORDER BY rollout_id FOR NO KEY UPDATE;

-- name: lost_tail.vouch
-- other: by each new connection of a process
UPDATE lost_tail SET awaited_processes = array_remove(awaited_processes, :process::text), has_survivor = true
 WHERE :process = ANY (awaited_processes);

-- name: lost_tail.note_loss
-- other: under the lock
WITH old AS MATERIALIZED (
  SELECT is_brief AND failed_at - since > ms(:short_ms) AS was_taken_for_idle FROM lost_tail WHERE awaited_processes IS NOT NULL)
UPDATE lost_tail SET awaited_processes = NULL, is_brief = is_brief AND NOT was_taken_for_idle FROM old
RETURNING was_taken_for_idle;

-- name: lost_tail.end_if_lossless
-- other: by the controller; if all processes had stopped, only a node can tell that none has run since
UPDATE lost_tail t SET confirmed = true, awaited_processes = NULL
 WHERE awaited_processes = '{}'
   AND NOT EXISTS (SELECT FROM restore_doubts WHERE automatic)
   AND NOT EXISTS (SELECT FROM node_sessions WHERE missing_stamp_due)
   AND NOT EXISTS (SELECT FROM ledger_doubts WHERE noted_at >= t.until)  -- a host knew more than the database
   AND (has_survivor OR EXISTS (SELECT FROM node_sessions WHERE connected_at >= t.until AND :capability = ANY (capabilities)))
RETURNING stores, rollouts;

-- name: lost_tail.end_ledger_doubt
-- other: when nothing was lost; the doubt of an earlier restore stays
DELETE FROM restore_doubts d USING lost_tail t WHERE d.topic = 'ledger' AND d.restored_at >= t.until;

-- name: lost_tail.is_brief
-- other: read; an earlier restore may have made the lost time longer
SELECT FROM lost_tail t, ledger_state l WHERE t.is_brief AND l.lost_since >= t.since;

-- name: lost_tail.clear
-- other: at a restore, after which everything waits for a person; an unconfirmed span stays included in the lost time
WITH cleared AS (DELETE FROM lost_tail RETURNING since, confirmed)
UPDATE ledger_state SET lost_since = least(lost_since, cleared.since) FROM cleared WHERE NOT cleared.confirmed;

-- name: lost_tail.span
-- other: read
SELECT to_ms(since) AS since_ms, to_ms(coalesce(failed_at, until)) AS until_ms FROM lost_tail WHERE NOT confirmed;

-- name: lost_tail.is_host_unreported
-- other: read under the host's lock
SELECT FROM capacity WHERE node_id = :node_id AND unreported_after_ms IS NOT NULL;

-- name: lost_tail.confirm
-- other: an admin's decision
UPDATE lost_tail SET confirmed = true, awaited_processes = NULL WHERE NOT confirmed RETURNING confirmed;

-- name: lost_tail.holds
-- other: read by the controller
SELECT ARRAY (SELECT topic FROM restore_doubts WHERE automatic ORDER BY topic) AS topics,
       ARRAY (SELECT name FROM pools WHERE unscanned AND name = ANY (t.pools) ORDER BY name) AS pools,
       ARRAY (SELECT workflow_id FROM workflows
               WHERE rollout_id IS NULL AND ended_at IS NULL AND restored AND workflow_id = ANY (t.moves)
               ORDER BY workflow_id) AS moves,
       CASE WHEN until + ms(:offline_wait_ms) <= compute_now() THEN offline_hosts ELSE '{}' END AS excused_hosts,
       coalesce(awaited_processes = '{}', false) AS may_be_lossless,
       CASE WHEN awaited_processes = '{}' THEN rollouts ELSE '{}' END AS rollouts
  FROM lost_tail t;

-- name: lost_tail.reported_moves
-- other: read; its VM may have migrated again, so a migration waits for all hosts while sales do, and then for its own
WITH silent AS MATERIALIZED (
  SELECT c.node_id FROM capacity c JOIN node_sessions s USING (node_id), lost_tail t
   WHERE c.room IS NOT NULL AND c.node_id <> ALL (t.offline_hosts)
     AND (c.lost_after_ms IS NULL OR c.unreported_after_ms IS NOT NULL)
     -- A report with refused entries has no session. It counts, because only the migration may make it fit.
     AND NOT coalesce(s.connected_at >= t.until AND c.reported_session_id IN (s.session_id, '')
                      AND to_ms(c.reported_at) > coalesce(c.unreported_after_ms, 0), false))
SELECT w.workflow_id FROM workflows w
 WHERE w.workflow_id = ANY (:ids::text[]) AND NOT EXISTS (SELECT FROM pools WHERE unscanned)
   AND NOT EXISTS (SELECT FROM silent WHERE :sales_wait::boolean OR w.data -> 'node_ids' ? silent.node_id);

-- name: lost_tail.resume_sales
-- other: the hosts have reported, or an admin has decided not to wait for them
DELETE FROM restore_doubts WHERE automatic RETURNING topic;
