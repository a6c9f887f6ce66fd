-- Work that was open in a restored backup may have been cancelled or done since, so it waits for a person.
ALTER TABLE rollouts ADD COLUMN restored boolean NOT NULL DEFAULT false;
ALTER TABLE capacity ADD COLUMN drain_restored boolean NOT NULL DEFAULT false;
ALTER TABLE workflows
  ADD COLUMN restored boolean NOT NULL DEFAULT false,
  -- Its caller was revoked by an admin who chose to keep the work. Both columns are only for backups and moves.
  ADD COLUMN kept boolean NOT NULL DEFAULT false;
-- The id of the rollout, backup, move or run with which the command waits. NULL: it may be sent.
ALTER TABLE commands ADD COLUMN restored_with text COLLATE "C";

-- What a restored database may have forgotten, until an admin confirms that it is complete again.
CREATE TABLE restore_doubts (
  topic       text COLLATE "C" PRIMARY KEY,
  restored_at timestamptz NOT NULL DEFAULT compute_now()
);
