-- Physical machines that site agents boot.

-- name: machines.named
-- other: read
SELECT name, site, agent_id, mac_address, ramdisk_id, serial, bmc, bmc_user, bmc_password_ref, labels::text AS labels,
       variables::text AS variables, state, image, hardware, to_ms(inspected_at) AS inspected_at_ms,
       to_ms(created_at) AS created_at_ms, created_by, image_disks::text AS image_disks,
       erased_disks::text AS erased_disks,
       bmc_certificate_sha256, bmc_guid, bmc_next_password_ref, bmc_next_password_refused, power,
       to_ms(power_at) AS power_at_ms, tenant, unconfirmed, bmc_candidate_ref,
       kernel_args, tagged_vlan, secure_boot, port_profile, port_at_boot, check_failed, last_check::text AS last_check
  FROM machines WHERE name = ANY (:names::text[]) ORDER BY name;

-- name: machines.set_check
-- other: by the machine's one running workflow, or under machines.lock if it has none
UPDATE machines SET last_check = :last_check::text::jsonb, check_failed = :failed WHERE name = :name;

-- name: machines.last_check
-- other: read at each step of a check
SELECT last_check::text AS last_check FROM machines WHERE name = :name AND last_check IS NOT NULL;

-- name: machines.set_state
-- other: by the machine's one running workflow, or under machines.lock if it has none
UPDATE machines SET state = :state, image = :image, image_disks = :image_disks::text::jsonb,
                    erased_disks = CASE WHEN :state = 'wiped' THEN erased_disks ELSE '[]' END
 WHERE name = :name;

-- name: machines.set_erased
-- other: by the machine's one running workflow, or under machines.lock if it has none
UPDATE machines SET erased_disks = :disks::text::jsonb WHERE name = :name;

-- name: machines.set_tenant
-- other: by the machine's one running workflow, or under machines.lock if it has none
UPDATE machines SET tenant = :tenant WHERE name = :name;

-- name: machines.set_port_at_boot
-- other: by the machine's one running workflow
UPDATE machines SET port_at_boot = :at_boot WHERE name = :name;

-- name: machines.set_hardware
-- other: by the machine's one running workflow
UPDATE machines SET hardware = :hardware, inspected_at = compute_now() WHERE name = :name;

-- name: machines.amend_hardware
-- other: by the machine's one running workflow
UPDATE machines SET hardware = :hardware WHERE name = :name;

-- name: machines.lock
-- other: no machine changes, goes or is planned for again before a plan's workflows have been committed
SELECT pg_advisory_xact_lock(hashtextextended('machines', 1));

-- name: machines.listed
-- other: read; without the hardware, which is large
SELECT name, site, agent_id, mac_address, ramdisk_id, serial, bmc, bmc_user, bmc_password_ref, labels::text AS labels,
       variables::text AS variables, state, image, to_ms(inspected_at) AS inspected_at_ms,
       to_ms(created_at) AS created_at_ms, created_by,
       bmc_certificate_sha256, bmc_guid, bmc_next_password_ref, bmc_next_password_refused, power,
       to_ms(power_at) AS power_at_ms, tenant, unconfirmed, bmc_candidate_ref,
       kernel_args, tagged_vlan, secure_boot, port_profile, port_at_boot, check_failed
  FROM machines WHERE name = ANY (:names::text[]) ORDER BY name;

-- name: machines.choose
-- other: read; the machines that meet all requirements
SELECT m.name
  FROM machines m
 WHERE m.name > :after
   AND NOT EXISTS (
         SELECT FROM unnest(:keys::text[], :value_sets::text[], :negations::boolean[]) AS wanted (key, value_set, negated)
         CROSS JOIN LATERAL (
           SELECT CASE WHEN wanted.key <> ALL (:fields::text[]) THEN m.labels ->> wanted.key
                       ELSE nullif(CASE wanted.key WHEN 'site' THEN m.site WHEN 'state' THEN m.state
                                     WHEN 'name' THEN m.name WHEN 'tenant' THEN m.tenant WHEN 'image' THEN m.image END, '')
                  END AS value) held
          WHERE (held.value IS NOT NULL AND (wanted.value_set IS NULL OR wanted.value_set::jsonb ? held.value))
                = wanted.negated)
 ORDER BY m.name LIMIT :page_size;

