-- Backups outnumber images by thousands, so each kind has an index for its list.
CREATE INDEX images_listed ON images (name) WHERE backup_of IS NULL;
CREATE INDEX images_backups_listed ON images (owner, name) WHERE backup_of IS NOT NULL;

-- The instances that a drain could not move at its last plan, by id, each with the reason.
ALTER TABLE capacity ADD COLUMN drain_skipped jsonb NOT NULL DEFAULT '{}';

-- What the host's last report said of its steady instances: see capacity/unchanged.py.
ALTER TABLE capacity ADD COLUMN taken_digests bytea NOT NULL DEFAULT '';

-- A change of a firewall that some of its members have yet to get.
CREATE TABLE firewall_updates (
  firewall_id   text COLLATE "C" PRIMARY KEY REFERENCES firewalls ON DELETE CASCADE,
  changed_at_ms bigint NOT NULL,
  asked_by      text NOT NULL,
  why           text NOT NULL,
  due_at        timestamptz NOT NULL
);

-- When to try again a member that could not take such a change.
ALTER TABLE firewall_members ADD COLUMN retry_at timestamptz;
