-- The samples behind the graphs of instances.

-- name: instance_samples.put
-- other: under the lock on the host's row of `capacity`; only the first report of a step writes
INSERT INTO instance_samples AS s
       (instance_id, slot, at, running_ms, cpu_ms, received_bytes, sent_bytes, read_bytes, written_bytes)
SELECT u.instance_id, :slot::smallint, at_ms(:at_ms::bigint), u.running_ms, u.cpu_ms, u.received_bytes, u.sent_bytes,
       u.read_bytes, u.written_bytes
  FROM unnest(:allocation_ids::text[], :instance_ids::text[], :running_ms::bigint[], :cpu_ms::bigint[],
              :received_bytes::bigint[], :sent_bytes::bigint[], :read_bytes::bigint[], :written_bytes::bigint[])
       AS u (allocation_id, instance_id, running_ms, cpu_ms, received_bytes, sent_bytes, read_bytes, written_bytes)
 WHERE (SELECT i.allocation_id = u.allocation_id AND i.part_of IS NULL AND i.state <> 'deleted'
          FROM instances i WHERE i.instance_id = u.instance_id)
   AND coalesce((SELECT k.at < at_ms(:step_began_ms::bigint) FROM instance_samples k
                  WHERE k.instance_id = u.instance_id AND k.slot = :slot::smallint), true)
ON CONFLICT (instance_id, slot) DO UPDATE
  SET at = excluded.at, running_ms = excluded.running_ms, cpu_ms = excluded.cpu_ms,
      received_bytes = excluded.received_bytes, sent_bytes = excluded.sent_bytes, read_bytes = excluded.read_bytes,
      written_bytes = excluded.written_bytes;

-- name: instance_samples.of_instance
-- other: read
SELECT to_ms(at) AS at_ms, running_ms, cpu_ms, received_bytes, sent_bytes, read_bytes, written_bytes
  FROM instance_samples WHERE instance_id = :instance_id ORDER BY at;