-- name: machines.to_take_back
-- other: read; a machine whose rental has ended keeps its tenant until a wipe succeeds, and one may be under way
SELECT m.name FROM machines m
 WHERE m.tenant = :tenant AND m.tenant <> ''
   AND (EXISTS (SELECT FROM intervals i WHERE i.kind = 'machine' AND i.resource_id = m.name AND i.until IS NULL)
        OR NOT EXISTS (SELECT FROM workflows w WHERE w.subject = m.name AND w.agent_id IS NOT NULL AND w.ended_at IS NULL))
 ORDER BY m.name LIMIT :page_size;

-- name: machines.deployed_beside
-- other: read; the newest first, because an old copy of an agent's file lacks those
SELECT mac_address FROM machines WHERE state = 'deployed' AND site = (SELECT site FROM machines WHERE name = :name)
 ORDER BY created_at DESC, name LIMIT 1000;

-- name: machines.with_addresses
-- other: read
SELECT mac_address, name FROM machines WHERE mac_address = ANY (:mac_addresses::text[]);

-- name: machines.put
-- other: under machines.lock
INSERT INTO machines (name, site, agent_id, mac_address, ramdisk_id, serial, bmc, bmc_user, bmc_password_ref, labels,
                      variables, kernel_args, tagged_vlan, secure_boot, port_profile, created_by)
SELECT name, site, agent_id, mac_address, ramdisk_id, serial, bmc, bmc_user, bmc_password_ref, labels, variables,
       kernel_args, tagged_vlan, secure_boot, port_profile, :created_by
  FROM jsonb_populate_recordset(NULL::machines, :rows::text::jsonb) ORDER BY name
ON CONFLICT (name) DO UPDATE
   SET site = excluded.site, agent_id = excluded.agent_id, mac_address = excluded.mac_address,
       ramdisk_id = excluded.ramdisk_id, serial = excluded.serial, bmc = excluded.bmc, bmc_user = excluded.bmc_user,
       bmc_password_ref = excluded.bmc_password_ref, labels = excluded.labels, variables = excluded.variables,
       kernel_args = excluded.kernel_args, tagged_vlan = excluded.tagged_vlan, secure_boot = excluded.secure_boot,
       port_profile = excluded.port_profile,
       port_at_boot = machines.port_at_boot AND excluded.port_profile <> '';

-- name: machines.forget_hardware
-- other: under machines.lock, for machines without a workflow
UPDATE machines SET hardware = NULL, inspected_at = NULL, erased_disks = '[]',
                    state = CASE state WHEN 'deployed' THEN state ELSE 'new' END
 WHERE name = ANY (:names::text[]);

-- name: machines.delete
-- other: under machines.lock
DELETE FROM machines WHERE name = :name RETURNING name;

-- name: machines.open_rollouts
-- other: read; only the workflows of machines have an agent
SELECT w.subject AS name, r.rollout_id, r.type, r.state
  FROM workflows w JOIN rollouts r ON r.rollout_id = w.rollout_id
 WHERE w.subject = ANY (:names::text[]) AND w.agent_id IS NOT NULL AND w.state IN ('waiting', 'running');

-- name: machines.rollout_with_image
-- other: read; every workflow of a machine boots the ramdisk
SELECT rollout_id FROM rollouts
 WHERE ended_at IS NULL AND type IN ('inspect', 'check', 'deploy', 'wipe')
   AND :image::text IN ('ramdisk', payload ->> 'image')
 LIMIT 1;

-- name: machines.agents
-- other: read
SELECT node_id, site, state = 'connected' AS connected FROM nodes
 WHERE role = 'site' AND revoked_at IS NULL ORDER BY node_id;

