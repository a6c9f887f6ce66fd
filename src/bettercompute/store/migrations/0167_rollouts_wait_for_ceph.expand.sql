-- A rollout reboots one Ceph server at a time, and only while the cluster has its full redundancy.

-- The IP addresses of the monitors and OSDs. NULL: no storage agent has reported them.
ALTER TABLE pools ADD COLUMN server_addresses text[];
-- Why the cluster cannot spare a server, as of a status that was requested at `degradation_at`.
ALTER TABLE pools ADD COLUMN degradation text NOT NULL DEFAULT '';
ALTER TABLE pools ADD COLUMN degradation_at timestamptz;
-- The workflow that was last allowed to reboot one of the servers.
ALTER TABLE pools ADD COLUMN reboot_workflow_id text COLLATE "C" NOT NULL DEFAULT '';

ALTER TABLE rollouts ADD COLUMN ignores_ceph boolean NOT NULL DEFAULT false;
