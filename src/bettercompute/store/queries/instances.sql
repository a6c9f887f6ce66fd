-- Instances and their usage. An instance changes only under the lock on its host's row of `capacity`.

-- name: instances.get
-- other: read
SELECT i.entry, a.node_id, i.reported, i.state, i.reason, i.message, to_ms(i.state_since) AS state_since_ms,
       to_ms(i.created_at) AS created_at_ms, i.created_by, i.part_of, a.given_up, coalesce(n.site, '') AS site,
       to_ms(i.steady_since) AS steady_since_ms, i.provisioning, i.ran_in_boot,
       (SELECT o.cause FROM outages o WHERE o.instance_id = i.instance_id AND o.until IS NULL) AS outage,
       i.state <> 'deleted' AND (a.node_id IN (SELECT node_id FROM capacity WHERE unreported_after_ms IS NOT NULL)
         OR i.reason = 'host-unknown' AND EXISTS (SELECT FROM capacity WHERE unreported_after_ms IS NOT NULL)) AS outdated,
       coalesce((SELECT max(d.model) FROM allocation_devices d WHERE d.allocation_id = a.allocation_id), '') AS gpu_model,
       CASE WHEN n.state <> 'connected' AND i.state <> 'deleted'
            THEN to_ms(coalesce(s.disconnected_at, s.last_seen, n.state_changed_at)) END AS host_away_since_ms
  FROM instances i JOIN allocations a USING (allocation_id)
  LEFT JOIN nodes n ON n.node_id = a.node_id
  LEFT JOIN node_sessions s ON s.node_id = a.node_id
 WHERE i.instance_id = ANY (:instance_ids::text[])
 ORDER BY i.instance_id;

-- name: instances.plan_for_arguments
-- other: for a statement with optional filters; one plan for all of them takes seconds among 100,000 instances
SELECT set_config('plan_cache_mode', 'force_custom_plan', true) AS mode;

-- name: instances.choose
-- other: read; `g` sorts after every hexadecimal digit, so an empty beginning matches all ids
SELECT i.instance_id
  FROM instances i JOIN allocations a USING (allocation_id)
 WHERE i.instance_id > :after AND i.instance_id >= :beginning AND i.instance_id < :beginning || 'g'
   AND (:with_deleted::boolean OR i.state <> 'deleted') AND i.part_of IS NULL
   AND (:owner::text IS NULL OR i.owner = :owner)
   AND (:owner_prefix::text IS NULL OR i.owner <> '' AND starts_with(i.owner, :owner_prefix))
   AND (:name::text IS NULL OR i.name = :name)
   AND (:reference::text IS NULL OR i.reference = :reference AND i.reference <> '')
   AND (:state::text IS NULL OR :state = CASE WHEN :steady::boolean THEN steady_state(i.state, i.steady_since) ELSE i.state END)
   AND (:node_id::text IS NULL OR a.node_id = :node_id)
   AND (:label_terms::text IS NULL OR i.label_terms @> :label_terms::text::jsonb)
   AND (:search::text IS NULL OR strpos(i.name, :search) > 0 OR strpos(i.folded_title, :search) > 0
        OR :owner::text IS NULL AND strpos(lower(i.owner), :search) > 0
        OR length(:search) >= 8 AND starts_with(i.instance_id, :search) OR i.instance_id = ANY (:found_ids::text[]))
   AND NOT {outside_scope a.node_id}
 ORDER BY i.instance_id
 LIMIT :page_size;

-- name: instances.with_address
-- other: read for a search; by a whole IP address, or else by the beginning of one
SELECT DISTINCT instance_id
  FROM (SELECT instance_id, address::inet FROM addresses
        UNION ALL SELECT instance_id, prefix::inet FROM address_uses WHERE until IS NULL
        UNION ALL SELECT instance_id, address FROM private_members) held
  JOIN instances i USING (instance_id)
 WHERE (:owner::text IS NULL OR i.owner = :owner)
   AND CASE WHEN :address::text IS NULL THEN starts_with(host(held.address), :beginning)
            ELSE held.address >>= :address::text::inet END;

