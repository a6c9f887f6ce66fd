-- A node that disconnects within this time of its change keeps its place in the rollout. 0: nothing is watched.
ALTER TABLE rollouts ADD COLUMN watch_ms bigint NOT NULL DEFAULT 0;
-- A node keeps its place for this long after its change.
ALTER TABLE rollouts ADD COLUMN pause_ms bigint NOT NULL DEFAULT 0;
-- Why the controller's step keeps failing. Empty: it works.
ALTER TABLE rollouts ADD COLUMN step_error text NOT NULL DEFAULT '';
-- The rollouts that can still start a node: a failed one can be retried.
CREATE INDEX rollouts_resumable ON rollouts (rollout_id) WHERE ended_at IS NULL OR state = 'failed';

-- The parts of the spec that newer decisions have set for this node.
ALTER TABLE workflows ADD COLUMN superseded_parts text[] NOT NULL DEFAULT '{}';
-- The newer decision that has left nothing of this work. Empty: there is none.
ALTER TABLE workflows ADD COLUMN superseded_by text NOT NULL DEFAULT '';
-- What the soak remembers of a canary, and when the soak began again after an interruption.
ALTER TABLE workflows ADD COLUMN soak jsonb NOT NULL DEFAULT '{}';
ALTER TABLE workflows ADD COLUMN soak_restarted_at timestamptz;
