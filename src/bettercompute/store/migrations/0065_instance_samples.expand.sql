-- The sums of an instance's usage at earlier times, for its graphs.

-- The slots are three rings, so an instance has at most 186 rows however old it is, and none is ever cleaned up.
CREATE TABLE instance_samples (
  at              timestamptz NOT NULL,
  running_ms      bigint NOT NULL,
  cpu_ms          bigint NOT NULL,
  received_bytes  bigint NOT NULL,
  sent_bytes      bigint NOT NULL,
  read_bytes      bigint NOT NULL,
  written_bytes   bigint NOT NULL,
  slot            smallint NOT NULL,
  instance_id     text COLLATE "C" NOT NULL REFERENCES instances ON DELETE CASCADE,
  PRIMARY KEY (instance_id, slot)
) WITH (fillfactor = 90);
