-- Public addresses that belong to an owner. The lease of each is in `addresses`, with `address_id` as its holder.
-- Which instance has one is said by entries alone. Rows are locked after `customers`, and before `capacity`.
CREATE TABLE floating_addresses (
  prefix      cidr PRIMARY KEY,
  address_id  text COLLATE "C" NOT NULL,
  owner       text COLLATE "C" NOT NULL,
  name        text COLLATE "C" NOT NULL,
  network     text COLLATE "C" NOT NULL,
  created_at  timestamptz NOT NULL DEFAULT compute_now(),
  -- What is left of the last request. 'dropping': another entry still has it. 'waiting': a host has not signed that.
  step        text COLLATE "C" NOT NULL DEFAULT '' CHECK (step IN ('', 'dropping', 'waiting')),
  -- The instance that is to get it. Empty: none.
  target_id   text COLLATE "C" NOT NULL DEFAULT '',
  forced      boolean NOT NULL DEFAULT false,
  removing    boolean NOT NULL DEFAULT false,
  asked_by    text COLLATE "C" NOT NULL DEFAULT '',
  -- Why that request was given up.
  problem     text NOT NULL DEFAULT '',
  UNIQUE (name, owner)
);
CREATE INDEX floating_addresses_owner ON floating_addresses (owner, prefix);
CREATE INDEX floating_addresses_under_way ON floating_addresses (prefix) WHERE step <> '';
CREATE INDEX private_networks_owner ON private_networks (owner, network_id);

-- The time in which an allocation had a public address or port: from the entry that gave it, until its host has signed
-- that it has let go. It is the history, and it keeps an address from the next holder.
CREATE TABLE address_uses (
  use_id         bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
  prefix         cidr NOT NULL,
  -- Empty and 0: the whole address.
  protocol       text COLLATE "C" NOT NULL DEFAULT '',
  port           integer NOT NULL DEFAULT 0,
  allocation_id  text COLLATE "C" NOT NULL,
  instance_id    text COLLATE "C" NOT NULL,
  name           text COLLATE "C" NOT NULL,
  owner          text COLLATE "C" NOT NULL,
  node_id        text COLLATE "C" NOT NULL,
  since          timestamptz NOT NULL DEFAULT compute_now(),
  until          timestamptz
);
CREATE UNIQUE INDEX address_uses_open ON address_uses (allocation_id, prefix, protocol, port) WHERE until IS NULL;
CREATE INDEX address_uses_holders ON address_uses (prefix) WHERE until IS NULL;
CREATE INDEX address_uses_history ON address_uses (prefix, use_id);
CREATE INDEX address_uses_ports ON address_uses (owner) WHERE until IS NULL AND port > 0;
CREATE INDEX address_uses_ended ON address_uses (until) WHERE until IS NOT NULL;

INSERT INTO address_uses (prefix, allocation_id, instance_id, name, owner, node_id, since)
SELECT d.address, i.allocation_id, i.instance_id, i.name, i.owner, a.node_id, d.changed_at
  FROM addresses d JOIN instances i USING (instance_id) JOIN allocations a USING (allocation_id)
 WHERE NOT EXISTS (SELECT FROM networks n WHERE n.name = d.network AND n.nat);

INSERT INTO intervals (resource_id, owner, name, kind) SELECT network_id, owner, name, 'network' FROM private_networks;

-- The ports that a host gives to guests behind NAT. A row changes under its host's lock.
CREATE TABLE port_ranges (
  node_id  text COLLATE "C" PRIMARY KEY REFERENCES nodes ON DELETE CASCADE,
  address  inet NOT NULL,
  first    integer NOT NULL,
  last     integer NOT NULL
);
CREATE INDEX port_ranges_address ON port_ranges (address);

ALTER TABLE capacity ADD COLUMN drain_new_ports boolean NOT NULL DEFAULT false;