-- name: machines.agent_reports
-- other: read
SELECT n.node_id, t.report FROM nodes n JOIN node_status t ON t.node_id = n.node_id COLLATE "default"
 WHERE n.role = 'site' AND n.revoked_at IS NULL;

-- name: machines.claimants
-- other: read; the nodes that named one of these hardware addresses when they joined. A tenant's node could name any
SELECT lower(claimed) AS mac_address, n.node_id, n.state = 'connected' AS connected
  FROM nodes n CROSS JOIN jsonb_array_elements_text(n.hardware_claims -> 'mac_addresses') AS claimed
 WHERE lower(claimed) = ANY (:mac_addresses::text[]) AND NOT n.tenant_controlled
 ORDER BY mac_address, n.node_id;

-- name: machines.occupants
-- other: read; the nodes with the name or the hardware address of these machines. One that is away counts unless it
-- is revoked, or a command has overwritten the machine's disks since its last session began
WITH candidate AS (
  SELECT name, name AS node_id FROM machines WHERE name = ANY (:names::text[])
   UNION
  SELECT m.name, n.node_id
    FROM nodes n CROSS JOIN jsonb_array_elements_text(n.hardware_claims -> 'mac_addresses') AS claimed
    JOIN machines m ON m.mac_address = lower(claimed) AND m.ramdisk_id <> n.node_id AND NOT n.tenant_controlled
   WHERE m.name = ANY (:names::text[]))
SELECT m.name, n.node_id, n.state = 'connected' AS connected, own.name IS NOT NULL AS deployed
  FROM candidate JOIN machines m ON m.name = candidate.name JOIN nodes n ON n.node_id = candidate.node_id
  JOIN node_sessions s ON s.node_id = n.node_id
  LEFT JOIN machines own ON own.name = n.node_id AND own.state = 'deployed'
 WHERE n.state = 'connected' OR own.name IS NOT NULL
    OR (n.role <> 'ramdisk' AND n.revoked_at IS NULL AND NOT (m.state IN ('wiped', 'failed') AND EXISTS (
          SELECT FROM commands c
           WHERE c.node_id = m.ramdisk_id AND c.kind IN ('disk.wipe', 'deploy.image')
             AND c.dispatched_at > greatest(n.joined_at, s.connected_at)
             AND (c.state = 5 OR c.reason IN ('write-failed', 'erase-failed', 'journal-lost')))))
 ORDER BY n.node_id;

-- name: machines.hosting
-- other: read; the nodes that have instances or bookings
SELECT DISTINCT node_id FROM allocations WHERE node_id = ANY (:node_ids::text[]) AND state <> 'ended';

-- name: machines.without_agent
-- other: read
SELECT m.name, m.site FROM machines m
 WHERE NOT EXISTS (SELECT FROM nodes n WHERE n.node_id = m.agent_id AND n.role = 'site' AND n.site = m.site
                                         AND n.revoked_at IS NULL AND n.state = 'connected')
 ORDER BY m.name LIMIT :page_size;

-- name: machines.half_written
-- other: read; not those that are being tried again
SELECT m.name FROM machines m
 WHERE m.state = 'failed' AND NOT EXISTS (SELECT FROM workflows w WHERE w.subject = m.name AND w.state = 'running')
 ORDER BY m.name LIMIT :page_size;

-- name: machines.mark_unconfirmed
-- other: by a restore, or under machines.lock
UPDATE machines SET unconfirmed = true WHERE :names::text[] IS NULL OR name = ANY (:names::text[]);

-- name: machines.confirm
-- other: under machines.lock
UPDATE machines SET unconfirmed = false WHERE name = ANY (:names::text[]);

-- name: machines.unconfirmed_in_rollout
-- other: read when a person resumes a rollout
SELECT m.name FROM workflows w JOIN machines m ON m.name = w.subject
 WHERE w.rollout_id = :rollout_id AND w.state IN ('waiting', 'running', 'failed') AND m.unconfirmed;

-- name: machines.unconfirmed
-- other: read
SELECT name FROM machines WHERE unconfirmed ORDER BY name LIMIT :page_size;
