-- The times in which instances and machines did not change, and doubts about them. Triggers write those of backups.

-- name: intervals.open
-- other: read under the lock of their instances or machines
SELECT resource_id, owner, name, reference, kind, item, size, plan_version, vcpus, memory_bytes, disk_bytes,
       to_ms(since) AS since_ms, to_ms(until) AS until_ms
  FROM intervals WHERE resource_id = ANY (:resource_ids::text[]) AND until IS NULL AND kind <> 'backup';

-- name: intervals.end
-- other: under the lock of their instances or machines; `least` passes over NULL, and no closed day changes
UPDATE intervals i
   SET until = greatest(i.since, least(at_ms(u.at_ms), compute_now()),
                        (SELECT open_day::timestamp AT TIME ZONE 'UTC' FROM ledger_state))
  FROM unnest(:resource_ids::text[], :kinds::text[], :parts::text[], :at_ms::bigint[]) AS u (resource_id, kind, part, at_ms)
 WHERE i.resource_id = u.resource_id AND i.kind = u.kind AND i.part = u.part AND i.until IS NULL;

-- name: intervals.begin
-- other: after intervals.end; none begins in a closed day, or before the last of its kind has ended
INSERT INTO intervals (resource_id, owner, name, reference, kind, item, size, plan_version, vcpus, memory_bytes,
                       disk_bytes, part, since)
SELECT u.resource_id, u.owner, u.name, u.reference, u.kind, u.item, u.size, u.plan_version, u.vcpus, u.memory_bytes,
       u.disk_bytes, u.part,
       greatest(least(at_ms(u.at_ms), compute_now()),
                (SELECT greatest(began_at, open_day::timestamp AT TIME ZONE 'UTC') FROM ledger_state),
                (SELECT max(e.until) FROM intervals e WHERE e.resource_id = u.resource_id AND e.kind <> 'backup'))
  FROM unnest(:resource_id::text[], :owner::text[], :name::text[], :reference::text[], :kind::text[], :item::text[],
              :size::bigint[], :plan_version::integer[], :vcpus::integer[], :memory_bytes::bigint[],
              :disk_bytes::bigint[], :part::text[], :at_ms::bigint[])
       AS u (resource_id, owner, name, reference, kind, item, size, plan_version, vcpus, memory_bytes, disk_bytes, part,
             at_ms)
ON CONFLICT (resource_id, kind, part) WHERE until IS NULL DO NOTHING;

-- name: intervals.refer
-- other: under the lock of the instance that has them; the lines of closed days keep their reference
UPDATE intervals SET reference = :reference
 WHERE resource_id = ANY (:resource_ids::text[]) AND until IS NULL AND owner = :owner AND reference <> :reference;

-- name: intervals.history
-- other: read
SELECT resource_id, owner, name, reference, kind, item, size, plan_version, vcpus, memory_bytes, disk_bytes,
       to_ms(since) AS since_ms, to_ms(until) AS until_ms
  FROM intervals
 WHERE resource_id = ANY (:resource_ids::text[]) AND kind <> 'backup' AND since < at_ms(:until_ms)
   AND (until IS NULL OR until > at_ms(:from_ms))
 ORDER BY resource_id, since;

-- name: intervals.unsettled
-- other: read; all of each resource, so a page may be longer
SELECT resource_id, owner, name, reference, kind, item, size, plan_version, vcpus, memory_bytes, disk_bytes,
       to_ms(since) AS since_ms, to_ms(until) AS until_ms
  FROM intervals
 WHERE NOT settled AND (:owner::text IS NULL OR owner = :owner) AND resource_id = ANY (ARRAY (
         SELECT resource_id FROM intervals
          WHERE NOT settled AND (:owner::text IS NULL OR owner = :owner) AND resource_id > :after
          ORDER BY resource_id LIMIT :page_size))
 ORDER BY resource_id, interval_id;