-- name: instances.named
-- other: read; a statement of its own, so that even a generic plan uses the index of names
SELECT instance_id, owner, state FROM instances
 WHERE name = :name AND state <> 'deleted' AND part_of IS NULL
 ORDER BY instance_id;

-- name: instances.mentioning
-- other: read; only imports ask, so no column or index is kept for it
SELECT instance_id FROM instances
 WHERE state <> 'deleted' AND part_of IS NULL AND position(:text::bytea IN entry) > 0
 ORDER BY instance_id;

-- name: instances.allocations
-- other: read; only imports ask
SELECT instance_id, allocation_id FROM instances WHERE state <> 'deleted' AND part_of IS NULL;

-- name: instances.lock_name
-- other: makes creates of one owner and name take turns; taken before the lock on capacity
SELECT pg_advisory_xact_lock(hashtextextended(:owner::text || '/' || :name::text, 0)) AS locked,
       to_ms(compute_now()) AS now_ms;

-- name: instances.with_marker
-- other: read by the doctor; one scan of the instances
SELECT instance_id FROM instances
 WHERE state NOT IN ('deleting', 'deleted') AND part_of IS NULL AND position(:marker::bytea IN entry) > 0;

-- name: instances.of_host
-- other: read under the host's lock; its instances, and those whose ids its report names
SELECT i.instance_id FROM allocations a JOIN instances i USING (allocation_id)
 WHERE a.node_id = :node_id AND a.state <> 'ended' AND a.allocation_id NOT IN (SELECT unnest(:except_allocations::text[]))
UNION
SELECT i.instance_id FROM allocations a JOIN instances i USING (allocation_id) WHERE a.node_id = :node_id AND a.given_up
   AND i.reason <> 'host-unknown'
UNION
SELECT instance_id FROM instances WHERE instance_id = ANY (:instance_ids::text[])
UNION
SELECT instance_id FROM instances WHERE allocation_id = ANY (:allocation_ids::text[]);

-- name: instances.steady_on_host
-- other: read under the host's lock
SELECT i.entry, i.reported FROM allocations a JOIN instances i USING (allocation_id)
 WHERE a.node_id = :node_id AND a.state <> 'ended' AND i.state IN ('running', 'stopped', 'off') AND i.part_of IS NULL;

-- name: instances.set_taken_digests
-- other: under the host's lock
UPDATE capacity SET taken_digests = :digests WHERE node_id = :node_id;

-- name: instances.has_allocation
-- other: read
SELECT instance_id FROM instances WHERE allocation_id = :allocation_id;

-- name: instances.weight
-- other: read under the host's lock
SELECT h.node_id, its.* FROM unnest(:node_ids::text[]) AS h (node_id) CROSS JOIN LATERAL (
  SELECT count(*) AS count, coalesce(sum(octet_length(i.entry)), 0) AS entries_bytes
    FROM allocations a JOIN instances i USING (allocation_id)
   WHERE a.node_id = h.node_id AND a.state <> 'ended') its;

-- name: instances.count_addresses
-- other: read under the host's lock
SELECT instance_id, count(*) AS count FROM addresses WHERE instance_id = ANY (:instance_ids::text[]) GROUP BY instance_id;

-- name: instances.put
-- other: under the host's lock
INSERT INTO instances AS i
       (instance_id, allocation_id, entry, name, owner, reported, state, reason, message, reference, suspension,
        held_instances, held_vcpus, held_memory_bytes, held_disk_bytes, held_addresses, held_gpus, held_snapshots,
        throttle_bits_per_second, folded_title, label_terms, spread_group_id, included_backups, created_by, part_of, counted_in,
        steady_since, provisioning)
