-- The termination of the whole account has set this expiry, not that of one service. Reopening the account cancels it.
ALTER TABLE backup_expiries ADD COLUMN of_account boolean NOT NULL DEFAULT false;
