-- How a machine boots, and the requests that move its switch port.

CREATE TABLE port_profiles (
  name text PRIMARY KEY,
  -- Each is a list of requests, whose variables are filled in for a machine.
  to_boot jsonb NOT NULL,
  to_tenant jsonb NOT NULL,
  updated_at timestamptz NOT NULL DEFAULT compute_now(),
  updated_by text NOT NULL
);

ALTER TABLE machines
  ADD COLUMN kernel_args text NOT NULL DEFAULT '',
  -- 0: the boot network is untagged.
  ADD COLUMN tagged_vlan integer NOT NULL DEFAULT 0,
  ADD COLUMN secure_boot boolean NOT NULL DEFAULT false,
  -- Empty: nothing moves its switch port.
  ADD COLUMN port_profile text NOT NULL DEFAULT '',
  -- A workflow has asked the switch for the boot network, and none has led the port out since.
  ADD COLUMN port_at_boot boolean NOT NULL DEFAULT false;
