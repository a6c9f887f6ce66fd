-- The clusters of bookings.

-- name: clusters.insert
-- other: a request, under the locks of the booking's hosts
INSERT INTO clusters (booking_id, name, owner, network_id, instance_ids, end_booking_on_failure)
VALUES (:booking_id, :name, :owner, :network_id, :instance_ids::text[], :end_booking_on_failure);

-- name: clusters.get
-- other: read
SELECT booking_id, c.name, c.owner, c.network_id, c.instance_ids, c.reason, c.message, c.end_booking_on_failure,
       CASE WHEN c.state = 'creating' AND b.starts_at > compute_now() THEN 'waiting' ELSE c.state END AS state,
       to_ms(c.created_at) AS created_at_ms, to_ms(greatest(c.created_at, b.starts_at)) AS begins_at_ms,
       to_ms(b.ends_at) AS ends_at_ms, to_ms(compute_now()) AS now_ms
  FROM clusters c JOIN bookings b USING (booking_id) WHERE booking_id = :booking_id;

-- name: clusters.lock
-- other: after the owner's lock, and before any host's
SELECT booking_id FROM clusters WHERE booking_id = :booking_id FOR UPDATE;

-- name: clusters.unsettled
-- other: read by the controller; nothing can become of one that waits for its booking with all instances stopped
SELECT booking_id FROM clusters c
 WHERE state = 'creating'
   AND ((SELECT starts_at FROM bookings b WHERE b.booking_id = c.booking_id) <= compute_now()
        OR EXISTS (SELECT FROM instances WHERE instance_id = ANY (c.instance_ids) AND state <> 'stopped'))
 ORDER BY booking_id LIMIT :page_size;

-- name: clusters.pending_instances
-- other: read under the lock of the instances' host
SELECT unnest(instance_ids) AS instance_id FROM clusters
 WHERE booking_id = ANY (:booking_ids::text[]) AND state = 'creating';

-- name: clusters.set_state
-- other: under the locks of the cluster and of its hosts
UPDATE clusters SET state = :state, reason = :reason, message = :message WHERE booking_id = :booking_id;

-- name: clusters.set_members
-- other: a request, under the lock
UPDATE clusters SET instance_ids = :instance_ids::text[] WHERE booking_id = :booking_id;

-- name: clusters.delete
-- other: a request, under the lock
DELETE FROM clusters WHERE booking_id = :booking_id;
