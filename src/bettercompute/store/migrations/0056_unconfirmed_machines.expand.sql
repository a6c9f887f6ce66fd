-- The database was restored, and no admin has said since whose data the machine's disks hold.
ALTER TABLE machines ADD COLUMN unconfirmed boolean NOT NULL DEFAULT false;
