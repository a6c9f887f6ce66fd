-- Finds the VM host on whose machine another node runs.

CREATE INDEX node_sessions_boot ON node_sessions (boot_id);
