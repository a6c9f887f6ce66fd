-- The files in the backup store, and the commands that upload them.

-- name: store_files.add
-- other: in the transaction that makes the command
INSERT INTO store_files (name, workflow_id, command_id) VALUES (:name, :workflow_id, :command_id);

-- name: store_files.give_to_image
-- other: in the transaction that ends the workflow
UPDATE store_files SET image = :image WHERE name = ANY (:names::text[]);

-- name: store_files.known
-- other: read
SELECT name FROM store_files WHERE name = ANY (:names::text[]);

-- name: store_files.unconfirmed_backups
-- other: read; one that has a reason waits for something else
SELECT workflow_id FROM workflows
 WHERE rollout_id IS NULL AND ended_at IS NULL AND state = 'running' AND type = 'backup' AND reason = ''
   AND data ->> 'uploaded' = 'true'
 ORDER BY workflow_id;

-- name: store_files.sample_backups
-- other: read; names are random, so those that follow a random one are a random sample
SELECT DISTINCT image FROM (
  (SELECT image FROM store_files WHERE name >= :start AND image IS NOT NULL ORDER BY name LIMIT :files)
  UNION ALL
  (SELECT image FROM store_files WHERE name < :start AND image IS NOT NULL ORDER BY name LIMIT :files)
  LIMIT :files) sampled
 ORDER BY image;

-- name: store_files.claim_unwanted
-- other: a file is wanted while its workflow runs, its upload may go on, or a host may have to download it
UPDATE store_files SET tries = tries + 1, try_at = compute_now() + ms(30000::bigint << least(tries, 7))
 WHERE name = ANY (ARRAY (
   SELECT f.name FROM store_files f
    WHERE f.image IS NULL AND f.try_at <= compute_now()
      AND NOT EXISTS (SELECT FROM workflows w WHERE w.workflow_id = f.workflow_id AND w.ended_at IS NULL)
      AND NOT EXISTS (SELECT FROM commands c
                       WHERE c.id = f.command_id AND c.state < 5 AND c.not_after + ms(c.timeout_ms) > compute_now())
      AND NOT EXISTS (SELECT FROM instances i
                       WHERE i.state IN ('starting', 'stopping', 'failed')
                         AND position(convert_to(f.name, 'UTF8') IN i.entry) > 0)
    ORDER BY f.try_at LIMIT :page_size
      FOR UPDATE OF f SKIP LOCKED))
RETURNING name;

-- name: store_files.forget
-- other: after the store has answered
DELETE FROM store_files WHERE name = :name;

-- name: store_files.set_error
-- other: after the store has answered
UPDATE store_files SET error = :error WHERE name = :name;

-- name: store_files.backlog
-- other: read
SELECT count(*) AS files, coalesce(max(error), '') AS error FROM store_files WHERE image IS NULL AND error <> '';

-- name: store_files.upload_command
-- other: read; with the certificates that the node may have used, as in attestation.due_updates
SELECT c.state::int AS state, coalesce(c.reason, '') AS reason, coalesce(c.message, '') AS message, c.attestation,
       c.held_back,
       c.not_after + ms(c.timeout_ms) < compute_now() AS overdue, c.attempt - c.busy_count AS sends,
       coalesce(c.result, '') AS result, coalesce(c.update_signature, '') AS signature,
       ARRAY(SELECT s.chain FROM node_certs s
              WHERE s.node_id = c.node_id AND s.not_after > c.created_at AND s.not_before <= c.finished_at
                AND (s.revoked_at IS NULL OR s.revoked_at > c.created_at)
              ORDER BY s.issued_at DESC LIMIT 8) AS chains_pem
  FROM commands c WHERE c.id = :command_id;
