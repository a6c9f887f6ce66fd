-- no-transaction
-- Each table has its own transaction, because one that locks both could deadlock with a request.

-- The `os` and `licences` of an image's previous build. Earlier releases fail on an unknown key in `previous`.
BEGIN;
ALTER TABLE images ADD COLUMN IF NOT EXISTS previous_system jsonb;
COMMIT;

-- The specs of the unconfirmed rebuilds that later ones have replaced, the oldest first.
BEGIN;
ALTER TABLE instances ADD COLUMN IF NOT EXISTS replaced_rebuilds bytea[];
COMMIT;
