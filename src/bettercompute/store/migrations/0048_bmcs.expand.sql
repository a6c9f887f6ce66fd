-- What is known of each machine's BMC, and the customers who rent machines.
ALTER TABLE machines
  -- SHA-256 of the certificate that the BMC showed first. Empty: none is pinned.
  ADD COLUMN bmc_certificate_sha256 bytea NOT NULL DEFAULT '',
  -- A reference to the password that a rotation may have set. Empty: none is open.
  ADD COLUMN bmc_next_password_ref text COLLATE "C" NOT NULL DEFAULT '',
  -- The BMC took the old password at the last login, so that one is tried first.
  ADD COLUMN bmc_next_password_refused boolean NOT NULL DEFAULT false,
  -- `on` or `off`, as the BMC said at power_at. Empty: it was never asked.
  ADD COLUMN power text COLLATE "C" NOT NULL DEFAULT '',
  ADD COLUMN power_at timestamptz,
  -- The customer whose data its disks may hold. It stays until all of them are wiped.
  ADD COLUMN tenant text COLLATE "C" NOT NULL DEFAULT '';

ALTER TABLE erasures ADD COLUMN tenant text COLLATE "C" NOT NULL DEFAULT '';

-- The commands for BMCs that people have asked for, until their results are noted.
CREATE TABLE bmc_commands (
  command_id          text COLLATE "C" PRIMARY KEY,
  machine             text COLLATE "C" NOT NULL,
  -- The certificate that it meets replaces the pinned one.
  accepts_certificate boolean NOT NULL
);
CREATE INDEX bmc_commands_of_machine ON bmc_commands (machine);
CREATE INDEX machines_vault_passwords ON machines (bmc_password_ref) WHERE bmc_password_ref LIKE 'vault://%';
