-- Instances, the room that they take on hosts, and their images, addresses and usage. Gateways may read none of it.
-- The order of locks: capacity, node_sessions, nodes, then the other tables of this file.

-- A node that is or was enabled for instances. Its row is the one lock under which its allocations change.
CREATE TABLE capacity (
  node_id              text COLLATE "C" PRIMARY KEY REFERENCES nodes ON DELETE CASCADE,
  enabled              boolean NOT NULL,
  vcpu_factor          integer NOT NULL CHECK (vcpu_factor >= 1),
  keep_memory_bytes    bigint NOT NULL CHECK (keep_memory_bytes >= 0),
  keep_disk_bytes      bigint NOT NULL CHECK (keep_disk_bytes >= 0),
  -- The HostRoom of the last signed report that was taken into the rows, and that report's time and session.
  room                 bytea,
  reported_at          timestamptz,
  reported_session_id  text COLLATE "C",
  -- An admin has declared the node lost when its last verified report was of this time (0: it had none). A later
  -- report undoes that.
  lost_after_ms        bigint,
  -- Only orders the hosts that a placement tries first. What fits is added up from `allocations` under the lock.
  free_memory_hint     bigint NOT NULL DEFAULT 0,
  -- The controller must compose this node's section, or take its report.
  marked               boolean NOT NULL DEFAULT true
) WITH (fillfactor = 70);
CREATE INDEX capacity_marked ON capacity (node_id) WHERE marked;

-- A share of one node. It counts until the node has signed that nothing of it is left. It outlives its node.
CREATE TABLE allocations (
  allocation_id    text COLLATE "C" PRIMARY KEY,
  node_id          text COLLATE "C" NOT NULL,
  state            text COLLATE "C" NOT NULL DEFAULT 'active' CHECK (state IN ('booked', 'active', 'ending', 'ended')),
  vcpus            integer NOT NULL CHECK (vcpus >= 0),
  -- Ordinary memory, with the emulator's.
  memory_bytes     bigint NOT NULL CHECK (memory_bytes >= 0),
  disk_bytes       bigint NOT NULL CHECK (disk_bytes >= 0),
  -- The logical processors that it has to itself.
  cpus             integer[] NOT NULL DEFAULT '{}',
  -- Memory in huge pages, the size of one, and their NUMA node (NULL: any).
  huge_bytes       bigint NOT NULL DEFAULT 0 CHECK (huge_bytes >= 0),
  huge_page_bytes  bigint NOT NULL DEFAULT 0 CHECK (huge_page_bytes >= 0),
  numa_node        integer,
  created_at       timestamptz NOT NULL DEFAULT compute_now(),
  ended_at         timestamptz,
  CHECK ((state = 'ended') = (ended_at IS NOT NULL))
);
CREATE INDEX allocations_counted ON allocations (node_id) INCLUDE (vcpus, memory_bytes, disk_bytes) WHERE state <> 'ended';
CREATE INDEX allocations_pinned ON allocations (node_id) WHERE state <> 'ended' AND (cpus <> '{}' OR huge_bytes > 0);
CREATE INDEX allocations_ended ON allocations (ended_at) WHERE ended_at IS NOT NULL;

CREATE TABLE images (
  name        text COLLATE "C" PRIMARY KEY,
  -- Empty: every customer may use it.
  owner       text COLLATE "C" NOT NULL DEFAULT '',
  url         text NOT NULL,
  sha256      bytea NOT NULL CHECK (octet_length(sha256) = 32),
  format      text COLLATE "C" NOT NULL CHECK (format IN ('qcow2', 'raw')),
  firmware    text COLLATE "C" NOT NULL CHECK (firmware IN ('bios', 'uefi')),
  -- The size of the disk in it. NULL: nobody has read the file.
  disk_bytes  bigint CHECK (disk_bytes >= 0),
  created_at  timestamptz NOT NULL DEFAULT compute_now(),
  created_by  text COLLATE "C" NOT NULL
);

