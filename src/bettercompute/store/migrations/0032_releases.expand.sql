-- The releases of bcd. Nodes fetch them from their gateway, so they need no further server.
CREATE TABLE releases (
  sha256      bytea PRIMARY KEY CHECK (length(sha256) = 32),
  version     text COLLATE "C" NOT NULL,
  platform    text COLLATE "C" NOT NULL,
  size_bytes  bigint NOT NULL,
  -- By a release key, which only hosts and its owner know.
  signature   bytea NOT NULL,
  added_by    text COLLATE "C" NOT NULL,
  added_at    timestamptz NOT NULL DEFAULT compute_now(),
  UNIQUE (version, platform)
);

-- The file, cut so that a gateway holds only one piece for each node that it serves.
CREATE TABLE release_pieces (
  sha256  bytea NOT NULL REFERENCES releases ON DELETE CASCADE,
  number  integer NOT NULL CHECK (number >= 0),
  data    bytea NOT NULL,
  PRIMARY KEY (sha256, number)
);

-- The version that an upgrade leads to.
ALTER TABLE rollouts ADD COLUMN version text COLLATE "C" NOT NULL DEFAULT '';
-- A selector named the canaries, so no other node takes the place of one.
ALTER TABLE rollouts ADD COLUMN canaries_named boolean NOT NULL DEFAULT false;
