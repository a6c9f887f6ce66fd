-- The images of storage pools, and the allocations that have keys to them. Disks are locked in the order of their ids.

-- name: pool_disks.get
-- other: read
SELECT disk_id, pool, size_bytes, owner, instance_id, volume_id, volume_name, deleted, serial,
       signed_serial, image_id, made_bytes, to_ms(deleted_at) AS deleted_at_ms, command_id, sent_serial, problem,
       coalesce(due_at <= compute_now(), false) AS is_due, to_ms(created_at) AS created_at_ms
  FROM pool_disks WHERE disk_id = ANY (:disk_ids::text[]) ORDER BY disk_id;

-- name: pool_disks.lock
-- other: after the locks of hosts and of the pool
SELECT disk_id FROM pool_disks WHERE disk_id = ANY (:disk_ids::text[]) ORDER BY disk_id FOR NO KEY UPDATE;

-- name: pool_disks.of_instance
-- other: read
SELECT disk_id FROM pool_disks WHERE instance_id = :instance_id AND NOT deleted;

-- name: pool_disks.deleted_by
-- other: read under the customer's lock; the row of a deleted disk stays until its image is removed
SELECT count(*) AS disks, least(coalesce(sum(size_bytes::numeric + snapshot_bytes), 0), 4e18)::bigint AS deleted_bytes
  FROM pool_disks WHERE deleted AND owner = :owner;

-- name: pool_disks.insert
-- other: a request
INSERT INTO pool_disks (disk_id, pool, size_bytes, owner, instance_id, volume_id, volume_name, serial)
VALUES (:disk_id, :pool, :size_bytes, :owner, :instance_id, :volume_id, :volume_name, to_ms(compute_now()));

-- name: pool_disks.change
-- other: under the disks' locks; the serial follows the clock, so that a restored database repeats none
UPDATE pool_disks
   SET size_bytes = greatest(size_bytes, :size_bytes::bigint), owner = coalesce(:owner, owner),
       instance_id = coalesce(:instance_id, instance_id), volume_name = coalesce(:volume_name, volume_name),
       deleted = coalesce(:deleted, deleted), serial = greatest(serial + 1, to_ms(compute_now())), due_at = compute_now()
 WHERE disk_id = ANY (:disk_ids::text[]);

-- name: pool_disks.set_snapshot_bytes
-- other: under the lock of the instance's host
UPDATE pool_disks SET snapshot_bytes = :snapshot_bytes WHERE disk_id = :disk_id AND instance_id = :instance_id;

-- name: pool_disks.adopt
-- other: from a record whose signature was verified
INSERT INTO pool_disks AS d
       (disk_id, pool, size_bytes, owner, instance_id, volume_id, volume_name, deleted, serial, signed_serial, image_id,
        made_bytes, deleted_at)
VALUES (:disk_id, :pool, :size_bytes, :owner, :instance_id, :volume_id, :volume_name, :deleted,
        greatest(:serial::bigint + 1, to_ms(compute_now())), :serial, :image_id, :size_bytes,
        at_ms(nullif(:deleted_at_ms::bigint, 0)))
ON CONFLICT (disk_id) DO UPDATE
   SET size_bytes = excluded.size_bytes, owner = excluded.owner, instance_id = excluded.instance_id,
       volume_id = excluded.volume_id, volume_name = excluded.volume_name, deleted = excluded.deleted,
       serial = greatest(d.serial + 1, excluded.serial), signed_serial = excluded.signed_serial,
       image_id = excluded.image_id, made_bytes = excluded.made_bytes, deleted_at = excluded.deleted_at,
       command_id = '', problem = '', due_at = compute_now()
 WHERE d.pool = excluded.pool
RETURNING disk_id;

-- name: pool_disks.due
-- other: read by the controller; of disks whose command is on its way, only those that there is news about
SELECT ARRAY (SELECT name FROM pools WHERE due_at <= compute_now()) AS pools,
       ARRAY (SELECT d.disk_id FROM pool_disks d
               WHERE d.due_at <= compute_now() AND d.pool NOT IN (SELECT name FROM pools WHERE unscanned)
                 AND NOT EXISTS (SELECT FROM commands c JOIN nodes n ON n.node_id = c.node_id
                                  WHERE c.id = d.command_id AND c.state < 5 AND n.state = 'connected'
                                    AND c.not_after > compute_now())
               ORDER BY d.due_at LIMIT :page_size) AS disks;

