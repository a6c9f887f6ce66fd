-- A token for the instances of a cloud's account is found by a SHA-256 of that account, in the place of a secret's.
ALTER TABLE join_tokens DROP CONSTRAINT join_tokens_attestor;
ALTER TABLE join_tokens
  ADD COLUMN account text,
  ADD CONSTRAINT join_tokens_attestor CHECK (attestor IN ('join-token', 'provisioned', 'tpm', 'cloud-iid')),
  ADD CONSTRAINT join_tokens_cloud CHECK (attestor <> 'cloud-iid' OR (account IS NOT NULL AND node_id IS NULL));
