-- The gateway processes of one `serve` share a port, so they are drained together. Empty: a gateway that runs alone.
ALTER TABLE leases ADD COLUMN server text NOT NULL DEFAULT '';
