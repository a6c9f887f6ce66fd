-- Which series of the continuous backup this database continues.

-- name: backup_lineage.installation
-- other: read
SELECT id FROM installation;

-- name: backup_lineage.rename_installation
-- other: at a restore to a time before the installation had a name
UPDATE installation SET id = :id;

-- name: backup_lineage.series
-- other: read when a series begins, and at each look at the target
SELECT series, contained, abandoned, is_held FROM backup_lineage ORDER BY ordinal;

-- name: backup_lineage.contain
-- other: by the one process that writes the backup, or by a restore
INSERT INTO backup_lineage (series, contained) VALUES (:series, :position)
ON CONFLICT (series) DO UPDATE SET contained = excluded.contained;

-- name: backup_lineage.mark
-- other: the row commits with its record in the log, so no copy of the database claims more than it has
INSERT INTO backup_lineage (series, contained)
VALUES (:series, (pg_logical_emit_message(true, 'mark', '') - '0/0')::bigint)
ON CONFLICT (series) DO UPDATE SET contained = excluded.contained, is_held = false
RETURNING contained;

-- name: backup_lineage.abandon
-- other: an operator's decision
INSERT INTO backup_lineage AS l (series, abandoned) VALUES (:series, :position)
ON CONFLICT (series) DO UPDATE SET abandoned = greatest(l.abandoned, excluded.abandoned);

-- name: backup_lineage.note_holds
-- other: with the holds of a restore
UPDATE backup_lineage SET is_held = true WHERE NOT is_held;

-- name: backup_lineage.forget
-- other: after its files have expired
DELETE FROM backup_lineage WHERE series = :series;