SELECT u.*, :created_by, :part_of, pg_current_xact_id(), at_ms((:steady_since::text::jsonb ->> u.id)::bigint),
       u.state = 'starting'
  FROM unnest(:instance_ids::text[], :allocation_ids::text[], :entries::bytea[], :names::text[], :owners::text[],
              :reported::smallint[], :states::text[], :reasons::text[], :messages::text[], :references::text[],
              :suspensions::text[], :instances::integer[], :vcpus::integer[], :memory_bytes::bigint[],
              :disk_bytes::bigint[], :addresses::integer[], :gpus::integer[], :snapshots::integer[],
              :throttles::bigint[], :folded_titles::text[], :label_terms::text[]::jsonb[], :spread_group_ids::text[],
              :included_backups::integer[])
       AS u (id, allocation_id, entry, name, owner, reported, state)
ON CONFLICT (instance_id) DO UPDATE
  SET allocation_id = excluded.allocation_id, entry = excluded.entry, owner = excluded.owner,
      reported = excluded.reported, state = excluded.state, reason = excluded.reason, message = excluded.message, reference = excluded.reference,
      suspension = excluded.suspension, held_instances = excluded.held_instances, held_vcpus = excluded.held_vcpus,
      held_memory_bytes = excluded.held_memory_bytes, held_disk_bytes = excluded.held_disk_bytes,
      held_addresses = excluded.held_addresses, held_gpus = excluded.held_gpus,
      held_snapshots = excluded.held_snapshots, counted_in = excluded.counted_in, included_backups = excluded.included_backups,
      throttle_bits_per_second = excluded.throttle_bits_per_second,
      folded_title = excluded.folded_title, label_terms = excluded.label_terms, spread_group_id = excluded.spread_group_id,
      steady_since = excluded.steady_since, provisioning = i.provisioning AND excluded.state IN ('starting', 'failed'),
      state_since = CASE WHEN i.state = excluded.state THEN i.state_since ELSE compute_now() END;

-- name: instances.lock_uncounted
-- other: out of the order of locks, so it waits for none
SELECT instance_id FROM instances WHERE counted_in IS DISTINCT FROM written_in
 ORDER BY instance_id LIMIT :page_size FOR NO KEY UPDATE SKIP LOCKED;

-- name: instances.lock
-- other: stands in for the host's lock when the node was forgotten, or the host is unknown
SELECT instance_id FROM instances WHERE instance_id = :instance_id FOR NO KEY UPDATE;

-- name: instances.remove
-- other: under the host's lock; their allocations pass to other instances
DELETE FROM instances WHERE instance_id = ANY (:instance_ids::text[]);

-- name: instances.reveal
-- other: under the host's lock
UPDATE instances SET part_of = NULL WHERE instance_id = :instance_id;

-- name: instances.set_given_up
-- other: under the host's lock
UPDATE allocations SET given_up = :given_up WHERE allocation_id = ANY (:allocation_ids::text[]);

-- name: instances.mark_out_of_step
-- other: out of the order of locks, so it waits for none; a host that is skipped is marked by its next report
WITH held AS MATERIALIZED (
  SELECT node_id FROM capacity
   WHERE node_id IN (SELECT d.node_id FROM node_conditions d WHERE d.type = :condition AND d.status = 'true')
   ORDER BY node_id FOR NO KEY UPDATE SKIP LOCKED)
UPDATE capacity c SET marked = true FROM held WHERE c.node_id = held.node_id;

-- name: instances.lock_adoptions
-- other: makes hosts take turns in reporting instances that the rows lack, so that no two get the same id
SELECT pg_advisory_xact_lock(hashtextextended('adoptions', 1)) AS locked;

-- name: instances.lock_imports
-- other: makes imports take turns, so that no two get one UUID or MAC address; taken before every other lock
SELECT pg_advisory_xact_lock(hashtextextended('imports', 1)) AS locked;

-- name: instances.set_switching
-- other: a note for `doctor`, on which no decision depends
UPDATE instances SET switching_since = CASE WHEN :is_switching::boolean THEN coalesce(switching_since, compute_now()) END
 WHERE instance_id = :instance_id;

