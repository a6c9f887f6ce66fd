-- A part of a node's spec that a newer decision has set, and that an older follower must leave alone. It is kept apart
-- from the follower's workflows, because the node may come to match the follower's selector only later.
CREATE TABLE follower_overrides (
  rollout_id   text COLLATE "C" NOT NULL REFERENCES rollouts ON DELETE CASCADE,
  node_id      text COLLATE "C" NOT NULL REFERENCES nodes ON DELETE CASCADE,
  part         text COLLATE "C" NOT NULL,
  -- The newer follower that has set it. Empty: a decision that was made once.
  follower_id  text COLLATE "C" NOT NULL,
  message      text NOT NULL,
  PRIMARY KEY (node_id, rollout_id, part, follower_id)
);
CREATE INDEX follower_overrides_of_rollout ON follower_overrides (rollout_id);
