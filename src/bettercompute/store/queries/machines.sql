-- Physical machines that site agents boot.

-- name: machines.named
-- other: read
SELECT name, site, agent_id, mac_address, ramdisk_id, serial, bmc, bmc_user, bmc_password_ref, labels::text AS labels,
       variables::text AS variables, state, image, hardware, to_ms(inspected_at) AS inspected_at_ms,
       to_ms(created_at) AS created_at_ms, created_by
  FROM machines WHERE name = ANY (:names::text[]) ORDER BY name;

-- name: machines.set_state
-- other: by the machine's one running workflow
UPDATE machines SET state = :state, image = :image WHERE name = :name;

-- name: machines.set_hardware
-- other: by the machine's one running workflow
UPDATE machines SET hardware = :hardware, inspected_at = compute_now() WHERE name = :name;
