-- The time between a backup and its restore, and the corrections of the ledger within it.

-- name: lost_time.mark
-- other: at a restore; the time of an earlier restore stays included until somebody has confirmed its changes and the ledger
UPDATE ledger_state
   SET lost_until = compute_now(),
       lost_since = least(
         compute_now(),
         CASE WHEN EXISTS (SELECT FROM restore_doubts WHERE topic IN ('changes', 'ledger') AND NOT automatic) THEN lost_since END,
         (SELECT min(ahead_since) FROM capacity WHERE ahead_since IS NOT NULL),  -- it is marked late
         greatest(began_at, (SELECT max(at) FROM audit_log), (SELECT max(ran_at) FROM controller_runs))),
       last_restored_interval_id = (SELECT coalesce(max(interval_id), 0) FROM intervals);

-- name: lost_time.get
-- other: read
SELECT to_ms(lost_since) AS since_ms, to_ms(lost_until) AS until_ms FROM ledger_state WHERE lost_until IS NOT NULL;

-- name: lost_time.returned
-- other: read for a person; what no host reports, and the backup has brought back. Backups share their instance's id
SELECT CASE WHEN i.kind = 'backup' THEN 'backup-' || i.interval_id ELSE i.resource_id END AS cost_id, i.kind, i.owner,
       coalesce(m.name, i.name) AS name, i.until IS NULL AND (i.kind <> 'backup' OR m.name IS NOT NULL) AS is_held
  FROM ledger_state l
  JOIN intervals i ON i.interval_id <= l.last_restored_interval_id AND (i.until IS NULL OR i.until > l.lost_until)
  LEFT JOIN images m ON i.kind = 'backup' AND m.backup_of = i.resource_id AND m.url = i.part
 WHERE NOT i.settled AND i.kind IN ('network', 'address', 'prefix', 'backup')
   AND NOT EXISTS (SELECT FROM intervals o WHERE o.resource_id = i.resource_id AND o.kind = 'instance'
                                             AND i.kind = 'address')
 ORDER BY i.kind = 'backup', i.owner, i.interval_id LIMIT :at_most;

-- name: lost_time.end
-- other: under the ledger's lock; what has begun since the restore is another use of the same id
WITH found AS MATERIALIZED (
  SELECT i.interval_id,
         i.until IS NULL AND (i.kind <> 'backup' OR EXISTS (
           SELECT FROM images m WHERE m.backup_of = i.resource_id AND m.url = i.part)) AS is_held
    FROM ledger_state l, intervals i
   WHERE (i.resource_id = :cost_id AND i.kind <> 'backup' OR i.interval_id = :backup_number::bigint AND i.kind = 'backup')
     AND (i.interval_id <= l.last_restored_interval_id OR i.since < l.lost_until)
     AND (i.until IS NULL OR i.until >= at_ms(:at_ms))
   ORDER BY i.interval_id FOR NO KEY UPDATE OF i)
UPDATE intervals i SET until = greatest(i.since, at_ms(:at_ms)) FROM found WHERE i.interval_id = found.interval_id
RETURNING :cost_id::text AS cost_id, i.kind, i.owner, i.name, found.is_held;

-- name: lost_time.backdate_change
-- other: under the ledger's lock; the intervals that begin or end with an open doubt do so earlier, and so does the doubt
WITH doubt AS MATERIALIZED (
  SELECT resource_id, noted_at, since FROM ledger_doubts
   WHERE resource_id = ANY (:resource_ids::text[]) AND waived_at IS NULL AND accepted_on IS NULL
     AND kind <> 'booking' AND since >= at_ms(:at_ms)
), moved AS (
  UPDATE intervals i
     SET since = CASE WHEN i.since = d.since THEN at_ms(:at_ms) ELSE i.since END,
         until = CASE WHEN i.until = d.since AND i.since < d.since THEN greatest(i.since, at_ms(:at_ms)) ELSE i.until END
    FROM doubt d WHERE i.resource_id = d.resource_id AND i.kind <> 'backup' AND d.since IN (i.since, i.until)
), covers AS (
  UPDATE past_covers c SET until = at_ms(:at_ms) FROM doubt d WHERE c.instance_id = d.resource_id AND c.until = d.since)
UPDATE ledger_doubts o SET since = at_ms(:at_ms) FROM doubt d
 WHERE (o.resource_id, o.noted_at) = (d.resource_id, d.noted_at)
RETURNING o.resource_id;

-- name: lost_time.cut_out
-- other: under the instance's lock; an interval that spans the time becomes two, and no closed day changes
WITH spanning AS MATERIALIZED (
  SELECT i.*, greatest(i.since, at_ms(:since_ms), l.open_day::timestamp AT TIME ZONE 'UTC') AS cut_at
    FROM intervals i, ledger_state l
   WHERE i.resource_id = :resource_id AND i.kind <> 'backup' AND coalesce(i.until, 'infinity') >= at_ms(:until_ms)
), later AS (
  UPDATE intervals i SET since = at_ms(:until_ms) FROM spanning s
   WHERE i.interval_id = s.interval_id AND s.cut_at < at_ms(:until_ms) RETURNING s.*)
INSERT INTO intervals (resource_id, owner, name, reference, kind, item, size, plan_version, vcpus, memory_bytes,
                       disk_bytes, part, since, until)
SELECT resource_id, owner, name, reference, kind, item, size, plan_version, vcpus, memory_bytes, disk_bytes, part, since, cut_at
  FROM later;

-- name: lost_time.backdate_backup
-- other: in the transaction that lists a backup again; no closed day changes
UPDATE intervals i
   SET since = least(i.since, greatest(m.created_at, l.began_at, l.open_day::timestamp AT TIME ZONE 'UTC'))
  FROM ledger_state l, images m
 WHERE m.name = :image AND i.kind = 'backup' AND i.until IS NULL AND i.part = m.url
   AND i.interval_id > l.last_restored_interval_id;

-- name: lost_time.forgotten_versions
-- other: read; versions of plans that have time to bill and no terms. It skips through the index from version to version
WITH RECURSIVE billed AS NOT MATERIALIZED (
  SELECT * FROM intervals WHERE NOT settled AND kind = 'instance' AND plan_version <> 0
), versions AS (
  (SELECT item, plan_version FROM billed ORDER BY item, plan_version LIMIT 1)
  UNION ALL
  SELECT following.* FROM versions v CROSS JOIN LATERAL (
    SELECT item, plan_version FROM billed WHERE (item, plan_version) > (v.item, v.plan_version)
     ORDER BY item, plan_version LIMIT 1) following
), forgotten AS MATERIALIZED (
  SELECT item, plan_version FROM versions EXCEPT SELECT name, version FROM plans)
SELECT f.item AS plan, f.plan_version AS version, used.instances, used.example,
       EXISTS (SELECT FROM plans p WHERE p.name = f.item AND p.on_sale) AS is_on_sale
  FROM forgotten f CROSS JOIN LATERAL (
       SELECT count(DISTINCT i.resource_id) AS instances, min(i.name) AS example FROM billed i
        WHERE (i.item, i.plan_version) = (f.item, f.plan_version)
          AND (:resource_ids::text[] IS NULL OR i.resource_id = ANY (:resource_ids::text[]))
          AND NOT EXISTS (SELECT FROM ledger_doubts d WHERE d.resource_id = i.resource_id AND d.waived_at >= i.until)) used
 WHERE used.instances > 0 ORDER BY f.item, f.plan_version;
