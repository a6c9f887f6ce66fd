-- A name that every copy, restore and major upgrade of this database keeps.
CREATE TABLE installation (
  only_row boolean PRIMARY KEY DEFAULT true CHECK (only_row),
  id       text NOT NULL DEFAULT left(encode(sha256(convert_to(database_cluster()::text, 'UTF8')), 'hex'), 8)
);
INSERT INTO installation DEFAULT VALUES;

-- The series of the continuous backup that this database knows, with positions in their logs. It is kept here so that
-- it goes back with the data, whatever takes the data back.
CREATE TABLE backup_lineage (
  series    text PRIMARY KEY,
  ordinal   bigint GENERATED ALWAYS AS IDENTITY,
  -- The database has all that the series has saved up to here.
  contained bigint,
  -- An operator has chosen to do without what the series has saved up to here.
  abandoned bigint
);
