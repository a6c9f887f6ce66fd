-- A rollout without a drain watches for reboots too.

-- Finds the few nodes that have rebooted lately. The column changes only with `boot_id`, which has an index already.
CREATE INDEX node_sessions_rebooted ON node_sessions (seen_before_boot) WHERE seen_before_boot IS NOT NULL;
-- When a node first reported that the rollout's script reboots it. NULL: none has, or the rollout drains its hosts.
ALTER TABLE rollouts ADD COLUMN reboots_since timestamptz;
