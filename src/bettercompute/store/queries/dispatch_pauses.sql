-- The kill switch. A pause is over at its `ends_at`, even while no worker runs to delete its row.

-- name: dispatch_pauses.put
-- other: an operator's decision; replaces the pause of the same kind
INSERT INTO dispatch_pauses (kind, paused_by, reason, ends_at)
VALUES (:kind, :paused_by, :reason, compute_now() + ms(:ttl_ms::bigint))
ON CONFLICT (kind) DO UPDATE
SET paused_by = excluded.paused_by, reason = excluded.reason, paused_at = excluded.paused_at, ends_at = excluded.ends_at;

-- name: dispatch_pauses.lift
-- other: an operator's decision
DELETE FROM dispatch_pauses WHERE kind = :kind AND (ends_at IS NULL OR ends_at > compute_now()) RETURNING kind;

-- name: dispatch_pauses.delete_ended
-- other: a controller announces each end once
DELETE FROM dispatch_pauses WHERE ends_at <= compute_now() RETURNING kind;

-- name: dispatch_pauses.in_force
-- other: read; at most one row for each kind
SELECT kind, paused_by, reason, to_ms(paused_at) AS paused_at_ms, to_ms(ends_at) AS ends_at_ms,
       to_ms(compute_now()) AS now_ms
  FROM dispatch_pauses WHERE ends_at IS NULL OR ends_at > compute_now() ORDER BY kind;

-- name: dispatch_pauses.kinds
-- other: read by a gateway before it sends a command again
SELECT kind FROM dispatch_pauses WHERE ends_at IS NULL OR ends_at > compute_now();

-- name: dispatch_pauses.restored_among
-- other: read by a gateway before it sends a command again
SELECT id FROM commands WHERE id = ANY (:command_ids::text[]) AND restored_with IS NOT NULL AND state < 5;

-- name: dispatch_pauses.heedless_gateways
-- other: read
SELECT name FROM leases WHERE NOT heeds_pauses AND retired_at IS NULL AND expires_at > compute_now() ORDER BY name;

-- name: dispatch_pauses.rollout_clocks
-- other: read at each step under the rollout's lock
SELECT to_ms(clocks_stopped_at) AS stopped_at_ms, coalesce(to_ms(clocks_started_at), 0) AS started_at_ms
  FROM rollouts WHERE rollout_id = :rollout_id;

-- name: dispatch_pauses.stop_clocks
-- other: under the rollout's lock
UPDATE rollouts SET clocks_stopped_at = greatest(at_ms(:since_ms::bigint), created_at, clocks_started_at)
 WHERE rollout_id = :rollout_id;

-- name: dispatch_pauses.start_clocks
-- other: under the rollout's lock; the deadline and an unfinished soak get back the time that the pause took, but no
-- deadline passes the one that approvers sign
WITH soaks AS (
  UPDATE workflows w
     SET soak_restarted_at = compute_now() - greatest(r.clocks_stopped_at - greatest(w.ended_at, w.soak_restarted_at), '0')
    FROM rollouts r
   WHERE r.rollout_id = :rollout_id AND w.rollout_id = :rollout_id AND w.state IN ('succeeded', 'skipped') AND w.canary
     AND r.soak_ms > 0 AND greatest(w.ended_at, w.soak_restarted_at) + ms(r.soak_ms) > r.clocks_stopped_at)
UPDATE rollouts r
   SET not_after = least(r.not_after + (compute_now() - r.clocks_stopped_at),
                         (SELECT a.not_after FROM approval_batches a WHERE a.batch_id = :rollout_id)),
       first_not_after = coalesce(r.first_not_after, r.not_after), clocks_stopped_at = NULL,
       clocks_started_at = compute_now()
 WHERE r.rollout_id = :rollout_id;
