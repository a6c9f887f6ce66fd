-- The terms and the resets of single instances' traffic.

-- name: traffic_periods.put_terms
-- other: under the lock of the instances; only an owner that had none of it before today can leave the pool at once
-- It returns at once only if it has sent nothing today, which the pool's prorated allowance might not include.
-- The owner after one with a reset day always gets a row, which tells whether the order has come along.
INSERT INTO traffic_terms (instance_id, owner, day, first_month, reset_day, extra_bytes, after_bytes)
SELECT u.instance_id, u.owner, t.day,
       (date_trunc('month', t.day::timestamp)
        + CASE WHEN had.found OR (u.reset_day = 0 AND today.bytes > 0) THEN interval '1 month' ELSE interval '0' END)::date,
       u.reset_day, u.extra_bytes, today.bytes
  FROM unnest(:instance_ids::text[], :owners::text[], :reset_days::smallint[], :extra_bytes::bigint[])
       AS u (instance_id, owner, reset_day, extra_bytes)
 CROSS JOIN (SELECT (compute_now() AT TIME ZONE 'UTC')::date AS day) t
 CROSS JOIN LATERAL (
       SELECT coalesce(sum(s.by_day[extract(day FROM t.day)::int]), 0) AS bytes
          FROM intervals i CROSS JOIN LATERAL (
               SELECT by_day FROM traffic
                WHERE interval_id = i.interval_id AND month = date_trunc('month', t.day::timestamp)::date OFFSET 0) s
         WHERE i.resource_id = u.instance_id AND i.kind <> 'backup' AND i.kind = 'instance') today
  LEFT JOIN LATERAL (
       SELECT * FROM traffic_terms WHERE instance_id = u.instance_id AND owner = u.owner ORDER BY position DESC LIMIT 1
       ) latest ON true
  LEFT JOIN LATERAL (
       SELECT owner, reset_day FROM traffic_terms WHERE instance_id = u.instance_id ORDER BY position DESC LIMIT 1
       ) previous ON true
  LEFT JOIN LATERAL (
       SELECT true AS found FROM intervals
        WHERE resource_id = u.instance_id AND kind <> 'backup' AND kind = 'instance' AND owner = u.owner
          AND since < t.day::timestamp AT TIME ZONE 'UTC'
        LIMIT 1) had ON true
 WHERE (u.reset_day, u.extra_bytes) <> (coalesce(latest.reset_day, 0), coalesce(latest.extra_bytes, 0))
    OR (previous.owner <> u.owner AND previous.reset_day <> 0);

-- name: traffic_periods.terms
-- other: read
SELECT instance_id, owner, day, first_month, reset_day, extra_bytes, after_bytes FROM traffic_terms
 WHERE instance_id = ANY (:instance_ids::text[]) ORDER BY instance_id, position;

-- name: traffic_periods.resets
-- other: read
SELECT instance_id, owner, day, after_bytes, pool_bytes FROM traffic_resets
 WHERE instance_id = ANY (:instance_ids::text[]);

-- name: traffic_periods.add_reset
-- other: under the lock of the instance
INSERT INTO traffic_resets (instance_id, reference, owner, day, after_bytes, pool_bytes)
VALUES (:instance_id, :reference, :owner, :day, :after_bytes, :pool_bytes)
ON CONFLICT DO NOTHING
RETURNING instance_id;

-- name: traffic_periods.forget_notices
-- other: under the lock of the instance; a worker that announces at the same moment only does so a round later
DELETE FROM traffic_notices WHERE month = :first_day::date AND owner = :owner AND instance_id = :instance_id;

-- name: traffic_periods.sent
-- other: read
SELECT i.resource_id, i.owner, i.name, i.reference, i.kind, i.item, i.size, i.plan_version, i.vcpus, i.memory_bytes,
       i.disk_bytes, to_ms(i.since) AS since_ms, to_ms(i.until) AS until_ms, to_ms(t.priced_at) AS priced_at_ms,
       t.by_day, t.month
  FROM intervals i CROSS JOIN LATERAL (
       SELECT * FROM traffic WHERE interval_id = i.interval_id AND month >= :from_month::date ORDER BY month) t
 WHERE i.resource_id = ANY (:instance_ids::text[]) AND i.kind <> 'backup' AND i.kind = 'instance'
 ORDER BY i.interval_id, t.priced_at;

-- name: traffic_periods.declare_known
-- other: for the trigger that keeps a worker of 0.5.0 from billing a pool
SELECT set_config('better_compute.knows_service_months', 'on', true);
