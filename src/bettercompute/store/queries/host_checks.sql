-- Full checks of hosts. A row changes under the lock of its host's row in `capacity`.

-- name: host_checks.get
-- other: read
SELECT check_id, asked_by, expires_at > compute_now() AS is_running, result::text AS result,
       to_ms(checked_at) AS checked_at_ms
  FROM host_checks WHERE node_id = :node_id;

-- name: host_checks.failed
-- other: read
SELECT node_id FROM host_checks
 WHERE node_id = ANY(:node_ids::text[]) AND result @> '{"checks": [{"outcome": "failed"}]}';

-- name: host_checks.lease
-- other: under the lock; the former result stays
INSERT INTO host_checks (node_id, check_id, asked_by, expires_at)
VALUES (:node_id, :check_id, :asked_by, compute_now() + ms(:lease_ms::bigint))
ON CONFLICT (node_id) DO UPDATE
   SET check_id = excluded.check_id, asked_by = excluded.asked_by, expires_at = excluded.expires_at;

-- name: host_checks.set_result
-- other: under the lock
UPDATE host_checks SET result = :result::text::jsonb, checked_at = compute_now() WHERE node_id = :node_id;

-- name: host_checks.left_behind
-- other: read by the controller; test VMs without a lease, and the backups of test VMs that are deleted
SELECT 'instance/' || i.instance_id AS subject FROM instances i
 WHERE i.owner = :owner AND i.state <> 'deleted' AND i.part_of IS NULL AND i.state <> 'deleting'
   AND (SELECT bool_or(c.expires_at > compute_now()) FROM host_checks c WHERE c.check_id = i.name) IS NOT TRUE
 UNION ALL
SELECT 'backup/' || m.name FROM images m
 WHERE m.owner = :owner AND m.backup_of IS NOT NULL
   AND (SELECT i.state NOT IN ('deleting', 'deleted') FROM instances i WHERE i.instance_id = m.backup_of) IS NOT TRUE;
