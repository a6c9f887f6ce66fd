-- Customers, what they are sold, and the ledger. Gateways may read none of it. Amounts are whole millionths.
-- The order of locks: ledger_state, customers, capacity, then the other tables.

-- The record of an owner. The row of a removed customer stays, so that its name is never used again.
CREATE TABLE customers (
  name           text COLLATE "C" PRIMARY KEY,
  state          text COLLATE "C" NOT NULL DEFAULT 'active' CHECK (state IN ('active', 'suspended', 'removed')),
  state_since    timestamptz NOT NULL DEFAULT compute_now(),
  state_by       text COLLATE "C" NOT NULL,
  why            text NOT NULL DEFAULT '',
  -- Some of its instances may not have followed its state yet.
  unsettled      boolean NOT NULL DEFAULT false,
  plans          text[] NOT NULL,
  quotas         jsonb NOT NULL,
  created_at     timestamptz NOT NULL DEFAULT compute_now()
);
CREATE UNIQUE INDEX customers_any_case ON customers (lower(name));
CREATE INDEX customers_unsettled ON customers (name) WHERE unsettled;

CREATE TABLE plans (
  name      text COLLATE "C" NOT NULL,
  version   integer NOT NULL,
  terms     jsonb NOT NULL,
  -- New instances get this version.
  on_sale   boolean NOT NULL DEFAULT true,
  PRIMARY KEY (name, version)
);
CREATE UNIQUE INDEX plans_on_sale ON plans (name) WHERE on_sale;

CREATE TABLE price_lists (
  since   timestamptz PRIMARY KEY,
  prices  jsonb NOT NULL
);

ALTER TABLE api_tokens ADD COLUMN self_service boolean NOT NULL DEFAULT false;
CREATE INDEX api_tokens_owner ON api_tokens ((label_scope ->> 'bc.dev/owner'), name);

-- It begins one session of the token, and is deleted by that.
CREATE TABLE sign_in_links (
  sha256      bytea PRIMARY KEY CHECK (octet_length(sha256) = 32),
  token_id    text COLLATE "C" NOT NULL REFERENCES api_tokens ON DELETE CASCADE,
  expires_at  timestamptz NOT NULL
);

-- Copies of the entry.
ALTER TABLE instances
  ADD COLUMN reference text COLLATE "C" NOT NULL DEFAULT '',
  ADD COLUMN suspension text COLLATE "C" NOT NULL DEFAULT '' CHECK (suspension IN ('', 'single', 'with-owner')),
  ADD COLUMN held_instances integer NOT NULL DEFAULT 0,
  ADD COLUMN held_vcpus integer NOT NULL DEFAULT 0,
  ADD COLUMN held_memory_bytes bigint NOT NULL DEFAULT 0,
  ADD COLUMN held_disk_bytes bigint NOT NULL DEFAULT 0,
  ADD COLUMN held_addresses integer NOT NULL DEFAULT 0,
  ADD COLUMN held_gpus integer NOT NULL DEFAULT 0,
  ADD COLUMN held_snapshots integer NOT NULL DEFAULT 0,
  -- The transaction that wrote them last. If that is not `written_in`, the row's writer did not know of them.
  ADD COLUMN counted_in xid8;
CREATE INDEX instances_uncounted ON instances (instance_id) WHERE counted_in IS DISTINCT FROM written_in;
CREATE INDEX instances_held ON instances (owner, instance_id) WHERE state <> 'deleted' AND part_of IS NULL;
CREATE INDEX instances_reference ON instances (reference) WHERE reference <> '';
CREATE INDEX outbox_instance_settings ON outbox ((payload ->> 'instanceId'), id) WHERE type = 'instance.settings-changed';
CREATE INDEX bookings_held ON bookings (owner) WHERE state <> 'ended';
CREATE INDEX images_owner ON images (owner) WHERE owner <> '';
CREATE INDEX machines_tenant ON machines (tenant) WHERE tenant <> '';
CREATE INDEX usage_day ON usage (day, instance_id);

-- The time in which one thing of an instance, or a machine, did not change. Bookings have their allocations instead.
CREATE TABLE intervals (
  interval_id   bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
  resource_id   text COLLATE "C" NOT NULL,
  -- Tells the backups of one instance apart.
  part          text COLLATE "C" NOT NULL DEFAULT '',
  owner         text COLLATE "C" NOT NULL,
  name          text COLLATE "C" NOT NULL,
  reference     text COLLATE "C" NOT NULL DEFAULT '',
  kind          text COLLATE "C" NOT NULL,
  item          text COLLATE "C" NOT NULL DEFAULT '',
  size          bigint NOT NULL DEFAULT 1,
  plan_version  integer NOT NULL DEFAULT 0,
  vcpus         integer NOT NULL DEFAULT 0,
  memory_bytes  bigint NOT NULL DEFAULT 0,
  disk_bytes    bigint NOT NULL DEFAULT 0,
  since         timestamptz NOT NULL DEFAULT compute_now(),
  until         timestamptz CHECK (until >= since),
  -- It has ended, and all its days are closed.
  settled       boolean NOT NULL DEFAULT false
);
CREATE UNIQUE INDEX intervals_open ON intervals (resource_id, kind, part) WHERE until IS NULL;
CREATE INDEX intervals_unsettled ON intervals (resource_id) WHERE NOT settled;
CREATE INDEX intervals_of_owner ON intervals (owner, resource_id) WHERE NOT settled;
CREATE INDEX intervals_history ON intervals (resource_id, since) WHERE kind <> 'backup';
CREATE INDEX intervals_settled ON intervals (until) WHERE settled;
CREATE INDEX intervals_rentals ON intervals (resource_id) WHERE kind = 'machine' AND until IS NULL;
CREATE INDEX intervals_backups ON intervals (part) WHERE kind = 'backup' AND until IS NULL;

