-- NULL: a guest moves live where it can, and with a restart otherwise.
ALTER TABLE capacity ALTER COLUMN drain_live DROP NOT NULL;

ALTER TABLE capacity
  ADD COLUMN drain_leaves_stopped boolean NOT NULL DEFAULT false,
  -- Why no further instance could move at the drain's last look.
  ADD COLUMN drain_obstacle       text    NOT NULL DEFAULT '',
  -- A rollout has disabled the host, and may enable it again. Nobody else has disabled it since.
  ADD COLUMN disabled_by_rollout  boolean NOT NULL DEFAULT false,
  -- The processor that guests get at their next boot. Empty: the host's own.
  ADD COLUMN cpu_model            text    NOT NULL DEFAULT '';

-- The hosts that a rollout of the type `drain` may move guests to.
ALTER TABLE rollouts ADD COLUMN drain_selector text NOT NULL DEFAULT '';
