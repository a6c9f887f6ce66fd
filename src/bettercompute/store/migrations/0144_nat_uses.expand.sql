-- The time in which an allocation behind NAT had a block of source ports, as its host has signed. It is not in
-- `address_uses`, where earlier releases would take each row for a published port.
CREATE TABLE nat_uses (
  -- One cursor pages through both tables.
  use_id           bigint PRIMARY KEY DEFAULT nextval('address_uses_use_id_seq'),
  allocation_id    text COLLATE "C" NOT NULL,
  -- The lease's beginning by the host's clock, which names it in later reports.
  lease_ms         bigint NOT NULL,
  prefix           cidr NOT NULL,
  -- The host's own connections have this address too.
  is_host_address  boolean NOT NULL,
  first_port       integer NOT NULL,
  last_port        integer NOT NULL,
  instance_id      text COLLATE "C" NOT NULL,
  name             text COLLATE "C" NOT NULL,
  owner            text COLLATE "C" NOT NULL,
  node_id          text COLLATE "C" NOT NULL,
  since            timestamptz NOT NULL,
  until            timestamptz,
  UNIQUE (allocation_id, lease_ms, prefix)
);
CREATE INDEX nat_uses_open ON nat_uses (node_id) WHERE until IS NULL;
CREATE INDEX nat_uses_addresses ON nat_uses (prefix, node_id) WHERE until IS NULL AND NOT is_host_address;
CREATE INDEX nat_uses_history ON nat_uses (prefix, use_id);
CREATE INDEX nat_uses_ended ON nat_uses (until) WHERE until IS NOT NULL;
