-- Hosts whose instances are moved away, one after another. A drain is some columns of the host's row in `capacity`.

-- name: drains.begin
-- other: an operator's request, under the host's lock; a second one tries the instances again whose moves failed
UPDATE capacity
   SET drain_since = coalesce(at_ms(:since_ms::bigint), compute_now()),
       drain_by = :asked_by, drain_selector = :selector, drain_due_at = compute_now(),
       drain_restored = false, drain_live = :live, drain_leaves_stopped = :leaves_stopped, drain_obstacle = '',
       drain_new_ports = :new_ports, drain_skipped = '{}', drain_restartable = :restartable::text[]
 WHERE node_id = :node_id;

-- name: drains.get
-- other: read
SELECT to_ms(drain_since) AS since_ms, drain_by AS asked_by, drain_selector AS selector, drain_restored AS restored,
       drain_live AS live, drain_leaves_stopped AS leaves_stopped, drain_obstacle AS obstacle, drain_new_ports AS new_ports,
       drain_skipped::text AS skipped, drain_restartable AS restartable
  FROM capacity WHERE node_id = :node_id AND drain_since IS NOT NULL;

-- name: drains.due
-- other: read by the controller
SELECT node_id FROM capacity WHERE drain_since IS NOT NULL AND drain_due_at <= compute_now() ORDER BY node_id;

-- name: drains.end
-- other: unless the drain was begun again meanwhile
UPDATE capacity SET drain_since = NULL WHERE node_id = :node_id AND to_ms(drain_since) = :since_ms;

-- name: drains.end_of_caller
-- other: at a revocation
WITH locked AS MATERIALIZED (
  SELECT node_id FROM capacity WHERE drain_since IS NOT NULL AND drain_by = :name ORDER BY node_id FOR NO KEY UPDATE)
UPDATE capacity c SET drain_since = NULL FROM locked WHERE c.node_id = locked.node_id
RETURNING c.node_id, c.drain_due_at IS NOT NULL AS was_open;

-- name: drains.postpone
-- other: unless the drain was begun again meanwhile; NULL stands for never
UPDATE capacity SET drain_due_at = compute_now() + ms(:after_ms::bigint), drain_obstacle = :obstacle,
       drain_skipped = :skipped::text::jsonb
 WHERE node_id = :node_id AND to_ms(drain_since) = :since_ms;

-- name: drains.moves
-- other: read; the running moves from this host or onto it
SELECT workflow_id FROM workflows
 WHERE rollout_id IS NULL AND ended_at IS NULL AND state = 'running' AND type = 'move'
   AND data -> 'node_ids' ? :node_id::text;

-- name: drains.disabled_by_rollout
-- other: read
SELECT node_id FROM capacity WHERE node_id = :node_id AND disabled_by_rollout;

-- name: drains.has_turn
-- other: read; one of these hosts that the rollout covers
SELECT subject FROM workflows
 WHERE rollout_id = :rollout_id AND subject = ANY (:node_ids::text[]) AND (canary OR NOT :as_canary::boolean) LIMIT 1;

-- name: drains.excluded
-- other: read; one of these hosts that an operator has taken out of the rollout, before or after its turn
SELECT subject FROM workflows
 WHERE rollout_id = :rollout_id AND subject = ANY (:node_ids::text[]) AND (reason = 'excluded' OR data ? 'excluded')
 LIMIT 1;

-- name: drains.rebooted_since
-- other: read
SELECT c.id FROM commands c JOIN node_sessions s ON s.node_id = c.node_id
 WHERE c.id = :command_id AND s.boot_id <> c.sent_boot_id;
