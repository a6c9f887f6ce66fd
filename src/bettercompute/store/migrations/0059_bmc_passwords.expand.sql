-- Rotated passwords of BMCs are derived from a key, the machine's name and a number.
-- No foreign keys: a machine that is removed and added again must not get one of its old passwords.
CREATE TABLE bmc_password_numbers (
  machine     text COLLATE "C" PRIMARY KEY,
  -- The highest number whose password a BMC may have seen.
  last_number integer NOT NULL
);

-- The BMCs that may have been rotated after the backup of a restored database. A signed rotation ends a search.
CREATE TABLE bmc_password_searches (
  machine      text COLLATE "C" PRIMARY KEY,
  first_number integer NOT NULL,
  last_number  integer NOT NULL,
  -- How many candidates the BMC has refused.
  refusals     integer NOT NULL DEFAULT 0,
  -- NULL: the last login has worked, or there was none.
  refused_at   timestamptz,
  -- The last login has worked.
  found        boolean NOT NULL DEFAULT false,
  -- References to the passwords that a candidate has replaced, on the word of an unsigned result.
  kept_refs    text[] NOT NULL DEFAULT '{}'
);

-- A reference to the password that is tried if the BMC refuses the stored one. Empty: none.
ALTER TABLE machines ADD COLUMN bmc_candidate_ref text COLLATE "C" NOT NULL DEFAULT '';
