-- With this key a restored database recognises the migrations that it has forgotten. See vms/arrivals.py.
CREATE TABLE arrival_key (
  only_row boolean PRIMARY KEY DEFAULT true CHECK (only_row),
  secret   bytea NOT NULL
);
INSERT INTO arrival_key (secret) VALUES (uuid_send(gen_random_uuid()) || uuid_send(gen_random_uuid()));

-- The time of the first change that this host has reported, and that neither the rows nor a known restore explain.
ALTER TABLE capacity ADD COLUMN ahead_since timestamptz;
CREATE INDEX capacity_ahead ON capacity (node_id) WHERE ahead_since IS NOT NULL;
