-- The rollout leaves out the nodes that customers depend on.
ALTER TABLE rollouts ADD COLUMN skip_occupied boolean NOT NULL DEFAULT false;