-- name: pool_disks.set_progress
-- other: under the disk's lock
UPDATE pool_disks
   SET command_id = :command_id, sent_serial = :sent_serial, problem = :problem,
       due_at = compute_now() + :due_in_ms::bigint * interval '1 millisecond'
 WHERE disk_id = :disk_id;

-- name: pool_disks.send_again
-- other: a host's signed request; a disk whose command has failed keeps its pause
UPDATE pool_disks SET due_at = least(due_at, compute_now() + :within_ms::bigint * interval '1 millisecond')
 WHERE disk_id = :disk_id AND problem = '';

-- name: pool_disks.set_signed
-- other: under the disk's lock, from a result whose signature was verified
UPDATE pool_disks
   SET signed_serial = :serial, image_id = :image_id, made_bytes = :size_bytes,
       deleted_at = at_ms(nullif(:deleted_at_ms::bigint, 0))
 WHERE disk_id = :disk_id;

-- name: pool_disks.delete
-- other: an agent has signed that the image is gone
DELETE FROM pool_disks WHERE disk_id = :disk_id;

-- name: pool_disks.waiting
-- other: read for a person; the disks whose last change no agent has signed, or that have a problem
SELECT d.disk_id FROM unnest(:pools::text[]) AS asked (pool)
 CROSS JOIN LATERAL (
       SELECT disk_id FROM pool_disks
        WHERE due_at IS NOT NULL AND pool = asked.pool AND (serial <> signed_serial OR problem <> '')
        ORDER BY problem = '', due_at LIMIT :at_most) d;

-- name: pool_disks.oldest_deleted
-- other: read for a person
SELECT disk_id FROM pool_disks
 WHERE deleted AND pool = :pool AND deleted_at < compute_now() - :age_ms::bigint * interval '1 millisecond'
 ORDER BY deleted_at LIMIT 1;

-- name: pool_disks.attachments
-- other: read
SELECT ceph_user, disk_id, allocation_id, node_id, address, released, sealed_key, plugged_bytes
  FROM pool_attachments
 WHERE disk_id = ANY (:disk_ids::text[]) OR allocation_id = ANY (:allocation_ids::text[]) OR node_id = :node_id
 ORDER BY ceph_user;

-- name: pool_disks.hosts_with_unreleased
-- other: read when machines are deployed for a customer
SELECT DISTINCT a.node_id FROM pool_attachments a JOIN nodes n USING (node_id)
 WHERE a.node_id = ANY (:node_ids::text[]) AND NOT a.released ORDER BY a.node_id;

-- name: pool_disks.put_attachment
-- other: under the disk's lock; a release is never taken back
INSERT INTO pool_attachments AS a (ceph_user, disk_id, allocation_id, node_id, address, released)
VALUES (:ceph_user, :disk_id, :allocation_id, :node_id, :address, :released)
ON CONFLICT (ceph_user) DO UPDATE SET released = a.released OR excluded.released;

-- name: pool_disks.release
-- other: under the disks' locks
UPDATE pool_attachments SET released = true, sealed_key = '' WHERE ceph_user = ANY (:ceph_users::text[]);

-- name: pool_disks.set_key
-- other: under the disk's lock, from a result whose signature was verified
UPDATE pool_attachments SET sealed_key = :sealed_key WHERE ceph_user = :ceph_user AND NOT released;

-- name: pool_disks.set_plugged
-- other: under the disk's lock, from a host's signed report
UPDATE pool_attachments SET plugged_bytes = :plugged_bytes WHERE ceph_user = :ceph_user;

-- name: pool_disks.delete_attachments
-- other: under the disk's lock; an agent has signed that it has no such keys
DELETE FROM pool_attachments WHERE ceph_user = ANY (:ceph_users::text[]);
