-- The records of wipes. Nothing deletes them.

-- name: erasures.add
-- other: the primary key keeps a repeated step from storing a wipe twice
INSERT INTO erasures (command_id, machine, ramdisk_id, asked_by, started_at, ended_at, signed_update, certificate,
                      tenant)
VALUES (:command_id, :machine, :ramdisk_id, :asked_by, at_ms(:started_at_ms), at_ms(:ended_at_ms), :signed_update,
        :certificate, :tenant)
ON CONFLICT (command_id) DO NOTHING;

-- name: erasures.page
-- other: read; command ids begin with their time
SELECT command_id, machine, ramdisk_id, asked_by, to_ms(started_at) AS started_at_ms, to_ms(ended_at) AS ended_at_ms,
       signed_update, certificate, tenant
  FROM erasures WHERE machine = :machine AND (:before::text IS NULL OR command_id < :before)
 ORDER BY command_id DESC LIMIT :page_size;
