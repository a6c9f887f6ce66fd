-- Whose customers the shops have, and what is left of the services that they have terminated.

-- name: shop_orders.prefixes
-- other: read; revoked tokens count, because a shop goes on billing while its token is being replaced
SELECT DISTINCT customer_prefix FROM api_tokens WHERE customer_prefix IS NOT NULL;

-- name: shop_orders.expire_backups
-- other: with the instance's deletion; a repeated request keeps the first date, and an account's later date stays
INSERT INTO backup_expiries (instance_id, expires_at)
VALUES (:instance_id, compute_now() + make_interval(days => :days::integer))
ON CONFLICT (instance_id) DO UPDATE SET expires_at = greatest(backup_expiries.expires_at, excluded.expires_at), of_account = false
 WHERE backup_expiries.of_account;

-- name: shop_orders.expired
-- other: read by the controller; while the provider has suspended an account, its backups may be evidence
SELECT e.instance_id FROM backup_expiries e
 WHERE e.expires_at <= compute_now() AND (:instance_id::text IS NULL OR e.instance_id = :instance_id)
   AND (SELECT i.state = 'deleted'
               AND (SELECT c.state = 'suspended' AND NOT starts_with(c.state_by, 'termination/')
                           AND c.state_by <> :limit_suspender::text
                           AND c.state_by NOT IN (SELECT name FROM api_tokens WHERE customer_prefix IS NOT NULL)
                      FROM customers c WHERE c.name = i.owner) IS NOT TRUE
          FROM instances i WHERE i.instance_id = e.instance_id)
 ORDER BY e.expires_at LIMIT :page_size;

-- name: shop_orders.keep_backups
-- other: when an account is resumed, under that customer's lock
DELETE FROM backup_expiries e USING instances i
 WHERE i.instance_id = e.instance_id AND i.owner = :owner AND (e.of_account OR :also_of_services::boolean);

-- name: shop_orders.postpone_expiry
-- other: when the provider lifts its suspension, under that customer's lock
UPDATE backup_expiries e SET expires_at = greatest(e.expires_at, compute_now() + make_interval(days => :days::integer))
  FROM instances i WHERE i.instance_id = e.instance_id AND i.owner = :owner;

-- name: shop_orders.next_expiries
-- other: read
SELECT i.owner, to_ms(min(e.expires_at)) AS expires_at_ms FROM backup_expiries e JOIN instances i USING (instance_id)
 WHERE i.owner = ANY (:owners::text[]) AND EXISTS (SELECT FROM images WHERE backup_of = e.instance_id)
 GROUP BY i.owner;

-- name: shop_orders.end_expiry
-- other: with the removal of the backups, or with a transfer
DELETE FROM backup_expiries WHERE instance_id = :instance_id;