-- name: intervals.settle
-- other: under the ledger's lock; one that is in doubt may have to be billed later
UPDATE intervals i SET settled = true
 WHERE i.resource_id = ANY (:resource_ids::text[]) AND NOT i.settled
   AND i.until <= (:day::date + 1)::timestamp AT TIME ZONE 'UTC'
   AND NOT EXISTS (SELECT FROM ledger_doubts d
                    WHERE d.resource_id = i.resource_id AND d.waived_at IS NULL
                      AND (d.accepted_on IS NULL OR d.accepted_on > :day::date));

-- name: intervals.rentals
-- other: read
SELECT resource_id, owner, name, reference, kind, item, size, plan_version, vcpus, memory_bytes, disk_bytes,
       to_ms(since) AS since_ms, to_ms(until) AS until_ms
  FROM intervals
 WHERE kind = 'machine' AND until IS NULL AND resource_id > :after AND (:owner::text IS NULL OR owner = :owner)
 ORDER BY resource_id LIMIT :page_size;

-- name: intervals.end_void_rentals
-- other: under the ledger's lock; a worker of an earlier release takes a machine back without ending its interval
UPDATE intervals i SET until = greatest(i.since, :day::date::timestamp AT TIME ZONE 'UTC')
 WHERE i.kind = 'machine' AND i.until IS NULL
   AND NOT EXISTS (SELECT FROM machines m WHERE m.name = i.resource_id AND m.tenant = i.owner);

-- name: intervals.delete_old
-- other: retention
DELETE FROM intervals WHERE interval_id = ANY (ARRAY (
  SELECT interval_id FROM intervals WHERE settled AND until < compute_now() - ms(:older_than_ms)
   ORDER BY until LIMIT :batch_size FOR UPDATE SKIP LOCKED))
RETURNING interval_id;

-- name: intervals.doubt
-- other: under the host's lock; an open doubt stays as it is. Only a booking is billed from its start each day
INSERT INTO ledger_doubts (resource_id, since, kind, owner, name, node_id)
SELECT :resource_id::text,
       greatest(least(at_ms(:since_ms), compute_now()), began_at,
                CASE WHEN :kind::text <> 'booking' THEN open_day::timestamp AT TIME ZONE 'UTC' END),
       :kind::text, :owner::text, :name::text, :node_id::text
  FROM ledger_state
ON CONFLICT DO NOTHING;

-- name: intervals.withdraw_doubt
-- other: under the host's lock; it stays if it covers a change, or a closed day, which only its acceptance bills
DELETE FROM ledger_doubts d
 WHERE resource_id = :resource_id AND waived_at IS NULL AND accepted_on IS NULL
   AND NOT EXISTS (SELECT FROM ledger_state WHERE open_day::timestamp AT TIME ZONE 'UTC' > d.since)
   AND NOT EXISTS (SELECT FROM intervals i WHERE i.resource_id = d.resource_id AND i.kind <> 'backup' AND i.since >= d.since);

-- name: intervals.doubts
-- other: read
SELECT resource_id, to_ms(since) AS since_ms, (noted_at AT TIME ZONE 'UTC')::date AS noted_on,
       to_ms(waived_at) AS waived_at_ms, accepted_on
  FROM ledger_doubts WHERE resource_id = ANY (:resource_ids::text[]);

-- name: intervals.open_doubts
-- other: read
SELECT resource_id, kind, owner, name, node_id, to_ms(since) AS since_ms FROM ledger_doubts
 WHERE waived_at IS NULL AND accepted_on IS NULL AND resource_id > :after ORDER BY resource_id LIMIT :page_size;

-- name: intervals.decide_doubts
-- other: under the ledger's lock; without a day they are waived, which bills nothing and needs no lock
UPDATE ledger_doubts SET accepted_on = :accepted_on::date,
                         waived_at = CASE WHEN :accepted_on::date IS NULL THEN compute_now() END
 WHERE waived_at IS NULL AND accepted_on IS NULL AND resource_id = ANY (:resource_ids::text[])
RETURNING resource_id, kind, owner, name, node_id, to_ms(since) AS since_ms;
