-- Sessions of the console, identified by their SHA-256.

-- name: api_sessions.insert
-- other: somebody signs in
WITH inserted AS (
  INSERT INTO api_sessions (session_id, token_id, sha256, expires_at)
  SELECT :session_id, token_id, :sha256, least(expires_at, compute_now() + ms(:lifetime_ms))
    FROM api_tokens WHERE token_id = :token_id
  RETURNING session_id, token_id, created_at, expires_at)
SELECT inserted.session_id, inserted.token_id, t.name, to_ms(inserted.created_at) AS created_at_ms,
       to_ms(inserted.expires_at) AS expires_at_ms
  FROM inserted JOIN api_tokens t ON t.token_id = inserted.token_id;

-- name: api_sessions.find
-- other: read for each request
SELECT s.session_id, s.token_id, t.name, to_ms(s.created_at) AS created_at_ms, to_ms(s.expires_at) AS expires_at_ms,
       t.sha256 AS token_sha256
  FROM api_sessions s JOIN api_tokens t ON t.token_id = s.token_id
 WHERE s.sha256 = :sha256 AND s.expires_at > compute_now();

-- name: api_sessions.list
-- other: read
SELECT s.session_id, s.token_id, t.name, to_ms(s.created_at) AS created_at_ms, to_ms(s.expires_at) AS expires_at_ms
  FROM api_sessions s JOIN api_tokens t ON t.token_id = s.token_id
 WHERE s.expires_at > compute_now() AND t.revoked_at IS NULL AND (:token_id::text IS NULL OR s.token_id = :token_id)
 ORDER BY s.session_id DESC;

-- name: api_sessions.delete
-- other: somebody signs out, or an administrator ends the session
DELETE FROM api_sessions
 WHERE session_id = :session_id AND (:token_id::text IS NULL OR token_id = :token_id)
RETURNING session_id;

-- name: api_sessions.delete_expired
-- other: retention; there are a few for each operator
DELETE FROM api_sessions WHERE expires_at < compute_now() RETURNING session_id;
