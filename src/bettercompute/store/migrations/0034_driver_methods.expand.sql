-- From the manifests in Hello: {driver: {method: whether it is destructive}}. NULL without drivers.
ALTER TABLE node_sessions ADD COLUMN driver_methods jsonb;
