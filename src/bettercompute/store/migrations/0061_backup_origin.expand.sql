-- The hash of the ordinary image from which a backup's root disk descends. Empty: it is not known.
ALTER TABLE images ADD COLUMN origin_sha256 bytea NOT NULL DEFAULT '';