-- Triggers count backups, because workers of an earlier release make and delete them during an upgrade. A streamed
-- backup costs money until its files go, which is after its name if later ones need it.
CREATE FUNCTION begin_backup_interval(image images) RETURNS void LANGUAGE sql AS $$
  INSERT INTO intervals (resource_id, part, owner, name, reference, kind, size)
  SELECT image.backup_of, image.url, image.owner, coalesce(i.name, image.name), coalesce(i.reference, ''), 'backup',
         coalesce(image.size_bytes, 0)
    FROM (SELECT) one LEFT JOIN instances i ON i.instance_id = image.backup_of
  ON CONFLICT (resource_id, kind, part) WHERE until IS NULL DO NOTHING
$$;
CREATE FUNCTION count_backup() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE ended text COLLATE "C";
BEGIN
  IF TG_OP = 'INSERT' THEN
    PERFORM begin_backup_interval(NEW);
    RETURN NULL;
  ELSIF TG_OP = 'DELETE' THEN
    ended = OLD.url;
  ELSE
    ended = 'backup:' || NEW.backup_id;
  END IF;
  UPDATE intervals SET until = greatest(since, compute_now()) WHERE kind = 'backup' AND until IS NULL AND part = ended;
  RETURN NULL;
END $$;
CREATE TRIGGER backup_listed AFTER INSERT ON images FOR EACH ROW
  WHEN (NEW.backup_of IS NOT NULL) EXECUTE FUNCTION count_backup();
CREATE TRIGGER plain_backup_removed AFTER DELETE ON images FOR EACH ROW
  WHEN (OLD.backup_of IS NOT NULL AND NOT starts_with(OLD.url, 'backup:')) EXECUTE FUNCTION count_backup();
CREATE TRIGGER backup_doomed AFTER UPDATE OF doomed ON backups FOR EACH ROW
  WHEN (NEW.doomed AND NOT OLD.doomed) EXECUTE FUNCTION count_backup();

SELECT count(begin_backup_interval(images)) FROM images WHERE backup_of IS NOT NULL;
INSERT INTO intervals (resource_id, owner, name, kind, item)
SELECT name, tenant, name, 'machine', coalesce(labels ->> 'plan', '') FROM machines
 WHERE tenant <> '' AND state = 'deployed';

-- Its one row is the lock under which days are closed and lines are written.
CREATE TABLE ledger_state (
  only_row       boolean PRIMARY KEY DEFAULT true CHECK (only_row),
  currency       text NOT NULL DEFAULT 'EUR',
  began_at       timestamptz NOT NULL DEFAULT compute_now(),
  -- The first day whose closing has not begun. NULL: none was closed, so it is that of `began_at`.
  open_day       date,
  -- How far the day before it has got. NULL: it is closed.
  closing_step   text,
  closing_after  text COLLATE "C" NOT NULL DEFAULT ''
);
INSERT INTO ledger_state DEFAULT VALUES;

CREATE TABLE ledger_lines (
  day           date NOT NULL,
  position      bigint GENERATED ALWAYS AS IDENTITY,
  line_id       bytea NOT NULL,
  resource_id   text COLLATE "C" NOT NULL,
  owner         text COLLATE "C" NOT NULL,
  name          text COLLATE "C" NOT NULL,
  reference     text COLLATE "C" NOT NULL,
  month         date NOT NULL,
  kind          text COLLATE "C" NOT NULL,
  item          text COLLATE "C" NOT NULL,
  plan_version  integer NOT NULL,
  vcpus         integer NOT NULL,
  memory_bytes  bigint NOT NULL,
  disk_bytes    bigint NOT NULL,
  -- Numeric, so that no size that a host may claim can keep a day from closing.
  price         numeric(40),
  per           text COLLATE "C" NOT NULL,
  cap           bigint,
  quantity      numeric(40) NOT NULL,
  amount        numeric(40) NOT NULL,
  PRIMARY KEY (day, position),
  UNIQUE (day, line_id)
);
CREATE INDEX ledger_lines_owner ON ledger_lines (owner, day, position);

-- What the lines of each charge come to, and the exact use behind that.
CREATE TABLE ledger_totals (
  month        date NOT NULL,
  resource_id  text COLLATE "C" NOT NULL,
  charge_id    bytea NOT NULL,
  kind         text COLLATE "C" NOT NULL,
  used         numeric(40) NOT NULL,
  amount       numeric(40) NOT NULL,
  PRIMARY KEY (month, resource_id, charge_id)
) WITH (fillfactor = 50);

-- From `since` on, only a host says what an instance or a booking is. See `billing.charges.Doubt`.
CREATE TABLE ledger_doubts (
  resource_id  text COLLATE "C" NOT NULL,
  noted_at     timestamptz NOT NULL DEFAULT compute_now(),
  since        timestamptz NOT NULL,
  kind         text COLLATE "C" NOT NULL,
  owner        text COLLATE "C" NOT NULL,
  name         text COLLATE "C" NOT NULL,
  node_id      text COLLATE "C" NOT NULL,
  waived_at    timestamptz,
  accepted_on  date,
  PRIMARY KEY (resource_id, noted_at)
);
CREATE UNIQUE INDEX ledger_doubts_open ON ledger_doubts (resource_id) WHERE waived_at IS NULL AND accepted_on IS NULL;
