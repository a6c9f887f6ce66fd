-- What an order covered before its instance's present spec. A cover begins where the one before it has ended.
CREATE TABLE past_covers (
  instance_id            text COLLATE "C" NOT NULL,
  cover_id               bigint GENERATED ALWAYS AS IDENTITY,
  owner                  text COLLATE "C" NOT NULL,
  reference              text COLLATE "C" NOT NULL,
  licences               text[] NOT NULL,
  extra_disk_bytes       bigint,
  unsold_snapshot_bytes  bigint,
  backups                integer NOT NULL,
  until                  timestamptz NOT NULL,
  PRIMARY KEY (instance_id, cover_id)
);
CREATE INDEX past_covers_until ON past_covers (until);

-- An order includes a number of manual backups. A removed one may still be billed, but takes no place in that number.
ALTER TABLE intervals ADD COLUMN is_manual boolean NOT NULL DEFAULT false, ADD COLUMN unlisted_at timestamptz;

CREATE FUNCTION is_manual_backup(image images) RETURNS boolean LANGUAGE sql IMMUTABLE
  AS $$ SELECT NOT starts_with(image.created_by, 'backup-plan/') AND NOT image.quota_exempt $$;
CREATE OR REPLACE FUNCTION begin_backup_interval(image images) RETURNS void LANGUAGE sql AS $$
  INSERT INTO intervals (resource_id, part, owner, name, reference, kind, size, is_manual)
  SELECT image.backup_of, image.url, image.owner, coalesce(i.name, image.name), coalesce(i.reference, ''), 'backup',
         coalesce(image.size_bytes, 0), is_manual_backup(image)
    FROM (SELECT) one LEFT JOIN instances i ON i.instance_id = image.backup_of
  ON CONFLICT (resource_id, kind, part) WHERE until IS NULL DO UPDATE SET unlisted_at = NULL
$$;
CREATE FUNCTION unlist_backup() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  UPDATE intervals SET unlisted_at = compute_now() WHERE kind = 'backup' AND until IS NULL AND part = OLD.url;
  RETURN NULL;
END $$;
CREATE TRIGGER streamed_backup_removed AFTER DELETE ON images FOR EACH ROW
  WHEN (OLD.backup_of IS NOT NULL AND starts_with(OLD.url, 'backup:')) EXECUTE FUNCTION unlist_backup();

-- Nothing says who made a backup that is removed already. It counts as manual, which is in the customer's favour.
UPDATE intervals i
   SET (is_manual, unlisted_at) = (
         SELECT coalesce(bool_or(is_manual_backup(m)), true), CASE WHEN count(*) = 0 THEN i.since END
           FROM images m WHERE m.backup_of = i.resource_id AND m.url = i.part)
 WHERE i.kind = 'backup' AND NOT i.settled AND i.reference <> '';

-- NULL: an earlier release has booked the line.
ALTER TABLE ledger_lines ADD COLUMN covered boolean, ADD COLUMN service text COLLATE "C";

-- The shops' modules judged such lines by the present state. It is copied, so that their answer never changes.
CREATE TABLE unmarked_orders (
  -- `instance/ID` with its spec, or `customer/NAME` with the reference of a cloud account.
  subject    text COLLATE "C" PRIMARY KEY,
  entry      bytea,
  reference  text,
  copied_at  timestamptz NOT NULL DEFAULT compute_now()
);
CREATE INDEX unmarked_orders_copied ON unmarked_orders (copied_at);
INSERT INTO unmarked_orders (subject, entry)
SELECT 'instance/' || instance_id, entry FROM instances
 WHERE instance_id IN (SELECT resource_id FROM intervals WHERE reference <> '');
INSERT INTO unmarked_orders (subject, reference) SELECT 'customer/' || name, reference FROM customers WHERE reference <> '';

-- A worker of an earlier release may close a day during the upgrade, with orders that are newer than this migration.
CREATE FUNCTION copy_unmarked_order() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  INSERT INTO unmarked_orders (subject, entry, reference)
  SELECT 'instance/' || instance_id, entry, NULL FROM instances WHERE instance_id = NEW.resource_id AND NEW.reference <> ''
   UNION ALL
  SELECT 'customer/' || name, NULL, reference FROM customers WHERE name = NEW.owner AND reference <> ''
  ON CONFLICT DO NOTHING;
  RETURN NULL;
END $$;
CREATE TRIGGER unmarked_line_booked AFTER INSERT ON ledger_lines FOR EACH ROW
  WHEN (NEW.covered IS NULL) EXECUTE FUNCTION copy_unmarked_order();