-- name: instances.host
-- other: read under the host's lock; a host that is being checked gets its section too, and so reports its capacity
SELECT c.enabled OR EXISTS (SELECT FROM host_checks k WHERE k.node_id = c.node_id AND k.expires_at > compute_now())
         AS enabled,
       c.cpu_model, c.disk_factor, c.memory_factor, c.keep_memory_bytes, t.attested_body,
       to_ms(compute_now()) AS now_ms,
       coalesce(to_ms(c.reported_at), 0) AS reported_at_ms, c.unreported_after_ms, c.taken_digests,
       (SELECT d.reason || ': ' || d.message FROM node_conditions d
         WHERE d.node_id = :node_id AND d.type = :condition AND d.status = 'true') AS problem
  FROM capacity c
  -- Not c.node_id: it has another collation, so the index of node_status could not be used.
  LEFT JOIN node_status t ON t.node_id = :node_id
 WHERE c.node_id = :node_id;

-- name: instances.hosts_with_link
-- other: read only after a restore, so no column or index is kept for it
SELECT node_id FROM capacity WHERE position(:public_key::bytea IN room) > 0;

-- name: instances.refused_reports
-- other: read after a restore
SELECT t.attested_body FROM node_conditions d JOIN node_status t ON t.node_id = d.node_id COLLATE "default"
 WHERE d.type = :condition AND d.status = 'true' AND position(:text::bytea IN t.attested_body) > 0;

-- name: instances.put_usage
-- other: under the host's lock; sums and days never fall, so a repeated report changes nothing; a closed day gets none
WITH reported AS MATERIALIZED (
  SELECT u.allocation_id, coalesce((SELECT i.part_of FROM instances i WHERE i.instance_id = u.id), u.id) AS instance_id,
         greatest(u.running_ms, e.running_ms) AS running_ms, greatest(u.cpu_ms, e.cpu_ms) AS cpu_ms,
         greatest(u.received_bytes, e.received_bytes) AS received_bytes,
         greatest(u.sent_bytes, e.sent_bytes) AS sent_bytes, greatest(signed.day, l.open_day, e.day) AS day,
         u.running_ms - coalesce(e.running_ms, 0) AS added_ms, u.sent_bytes - coalesce(e.sent_bytes, 0) AS added_bytes
    FROM ledger_state l, (SELECT (at_ms(:at_ms::bigint) AT TIME ZONE 'UTC')::date AS day) signed,
         unnest(:allocation_ids::text[], :instance_ids::text[], :running_ms::bigint[], :cpu_ms::bigint[],
                :received_bytes::bigint[], :sent_bytes::bigint[])
         AS u (allocation_id, id, running_ms, cpu_ms, received_bytes, sent_bytes)
    LEFT JOIN LATERAL (SELECT * FROM usage WHERE allocation_id = u.allocation_id ORDER BY day DESC LIMIT 1) e ON true
   WHERE signed.day >= coalesce(l.open_day, signed.day)
      OR e.day IS NULL OR u.running_ms > e.running_ms OR u.sent_bytes > e.sent_bytes
), stored AS (
  INSERT INTO usage AS s (allocation_id, instance_id, running_ms, cpu_ms, received_bytes, sent_bytes, day)
  SELECT allocation_id, instance_id, running_ms, cpu_ms, received_bytes, sent_bytes, day FROM reported
  ON CONFLICT (allocation_id, day) DO UPDATE
    SET running_ms = excluded.running_ms, cpu_ms = excluded.cpu_ms, received_bytes = excluded.received_bytes,
        sent_bytes = excluded.sent_bytes
    WHERE excluded.running_ms > s.running_ms OR excluded.cpu_ms > s.cpu_ms
       OR excluded.received_bytes > s.received_bytes OR excluded.sent_bytes > s.sent_bytes
  RETURNING s.allocation_id, s.instance_id
)
SELECT stored.instance_id, r.day, greatest(r.added_ms, 0) AS running_ms, r.added_bytes AS sent_bytes
  FROM stored JOIN reported r USING (allocation_id) WHERE r.added_bytes > 0;

