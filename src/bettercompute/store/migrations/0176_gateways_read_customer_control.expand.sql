-- The gateways' role needs this column. Its privileges are set again only after a migration.
COMMENT ON COLUMN nodes.tenant_controlled IS 'A customer controls the machine, so the node is not trusted.';
