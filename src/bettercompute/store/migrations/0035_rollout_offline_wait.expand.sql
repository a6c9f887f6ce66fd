-- The deadline that a rollout began with. NULL until a resume moves `not_after`.
ALTER TABLE rollouts ADD COLUMN first_not_after timestamptz;