CREATE TABLE instances (
  instance_id    text COLLATE "C" PRIMARY KEY,
  allocation_id  text COLLATE "C" NOT NULL UNIQUE REFERENCES allocations,
  -- What is wanted: the InstanceSpec that its host gets. Name and owner are copies, for the indexes.
  entry          bytea NOT NULL,
  name           text COLLATE "C" NOT NULL,
  owner          text COLLATE "C" NOT NULL,
  -- What the host has last signed about this very entry: an InstanceState. 0: nothing.
  reported       smallint NOT NULL DEFAULT 0,
  -- Follows from the entry and the report.
  state          text COLLATE "C" NOT NULL,
  reason         text COLLATE "C" NOT NULL DEFAULT '',
  message        text NOT NULL DEFAULT '',
  state_since    timestamptz NOT NULL DEFAULT compute_now(),
  created_at     timestamptz NOT NULL DEFAULT compute_now(),
  created_by     text COLLATE "C" NOT NULL,
  -- The transaction that wrote the row last, so that the web console can ask for what has changed.
  written_in     xid8 NOT NULL DEFAULT pg_current_xact_id()
);
-- Not unique: a restored database may have given away the name of an instance that it has forgotten.
CREATE INDEX instances_name ON instances (name);
CREATE INDEX instances_owner ON instances (owner, instance_id);
CREATE INDEX instances_listed ON instances (instance_id) WHERE state <> 'deleted';
CREATE INDEX instances_written ON instances (written_in);

CREATE FUNCTION instances_written() RETURNS trigger LANGUAGE plpgsql
  AS $$ BEGIN NEW.written_in = pg_current_xact_id(); RETURN NEW; END $$;
CREATE TRIGGER instances_written BEFORE UPDATE ON instances FOR EACH ROW EXECUTE FUNCTION instances_written();

-- An instance's timeline.
CREATE INDEX outbox_instance ON outbox ((payload ->> 'instanceId'), id) WHERE type = 'instance.changed';

-- A pool of addresses.
CREATE TABLE networks (
  name         text COLLATE "C" PRIMARY KEY,
  -- Each is CIDR or FIRST-LAST.
  ranges       text[] NOT NULL,
  nat          boolean NOT NULL,
  -- The hosts that may use it. Empty: all.
  selector     text NOT NULL DEFAULT '',
  nameservers  text[] NOT NULL DEFAULT '{}',
  created_at   timestamptz NOT NULL DEFAULT compute_now(),
  created_by   text COLLATE "C" NOT NULL
);
INSERT INTO networks (name, ranges, nat, created_by) VALUES ('nat', '{10.213.0.0/16}', true, 'better-compute');

-- An IPv4 address or an IPv6 prefix that an instance has or had. A restored database may have forgotten its network.
CREATE TABLE addresses (
  address      cidr PRIMARY KEY,
  network      text COLLATE "C" NOT NULL,
  -- NULL: it is free again. Those that have been free for longest are given out first.
  instance_id  text COLLATE "C",
  changed_at   timestamptz NOT NULL DEFAULT compute_now()
);
CREATE INDEX addresses_instance ON addresses (instance_id) WHERE instance_id IS NOT NULL;
CREATE INDEX addresses_freed ON addresses (changed_at, address) WHERE instance_id IS NULL;

-- The highest sums that a host has signed on each day (UTC), so that a repeated report bills nothing twice.
CREATE TABLE usage (
  allocation_id   text COLLATE "C" NOT NULL REFERENCES allocations ON DELETE CASCADE,
  day             date NOT NULL,
  instance_id     text COLLATE "C" NOT NULL,
  running_ms      bigint NOT NULL,
  cpu_ms          bigint NOT NULL,
  received_bytes  bigint NOT NULL,
  sent_bytes      bigint NOT NULL,
  PRIMARY KEY (allocation_id, day)
);
CREATE INDEX usage_instance ON usage (instance_id, day);

-- The instance that a tunnel leads into, and its owner. NULL: it leads into the node.
ALTER TABLE tunnels ADD COLUMN instance_id text COLLATE "C", ADD COLUMN owner text COLLATE "C";
