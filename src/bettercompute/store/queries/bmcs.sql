-- What commands have learned of the BMCs of machines, and the commands whose results are still to be noted.

-- name: bmcs.pin
-- other: one statement; only while the address is the one that showed the certificate
UPDATE machines SET bmc_certificate_sha256 = :sha256
 WHERE name = :name AND bmc = :bmc AND (:replace::boolean OR bmc_certificate_sha256 = '');

-- name: bmcs.set_guid
-- other: one statement; the address cannot change during the workflow that has learned it
UPDATE machines SET bmc_guid = :guid WHERE name = :name;

-- name: bmcs.set_power
-- other: one statement; results may be noted out of order, and a gateway may date one ahead
UPDATE machines SET power = :power, power_at = least(c.finished_at, compute_now())
  FROM commands c
 WHERE name = :name AND bmc = :bmc AND c.id = :command_id AND (power_at IS NULL OR power_at <= c.finished_at);

-- name: bmcs.forget
-- other: under machines.lock
UPDATE machines SET bmc_certificate_sha256 = '', bmc_guid = '', power = '', power_at = NULL
 WHERE name = ANY (:names::text[]);

-- name: bmcs.set_passwords
-- other: under machines.lock
UPDATE machines SET bmc_password_ref = :password_ref, bmc_next_password_ref = :next_password_ref,
                    bmc_next_password_refused = false
 WHERE name = :name;

-- name: bmcs.set_next_refused
-- other: one statement; only while that rotation is open
UPDATE machines SET bmc_next_password_refused = :refused WHERE name = :name AND bmc_next_password_ref = :reference;

-- name: bmcs.drop_rotations
-- other: under machines.lock
UPDATE machines SET bmc_next_password_ref = '' WHERE name = ANY (:names::text[]) AND bmc_next_password_ref <> '';

-- name: bmcs.addresses
-- other: read
SELECT name, site, bmc FROM machines WHERE site = ANY (:sites::text[]) AND bmc <> '';

-- name: bmcs.passwords_among
-- other: read
SELECT bmc_password_ref FROM machines WHERE bmc_password_ref = ANY (:refs::text[]) AND bmc_password_ref LIKE 'vault://%'
 LIMIT 1;

-- name: bmcs.watch
-- other: under machines.lock
INSERT INTO bmc_commands (command_id, machine, accepts_certificate) VALUES (:command_id, :machine, :accepts_certificate);

-- name: bmcs.unwatch
-- other: under machines.lock
DELETE FROM bmc_commands WHERE command_id = ANY (:command_ids::text[]);

-- name: bmcs.watched
-- other: read
SELECT command_id, machine, accepts_certificate FROM bmc_commands
 WHERE machine = ANY (:names::text[]) ORDER BY command_id;

-- name: bmcs.due
-- other: read; a command that retention has deleted counts as ended
SELECT b.command_id, b.machine, coalesce(c.state < 5, false) AS overtaken
  FROM bmc_commands b LEFT JOIN LATERAL (SELECT * FROM commands WHERE id = b.command_id LIMIT 1) c ON true
 WHERE c.id IS NULL OR c.state >= 5
    OR (c.kind = 'bmc.power' AND c.payload ->> 'action' <> 'POWER_ACTION_ON' AND c.cancel_requested_at IS NULL
        AND EXISTS (SELECT FROM workflows w
                     WHERE w.subject = b.machine AND w.agent_id IS NOT NULL AND w.state = 'running'))
 ORDER BY b.command_id LIMIT :page_size;

-- name: bmcs.in_workflow
-- other: read
SELECT FROM workflows WHERE subject = :name AND agent_id IS NOT NULL AND state = 'running' LIMIT 1;
