-- The order in which followers read the audit log. The worker gives it after the commit, as it does for events.
ALTER TABLE audit_log ADD COLUMN position bigint;
CREATE UNIQUE INDEX audit_log_positions ON audit_log (position) WHERE position IS NOT NULL;
CREATE INDEX audit_log_unnumbered ON audit_log (id) WHERE position IS NULL;
