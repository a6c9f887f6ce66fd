-- The identifier of the PostgreSQL cluster. Empty where the server does not tell.
CREATE FUNCTION database_cluster() RETURNS text LANGUAGE plpgsql STABLE AS $$
BEGIN
  RETURN (SELECT system_identifier::text FROM pg_control_system());
EXCEPTION WHEN feature_not_supported OR undefined_function OR insufficient_privilege THEN
  RETURN '';
END $$;

-- Where this data was last served. See store/lost_tail.py.
CREATE TABLE database_identity (
  only_row   boolean PRIMARY KEY DEFAULT true CHECK (only_row),
  cluster    text NOT NULL DEFAULT database_cluster(),
  timeline   text NOT NULL DEFAULT database_timeline(),
  -- Equals the row's `xmin` until the row is loaded from a dump.
  written_by xid NOT NULL DEFAULT pg_current_xact_id()::xid,
  written_at timestamptz NOT NULL DEFAULT compute_now()
);
INSERT INTO database_identity DEFAULT VALUES;

-- The time whose commits a new timeline may lack. No row: there was no new timeline.
CREATE TABLE lost_tail (
  only_row      boolean PRIMARY KEY DEFAULT true CHECK (only_row),
  since         timestamptz NOT NULL,
  until         timestamptz NOT NULL,
  confirmed     boolean NOT NULL DEFAULT false,
  -- Hosts that had been offline for a while when that time began.
  offline_hosts text[] NOT NULL,
  -- What is held, and goes on without a person.
  pools         text[] NOT NULL,
  moves         text[] NOT NULL
);

-- It ends when the hosts have reported, without a confirmation.
ALTER TABLE restore_doubts ADD COLUMN automatic boolean NOT NULL DEFAULT false;
