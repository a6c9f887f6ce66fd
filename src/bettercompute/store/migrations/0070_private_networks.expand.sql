-- Ethernet segments of one owner. Their rows are locked after those of `capacity`, in the order of their ids.
CREATE TABLE private_networks (
  network_id  text COLLATE "C" PRIMARY KEY,
  owner       text COLLATE "C" NOT NULL,
  name        text COLLATE "C" NOT NULL,
  range       cidr NOT NULL,
  -- Random, because a restored database would count up to the number of a network that it has forgotten.
  number      integer NOT NULL UNIQUE CHECK (number BETWEEN 1 AND 16777215),
  created_at  timestamptz NOT NULL DEFAULT compute_now(),
  created_by  text COLLATE "C" NOT NULL,
  UNIQUE (name, owner)
);

-- Only a request writes these rows. What a host reports never does, or it could claim its way into any network.
CREATE TABLE private_members (
  network_id   text COLLATE "C" NOT NULL REFERENCES private_networks,
  address      inet NOT NULL,
  instance_id  text COLLATE "C" NOT NULL,
  PRIMARY KEY (network_id, address),
  UNIQUE (instance_id, network_id)
);

-- A member that is being moved also needs its networks on the new host.
CREATE INDEX instances_parts ON instances (part_of) WHERE part_of IS NOT NULL;

-- The hosts that have a member, each with its signed HostLink. A host's row changes under that host's lock alone.
CREATE TABLE private_hosts (
  network_id  text COLLATE "C" NOT NULL REFERENCES private_networks ON DELETE CASCADE,
  node_id     text COLLATE "C" NOT NULL REFERENCES nodes ON DELETE CASCADE,
  link        bytea NOT NULL,
  PRIMARY KEY (network_id, node_id)
);
CREATE INDEX private_hosts_node ON private_hosts (node_id);

-- The networks whose hosts have changed. The controller then marks the others, which takes their locks.
CREATE TABLE private_news (
  position    bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
  network_id  text COLLATE "C" NOT NULL
);
