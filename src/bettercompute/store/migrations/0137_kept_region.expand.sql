-- The region with which OpenStack's API was last started.
CREATE TABLE openstack_region (
  only_row boolean PRIMARY KEY DEFAULT true CHECK (only_row),
  name     text NOT NULL
);

-- The region that this customer had when the configured one changed. Empty: it has the configured one.
ALTER TABLE customers ADD COLUMN kept_region text NOT NULL DEFAULT '';
