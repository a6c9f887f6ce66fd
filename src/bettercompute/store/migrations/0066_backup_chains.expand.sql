-- Stores, streamed backups and their plans. Gateways may read none of it.

-- The store of the configuration, which is named `configured`, has no row.
CREATE TABLE stores (
  name          text COLLATE "C" PRIMARY KEY,
  kind          text NOT NULL,
  url           text NOT NULL,
  -- A secret reference.
  login         text NOT NULL,
  region        text NOT NULL,
  recovery_key  text NOT NULL,
  conditional   boolean NOT NULL,
  -- When it was made the default. The latest counts.
  preferred_at  timestamptz,
  -- The database was restored, and may have forgotten increments. Nothing is deleted from it until it was scanned.
  scan_due      boolean NOT NULL DEFAULT false,
  created_at    timestamptz NOT NULL DEFAULT compute_now()
);

CREATE TABLE backup_plans (
  name             text COLLATE "C" PRIMARY KEY,
  store            text COLLATE "C" NOT NULL,
  added_store      text COLLATE "C" GENERATED ALWAYS AS (nullif(store, 'configured')) STORED REFERENCES stores,
  minute           integer NOT NULL,
  zone             text NOT NULL,
  spread_ms        bigint NOT NULL,
  keep_daily       integer NOT NULL,
  keep_weekly      integer NOT NULL,
  keep_monthly     integer NOT NULL,
  verify_every_ms  bigint NOT NULL,
  bits_per_second  bigint NOT NULL
);

-- Not in the instance's entry, which its host could rewrite.
CREATE TABLE planned_instances (
  instance_id  text COLLATE "C" PRIMARY KEY,
  plan         text COLLATE "C" NOT NULL REFERENCES backup_plans,
  -- The time of the backup that comes next. It stays in the past until one has succeeded.
  due_at       timestamptz NOT NULL,
  try_at       timestamptz NOT NULL,
  -- The backup that the plan has begun, until the plan has seen its end.
  workflow_id  text COLLATE "C",
  overdue      boolean NOT NULL DEFAULT false,
  -- Why the last try has failed.
  problem      text NOT NULL DEFAULT '',
  -- When one of its backups was last found sound. That backup may be gone by now.
  verified_at  timestamptz
);
CREATE INDEX planned_instances_plan ON planned_instances (plan);
CREATE INDEX planned_instances_waiting ON planned_instances (try_at) WHERE workflow_id IS NULL;
CREATE INDEX planned_instances_begun ON planned_instances (workflow_id) WHERE workflow_id IS NOT NULL;
CREATE INDEX planned_instances_due ON planned_instances (overdue, due_at);

-- A backup or a move's copy that a host was asked to stream. The row goes when its files have been deleted.
CREATE TABLE backups (
  backup_id          text COLLATE "C" PRIMARY KEY,
  store              text COLLATE "C" NOT NULL,
  added_store        text COLLATE "C" GENERATED ALWAYS AS (nullif(store, 'configured')) STORED REFERENCES stores,
  -- Until the host has answered, the parent that it was offered.
  parent_id          text COLLATE "C" REFERENCES backups,
  -- Its name. Without one, it is deleted as soon as nothing needs it.
  image              text COLLATE "C" REFERENCES images ON DELETE SET NULL,
  node_id            text COLLATE "C" NOT NULL,
  workflow_id        text COLLATE "C" NOT NULL,
  command_id         text COLLATE "C" NOT NULL,
  -- A BackupOrder, and the InstanceSnapshotResult with its Signature once they are verified.
  asked              bytea NOT NULL,
  result             bytea NOT NULL DEFAULT '',
  signature          bytea NOT NULL DEFAULT '',
  size_bytes         bigint NOT NULL DEFAULT 0,
  -- For each file, how many of its parts the store may have.
  parts              integer[] NOT NULL DEFAULT '{}',
  -- The nodes that were told to restore it. A host's own entry proves nothing.
  readers            text[] NOT NULL DEFAULT '{}',
  -- Of a whole copy: the key of its chain, encrypted to the recovery key.
  sealed_key         text NOT NULL DEFAULT '',
  -- Why it cannot be restored.
  damage             text NOT NULL DEFAULT '',
  verify_command_id  text COLLATE "C",
  verified_at        timestamptz,
  -- What there is to say about the last verification besides damage.
  verify_message     text NOT NULL DEFAULT '',
  -- Its deletion has begun. The next try, how many have failed, and why the last one did.
  doomed             boolean NOT NULL DEFAULT false,
  try_at             timestamptz NOT NULL DEFAULT compute_now(),
  tries              integer NOT NULL DEFAULT 0,
  error              text NOT NULL DEFAULT ''
);
CREATE UNIQUE INDEX backups_image ON backups (image) WHERE image IS NOT NULL;
CREATE INDEX backups_children ON backups (parent_id) WHERE parent_id IS NOT NULL;
CREATE INDEX backups_of_store ON backups (added_store, backup_id);
CREATE INDEX backups_loose ON backups (try_at) WHERE image IS NULL;
CREATE INDEX backups_unanswered ON backups (workflow_id) WHERE result = '';
CREATE INDEX backups_verifying ON backups (backup_id) WHERE verify_command_id IS NOT NULL;
CREATE INDEX backups_damaged ON backups (image) WHERE damage <> '' AND image IS NOT NULL;
CREATE INDEX backups_undeleted ON backups (backup_id) WHERE error <> '';
