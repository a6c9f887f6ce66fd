-- The releases of bcd, and their files.

-- name: releases.lock
-- other: serializes changes without blocking readers
LOCK TABLE releases IN SHARE ROW EXCLUSIVE MODE;

-- name: releases.put
-- other: under the table's lock; an existing release gets the new signature
INSERT INTO releases (sha256, version, platform, size_bytes, signature, added_by)
VALUES (:sha256, :version, :platform, :size_bytes, :signature, :added_by)
ON CONFLICT (sha256) DO UPDATE SET signature = excluded.signature, added_by = excluded.added_by, added_at = compute_now()
RETURNING sha256, version, platform, size_bytes, signature, added_by, to_ms(added_at) AS added_at_ms;

-- name: releases.insert_piece
-- other: in the same transaction
INSERT INTO release_pieces (sha256, number, data) VALUES (:sha256, :number, :data);

-- name: releases.list_all
-- other: read; at most 100
SELECT sha256, version, platform, size_bytes, signature, added_by, to_ms(added_at) AS added_at_ms
  FROM releases ORDER BY version, platform;

-- name: releases.size
-- other: read by a gateway
SELECT size_bytes FROM releases WHERE sha256 = :sha256;

-- name: releases.delete
-- other: under the table's lock; also deletes the pieces of their files
DELETE FROM releases WHERE sha256 = ANY (:hashes::bytea[]);

-- name: releases.piece
-- other: read by a gateway
SELECT p.data, NOT EXISTS (SELECT FROM release_pieces n WHERE n.sha256 = p.sha256 AND n.number = p.number + 1) AS last
  FROM release_pieces p WHERE p.sha256 = :sha256 AND p.number = :number;

-- name: releases.is_upgrading
-- other: read by a gateway
SELECT EXISTS (SELECT FROM commands WHERE node_id = :node_id AND state IN (2, 3, 4) AND kind = ANY (:kinds::text[]))
       AS upgrading;

-- name: releases.daemons
-- other: read before an upgrade; each node's version, and its first unfinished commands of this kind
SELECT s.node_id, s.daemon_version, s.capabilities,
       ARRAY(SELECT c.body FROM commands c
              WHERE c.node_id = s.node_id AND c.state IN (1, 2, 3, 4) AND c.kind = :kind ORDER BY c.id LIMIT 4) AS bodies
  FROM node_sessions s WHERE s.node_id = ANY (:node_ids::text[]) ORDER BY s.node_id;