-- name: instances.usage
-- other: read; each day's sums less the highest of the days before it, added up over the instance's allocations
WITH page AS MATERIALIZED (
  SELECT DISTINCT ON (s.instance_id, s.day) s.instance_id, s.day, i.name, coalesce(later.former_owner, i.owner) AS owner
    FROM instances i JOIN allocations a USING (allocation_id) JOIN usage s ON s.instance_id = i.instance_id
    LEFT JOIN LATERAL (SELECT t.former_owner FROM transfers t WHERE t.instance_id = i.instance_id AND t.day > s.day
                        ORDER BY t.transfer_id LIMIT 1) later ON true
   WHERE i.instance_id >= :after_id AND i.instance_id <= :last_id
     AND (s.instance_id, s.day) > (:after_id::text, :after_day::date)
     AND s.day >= :from_day::date AND s.day < :until_day::date
     AND (:owner::text IS NULL OR i.owner = :owner OR :former_ids::text[] IS NOT NULL AND i.instance_id = ANY (:former_ids))
     AND (:owner::text IS NULL OR coalesce(later.former_owner, i.owner) = :owner)
     AND (:owner_prefix::text IS NULL OR i.owner <> '' AND starts_with(i.owner, :owner_prefix))
     AND NOT {outside_scope a.node_id}
   ORDER BY s.instance_id, s.day
   LIMIT :page_size
)
SELECT page.instance_id, page.name, page.owner, page.day,
       EXISTS (SELECT FROM transfers t WHERE t.instance_id = page.instance_id AND t.day = page.day) AS is_shared,
       least(sum(greatest(0, s.running_ms - earlier.running_ms)), 9e18)::bigint AS running_ms,
       least(sum(greatest(0, s.cpu_ms - earlier.cpu_ms)), 9e18)::bigint AS cpu_ms,
       least(sum(greatest(0, s.received_bytes - earlier.received_bytes)), 9e18)::bigint AS received_bytes,
       least(sum(greatest(0, s.sent_bytes - earlier.sent_bytes)), 9e18)::bigint AS sent_bytes,
       max((SELECT count(*) FROM allocation_devices d WHERE d.allocation_id = s.allocation_id)) AS gpus
  FROM page JOIN usage s ON s.instance_id = page.instance_id AND s.day = page.day CROSS JOIN LATERAL (
    SELECT coalesce(max(e.running_ms), 0) AS running_ms, coalesce(max(e.cpu_ms), 0) AS cpu_ms,
           coalesce(max(e.received_bytes), 0) AS received_bytes, coalesce(max(e.sent_bytes), 0) AS sent_bytes
      FROM usage e WHERE e.allocation_id = s.allocation_id AND e.day < s.day) earlier
 GROUP BY page.instance_id, page.day, page.name, page.owner
 ORDER BY page.instance_id, page.day;

-- name: instances.delete_ended
-- other: retention of deleted instances, with their usage; a booking is billed from all its allocations, so they stay
WITH locked AS MATERIALIZED (
  SELECT a.allocation_id FROM allocations a
   WHERE a.ended_at < compute_now() - ms(:older_than_ms) AND NOT a.given_up AND a.booking_id IS NULL
   ORDER BY a.ended_at LIMIT :batch_size
   FOR UPDATE SKIP LOCKED
), gone AS (
  DELETE FROM instances i WHERE i.allocation_id = ANY (ARRAY (SELECT allocation_id FROM locked))
)
DELETE FROM allocations a WHERE a.allocation_id = ANY (ARRAY (SELECT allocation_id FROM locked))
RETURNING a.allocation_id;

-- name: instances.failed_with_image
-- other: read
SELECT instance_id FROM instances
 WHERE state = 'failed' AND (reason IN ('download-failed', 'iso-failed', 'iso-hash') OR starts_with(reason, 'image-'))
   AND position(:sha256::bytea IN entry) > 0;
