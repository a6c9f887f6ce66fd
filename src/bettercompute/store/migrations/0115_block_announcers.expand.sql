-- The hosts that announce a null route whether or not an instance has its address. Written under the host's lock.
CREATE TABLE block_announcers (
  prefix     cidr NOT NULL,
  node_id    text COLLATE "C" NOT NULL REFERENCES capacity ON DELETE CASCADE,
  -- The AddressBlock for the host's spec. Null: the host is to withdraw the route, and has not confirmed that yet.
  block      bytea,
  -- The host's last report has the route.
  confirmed  boolean NOT NULL DEFAULT false,
  PRIMARY KEY (node_id, prefix)
);

-- An earlier release does not know the role `detector`, and fails every request of such a token.
ALTER TABLE api_tokens DROP CONSTRAINT api_tokens_role_check;
ALTER TABLE api_tokens
  ADD CONSTRAINT api_tokens_role_check CHECK (role IN ('detector', 'shop', 'viewer', 'operator', 'admin'));
