-- The drain restarts no guest.
ALTER TABLE capacity ADD COLUMN drain_live boolean NOT NULL DEFAULT false;
