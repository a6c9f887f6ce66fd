-- Find ids by their first characters. `g` sorts after every hexadecimal digit.

-- name: id_prefixes.commands
-- other: read
SELECT id, node_id || '  ' || kind AS about FROM commands
 WHERE id >= :beginning AND id < :beginning || 'g' ORDER BY id LIMIT :page_size;

-- name: id_prefixes.batches
-- other: read; steps from batch to batch, so the number of commands in each does not matter
WITH RECURSIVE found (id, about, place) AS (
  (SELECT batch_id, kind, 1 FROM commands
    WHERE batch_id >= :beginning AND batch_id < :beginning || 'g' ORDER BY batch_id LIMIT 1)
  UNION ALL
  SELECT later.batch_id, later.kind, found.place + 1
    FROM found CROSS JOIN LATERAL (
      SELECT c.batch_id, c.kind FROM commands c
       WHERE c.batch_id > found.id AND c.batch_id < :beginning || 'g' ORDER BY c.batch_id LIMIT 1) later
   WHERE found.place < :page_size)
SELECT id, about FROM found ORDER BY id;

-- name: id_prefixes.tokens
-- other: read
SELECT token_id AS id, role AS about FROM join_tokens
 WHERE token_id >= :beginning AND token_id < :beginning || 'g' ORDER BY token_id LIMIT :page_size;

-- name: id_prefixes.tunnels
-- other: read
SELECT tunnel_id AS id, node_id || '  ' || op AS about FROM tunnels
 WHERE tunnel_id >= :beginning AND tunnel_id < :beginning || 'g' ORDER BY tunnel_id LIMIT :page_size;

-- name: id_prefixes.rollouts
-- other: read; includes unfinished runs of an older CLI, which become rollouts when resumed
SELECT rollout_id AS id, coalesce(nullif(kind, ''), type) AS about FROM rollouts
 WHERE rollout_id >= :beginning AND rollout_id < :beginning || 'g'
UNION
SELECT batch_id, kind FROM approval_batches
 WHERE stepwise AND batch_id >= :beginning AND batch_id < :beginning || 'g'
 ORDER BY id LIMIT :page_size;
