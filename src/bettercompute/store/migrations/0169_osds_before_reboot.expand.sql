-- A rollout waits until the Ceph server that it has rebooted has its OSDs back.

-- An IP address appears once for each OSD that is up there.
ALTER TABLE pools ADD COLUMN up_osd_addresses text[] NOT NULL DEFAULT '{}';
-- The part of that list that belonged to the server of `reboot_workflow_id` when it got its command.
ALTER TABLE pools ADD COLUMN rebooted_osd_addresses text[] NOT NULL DEFAULT '{}';
