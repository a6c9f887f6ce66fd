-- A rollout watches the whole machine of a changed node, and its fences.

-- The hosts that ran on a node's machine when its turn began. Boot ids cannot tell that while the machine reboots.
CREATE TABLE rollout_hosts_beside (
  rollout_id         text COLLATE "C" NOT NULL REFERENCES rollouts ON DELETE CASCADE,
  host_id            text COLLATE "C" NOT NULL,
  node_id            text COLLATE "C" NOT NULL,
  -- The host's conditions at that time, as an array of their types.
  conditions_before  jsonb NOT NULL,
  PRIMARY KEY (rollout_id, host_id, node_id)
);

-- The host was offline for an announced reboot while this fence was being set.
-- An earlier release does not say, and its fences must not fail a rollout.
ALTER TABLE pool_fences ADD COLUMN was_rebooting boolean NOT NULL DEFAULT true;
CREATE INDEX pool_fences_fenced ON pool_fences (fenced_at) WHERE fenced_at IS NOT NULL;
