-- People who sign in with a company account. Their rights are those of their latest sign-in.
CREATE TABLE users (
  -- No API token has a slash in its name, so neither can pass for the other.
  name          text COLLATE "C" PRIMARY KEY CHECK (name LIKE 'user/%'),
  -- The account that owns the name. NULL: the next one that signs in with this name.
  issuer        text COLLATE "C",
  subject       text COLLATE "C",
  role          text COLLATE "C" NOT NULL CHECK (role IN ('viewer', 'operator', 'admin')),
  login         text COLLATE "C" NOT NULL CHECK (login IN ('none', 'user', 'root')),
  label_scope   jsonb,
  rights_since  timestamptz NOT NULL DEFAULT compute_now(),
  signed_in_at  timestamptz NOT NULL DEFAULT compute_now(),
  revoked_at    timestamptz,
  UNIQUE (issuer, subject)
);

ALTER TABLE api_sessions
  ALTER COLUMN token_id DROP NOT NULL,
  ADD COLUMN user_name text COLLATE "C" REFERENCES users ON DELETE CASCADE,
  ADD CONSTRAINT api_sessions_one_caller CHECK ((token_id IS NULL) <> (user_name IS NULL));

-- Everybody who can act through the API. A caller has had these rights since `created_at`. A user's id is the name.
CREATE VIEW callers AS
  SELECT token_id AS caller_id, name, role, login, label_scope, created_at, created_by, expires_at, revoked_at
    FROM api_tokens
  UNION ALL
  SELECT name, name, role, login, label_scope, rights_since, name, NULL::timestamptz, revoked_at FROM users;

CREATE OR REPLACE FUNCTION still_allowed(caller text, session text) RETURNS boolean LANGUAGE sql STABLE PARALLEL SAFE
  AS $$ SELECT NOT EXISTS (SELECT FROM callers c
                            WHERE c.name = caller COLLATE "C"
                              AND (c.revoked_at IS NOT NULL OR c.expires_at <= compute_now()))
           AND (session IS NULL
                OR EXISTS (SELECT FROM api_sessions s
                            WHERE s.session_id = session COLLATE "C" AND s.expires_at > compute_now())) $$;
