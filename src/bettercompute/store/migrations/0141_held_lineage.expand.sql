-- The holds of a restore were set after the series' last mark, so what it saved later is already known to be lost.
ALTER TABLE backup_lineage ADD COLUMN is_held boolean NOT NULL DEFAULT false;
