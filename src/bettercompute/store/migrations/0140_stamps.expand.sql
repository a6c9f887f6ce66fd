-- Proofs that a moment belongs to this database's history. See store/stamps.py.
CREATE SEQUENCE stamp_numbers;
CREATE TABLE stamps (
  number  bigint PRIMARY KEY,
  stamp   bytea NOT NULL,
  made_at timestamptz NOT NULL,
  -- The process that made it, and whether that then stopped in good order.
  made_by text NOT NULL,
  is_last boolean NOT NULL
);

-- It rises at each restore, rollback and new timeline, which explains all missing stamps of earlier generations.
CREATE TABLE stamp_generation (
  only_row   boolean PRIMARY KEY DEFAULT true CHECK (only_row),
  generation bigint NOT NULL
);
INSERT INTO stamp_generation (generation) VALUES (0);

-- The last stamp that the node has shown and the database lacked, and whether a worker has yet to examine it.
ALTER TABLE node_sessions ADD COLUMN missing_stamp bytea, ADD COLUMN missing_stamp_due boolean NOT NULL DEFAULT false;
CREATE INDEX node_sessions_missing_stamps ON node_sessions (node_id) WHERE missing_stamp_due;

ALTER TABLE lost_tail
  -- The processes that have yet to find their last commits. NULL: a loss is shown, cannot be excluded, or is settled.
  ADD COLUMN awaited_processes text[],
  ADD COLUMN has_survivor boolean NOT NULL DEFAULT false,
  -- The generation of stamps before the new timeline.
  ADD COLUMN generation bigint,
  -- The backup storage that needs a scan only because of the new timeline.
  ADD COLUMN stores text[] NOT NULL DEFAULT '{}',
  -- Little can have happened in the span, so open work and machines do not wait for a person.
  ADD COLUMN is_brief boolean NOT NULL DEFAULT false;

-- Nobody has run `recovery confirm changes` since.
ALTER TABLE rollbacks ADD COLUMN is_open boolean NOT NULL DEFAULT true;
