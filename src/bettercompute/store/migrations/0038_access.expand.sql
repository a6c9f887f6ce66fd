-- Who may still act, how many identities may end in an hour, and the nodes of an audit entry.

-- Whether work that a caller began may go on. A caller need not have an API token. `session` is NULL for work that
-- outlives the console session in which it began, such as a rollout.
CREATE FUNCTION still_allowed(caller text, session text) RETURNS boolean LANGUAGE sql STABLE PARALLEL SAFE
  AS $$ SELECT NOT EXISTS (SELECT FROM api_tokens t
                            WHERE t.name = caller COLLATE "C"
                              AND (t.revoked_at IS NOT NULL OR t.expires_at <= compute_now()))
           AND (session IS NULL
                OR EXISTS (SELECT FROM api_sessions s
                            WHERE s.session_id = session COLLATE "C" AND s.expires_at > compute_now())) $$;

-- The console session that opened the tunnel. NULL: an API token did.
ALTER TABLE tunnels ADD COLUMN session_id text COLLATE "C";

-- Revoking, forgetting or replacing a node that is in use takes a slot for an hour.
CREATE TABLE identity_allowance (
  slot      integer PRIMARY KEY,
  taken_at  timestamptz NOT NULL
);

-- The nodes of an action whose target is a run. One array costs far less than a row for each node.
ALTER TABLE audit_log ADD COLUMN node_ids text[] COLLATE "C";
CREATE INDEX audit_log_nodes ON audit_log USING gin (node_ids) WHERE node_ids IS NOT NULL;
