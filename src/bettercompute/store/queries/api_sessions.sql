-- Sessions of API tokens and of users, identified by their SHA-256. `token_id` is the id of either kind of caller.

-- name: api_sessions.insert
-- other: somebody signs in
WITH inserted AS (
  INSERT INTO api_sessions (session_id, token_id, user_name, sha256, person, ends_with, expires_at)
  SELECT :session_id, CASE WHEN u.name IS NULL THEN c.caller_id END, u.name, :sha256, :person, :ends_with,
         least(c.expires_at, compute_now() + ms(:lifetime_ms))
    FROM callers c LEFT JOIN users u ON u.name = c.name WHERE c.caller_id = :token_id
  RETURNING session_id, person, created_at, expires_at)
SELECT inserted.session_id, c.caller_id AS token_id, c.name, to_ms(inserted.created_at) AS created_at_ms,
       to_ms(inserted.expires_at) AS expires_at_ms, inserted.person
  FROM inserted JOIN callers c ON c.caller_id = :token_id;

-- name: api_sessions.find
-- other: read for each request
SELECT s.session_id, c.caller_id AS token_id, c.name, to_ms(s.created_at) AS created_at_ms,
       to_ms(s.expires_at) AS expires_at_ms, c.role, c.login, c.label_scope::text AS label_scope, c.created_by,
       to_ms(c.created_at) AS caller_created_at_ms, to_ms(c.expires_at) AS caller_expires_at_ms, s.person
  FROM api_sessions s JOIN callers c ON c.caller_id = coalesce(s.token_id, s.user_name)
 WHERE s.sha256 = :sha256 AND still_allowed(c.name, s.session_id);

-- name: api_sessions.list
-- other: read
SELECT s.session_id, c.caller_id AS token_id, c.name, to_ms(s.created_at) AS created_at_ms,
       to_ms(s.expires_at) AS expires_at_ms, s.person
  FROM api_sessions s JOIN callers c ON c.caller_id = coalesce(s.token_id, s.user_name)
 WHERE s.expires_at > compute_now() AND c.revoked_at IS NULL AND (:token_id::text IS NULL OR c.caller_id = :token_id)
   AND (:before::text IS NULL OR s.session_id < :before)
 ORDER BY s.session_id DESC LIMIT :page_size;

-- name: api_sessions.delete
-- other: somebody signs out, or an administrator ends the session
DELETE FROM api_sessions
 WHERE session_id = :session_id AND (:token_id::text IS NULL OR coalesce(token_id, user_name) = :token_id)
RETURNING session_id;

-- name: api_sessions.delete_expired
-- other: retention; there are a few for each operator
DELETE FROM api_sessions WHERE expires_at < compute_now() RETURNING session_id;

-- name: api_sessions.add_link
-- other: an admin's request, which also clears the links that nobody has used
WITH cleared AS (DELETE FROM sign_in_links WHERE sha256 = ANY (ARRAY (
  SELECT sha256 FROM sign_in_links WHERE expires_at < compute_now() ORDER BY sha256 FOR UPDATE SKIP LOCKED)))
INSERT INTO sign_in_links (sha256, token_id, person, ends_with, expires_at)
VALUES (:sha256, :token_id, :person, :ends_with, compute_now() + ms(:lifetime_ms))
RETURNING to_ms(expires_at) AS expires_at_ms;

-- name: api_sessions.use_link
-- other: of two requests, one gets the row; the link may have been stored while its admin was being revoked
DELETE FROM sign_in_links l USING api_tokens t
 WHERE l.sha256 = :sha256 AND l.expires_at > compute_now() AND t.token_id = l.token_id AND t.revoked_at IS NULL
   AND still_allowed(l.ends_with, NULL)
RETURNING t.token_id, t.name, l.person, l.ends_with;

-- name: api_sessions.delete_links_of
-- other: the admin was revoked, or has other rights now
DELETE FROM sign_in_links WHERE ends_with = :admin;

-- name: api_sessions.delete_opened_by
-- other: the admin was revoked, or has other rights now
DELETE FROM api_sessions WHERE ends_with = :admin;
