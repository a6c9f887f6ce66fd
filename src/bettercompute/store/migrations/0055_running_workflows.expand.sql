-- Each step of a rollout reads its running nodes in this order. Without the index it would read all of its nodes.
-- The second condition keeps the planner from taking this index for a search by node alone.
CREATE INDEX workflows_running ON workflows (rollout_id, subject) WHERE state = 'running' AND rollout_id IS NOT NULL;
