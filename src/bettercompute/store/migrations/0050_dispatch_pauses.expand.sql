-- The kill switch. Dispatch sends no command that a row covers.
CREATE TABLE dispatch_pauses (
  -- Empty: all kinds.
  kind      text COLLATE "C" PRIMARY KEY,
  paused_by text COLLATE "C" NOT NULL,
  reason    text NOT NULL,
  paused_at timestamptz NOT NULL DEFAULT compute_now(),
  ends_at   timestamptz
);

-- False for a gateway of an earlier release, which does not read that table.
ALTER TABLE leases ADD COLUMN heeds_pauses boolean NOT NULL DEFAULT false;

-- Since when a pause has stopped the rollout's clocks, and when they last started again.
ALTER TABLE rollouts ADD COLUMN clocks_stopped_at timestamptz, ADD COLUMN clocks_started_at timestamptz;
