-- Join tokens. Each can be used once, or for its number of uses.

-- name: tokens.insert
-- other: created by an operator
INSERT INTO join_tokens (token_id, secret_sha256, site, role, tenant_controlled, node_id, allowed_kinds, expires_at,
                         created_by, attestor, machine, uses, labels, account)
VALUES (:token_id, :secret_sha256, :site, :role, :tenant_controlled, :node_id, :allowed_kinds::text[],
        compute_now() + ms(:lifetime_ms), :created_by, :attestor, :machine::text::jsonb, :uses,
        :labels::text::jsonb, :account)
RETURNING to_ms(expires_at) AS expires_at_ms;

-- name: tokens.redeem
-- other: this statement alone decides which request uses a token, before anything else happens
UPDATE join_tokens
   SET uses_made = uses_made + 1,
       used_at = CASE WHEN uses_made + 1 = uses THEN compute_now() END,
       used_csr_sha256 = CASE WHEN uses_made + 1 = uses THEN :csr_sha256::bytea END,
       used_node_id = CASE WHEN uses_made + 1 = uses THEN coalesce(node_id, :node_id) END,
       used_source = CASE WHEN uses_made + 1 = uses THEN :source END
 WHERE secret_sha256 = :secret_sha256 AND used_at IS NULL AND revoked_at IS NULL AND expires_at > compute_now()
   AND role = :role AND attestor = :attestor
   AND (:asked_node_id::text IS NULL OR node_id IS NULL OR node_id = :asked_node_id)
   AND NOT EXISTS (SELECT 1 FROM join_token_uses u
                    WHERE u.token_id = join_tokens.token_id AND u.csr_sha256 = :csr_sha256)
RETURNING token_id, site, role, tenant_controlled, allowed_kinds, coalesce(node_id, :node_id) AS used_node_id, uses,
          labels::text AS labels;

-- name: tokens.record_use
-- other: in the transaction of tokens.redeem; returns no row if the same request arrives twice at once
INSERT INTO join_token_uses (token_id, csr_sha256, node_id, source)
VALUES (:token_id, :csr_sha256, :node_id, :source)
ON CONFLICT DO NOTHING
RETURNING node_id;

-- name: tokens.find_use
-- other: read; the node that this request has created with a token for several machines
SELECT node_id FROM join_token_uses WHERE token_id = :token_id AND csr_sha256 = :csr_sha256;

-- name: tokens.find_by_secret
-- other: read, to find the machine that a token expects, or to explain why a token was refused
SELECT token_id, site, role, tenant_controlled, node_id, allowed_kinds, used_csr_sha256, used_node_id,
       to_ms(expires_at) AS expires_at_ms, to_ms(used_at) AS used_at_ms, to_ms(revoked_at) AS revoked_at_ms,
       expires_at <= compute_now() AS expired, attestor, machine::text AS machine, uses, labels::text AS labels
  FROM join_tokens WHERE secret_sha256 = :secret_sha256;

-- name: tokens.list
-- other: read, newest first
SELECT token_id, site, role, tenant_controlled, node_id, allowed_kinds, to_ms(expires_at) AS expires_at_ms,
       to_ms(created_at) AS created_at_ms, created_by, to_ms(used_at) AS used_at_ms, used_node_id, used_source,
       to_ms(revoked_at) AS revoked_at_ms, revoked_by, expires_at <= compute_now() AS expired, attestor, uses,
       CASE WHEN used_at IS NULL THEN uses - uses_made ELSE 0 END AS uses_left, labels::text AS labels, account
  FROM join_tokens
 WHERE token_id < :before
 ORDER BY token_id DESC
 LIMIT :page_size;

-- name: tokens.revoke
-- other: requested by an operator
UPDATE join_tokens SET revoked_at = compute_now(), revoked_by = :revoked_by
 WHERE token_id = :token_id AND revoked_at IS NULL AND used_at IS NULL
RETURNING token_id;

-- name: tokens.replace
-- other: an operator registers the same TPM or account again; the old token gets another digest and stays in the list
UPDATE join_tokens
   SET secret_sha256 = sha256(secret_sha256 || convert_to(token_id, 'UTF8')),
       revoked_at = CASE WHEN used_at IS NULL THEN coalesce(revoked_at, compute_now()) ELSE revoked_at END,
       revoked_by = CASE WHEN used_at IS NULL THEN coalesce(revoked_by, :replaced_by) ELSE revoked_by END
 WHERE secret_sha256 = :secret_sha256;

-- name: tokens.revoke_tpms
-- other: an operator registers another TPM for the node
UPDATE join_tokens SET revoked_at = compute_now(), revoked_by = :revoked_by
 WHERE attestor = 'tpm' AND node_id = :node_id AND revoked_at IS NULL AND used_at IS NULL;

-- name: tokens.get
-- other: read
SELECT token_id, site, role, tenant_controlled, node_id, allowed_kinds, to_ms(expires_at) AS expires_at_ms,
       to_ms(created_at) AS created_at_ms, created_by, to_ms(used_at) AS used_at_ms, used_node_id, used_source,
       to_ms(revoked_at) AS revoked_at_ms, revoked_by, expires_at <= compute_now() AS expired, attestor, uses,
       CASE WHEN used_at IS NULL THEN uses - uses_made ELSE 0 END AS uses_left, labels::text AS labels, account
  FROM join_tokens WHERE token_id = :token_id;
