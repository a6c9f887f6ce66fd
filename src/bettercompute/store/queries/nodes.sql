-- Nodes: their join records, and their operator and system labels.
-- A ramdisk that is not connected has left, as it should. Its row stays, but is neither listed, selected nor counted.

-- name: nodes.lock_session
-- other: serializes a node's joins, renewals and revocations with its Hello
SELECT session_epoch, gateway_id FROM node_sessions WHERE node_id = :node_id FOR NO KEY UPDATE;

-- name: nodes.insert
-- other: a node's first join
INSERT INTO nodes (node_id, site, role, tenant_controlled, attestor, hardware_claims)
VALUES (:node_id, :site, :role, :tenant_controlled, :attestor, :hardware_claims::text::jsonb)
ON CONFLICT (node_id) DO NOTHING
RETURNING identity_generation;

-- name: nodes.insert_session
-- other: the one row per node that gateways own from then on
INSERT INTO node_sessions (node_id) VALUES (:node_id);

-- name: nodes.rejoin
-- other: a node joins again under its id: older certificates end with their generation
UPDATE nodes
   SET identity_generation = identity_generation + 1, site = :site, role = :role, tenant_controlled = :tenant_controlled,
       attestor = :attestor, hardware_claims = :hardware_claims::text::jsonb, joined_at = compute_now(),
       quarantined_at = NULL, quarantine_reason = NULL, revoked_at = NULL, revoked_by = NULL, revoked_reason = NULL,
       standing_changed_at = CASE WHEN revoked_at IS NULL THEN standing_changed_at ELSE compute_now() END
 WHERE node_id = :node_id
RETURNING identity_generation;

-- name: nodes.get
-- other: read
SELECT n.node_id, n.site, n.role, n.tenant_controlled, n.state, n.state_reason,
       to_ms(n.state_changed_at) AS state_changed_at_ms, n.identity_generation, n.attestor,
       n.hardware_claims::text AS hardware_claims, n.spec_generation, n.observed_generation, n.applied_generation,
       to_ms(n.locked_at) AS locked_at_ms, to_ms(n.locked_until) AS locked_until_ms, n.locked_by, n.lock_reason,
       to_ms(n.revoked_at) AS revoked_at_ms, n.revoked_by, n.revoked_reason,
       to_ms(n.quarantined_at) AS quarantined_at_ms, n.quarantine_reason, to_ms(n.joined_at) AS joined_at_ms,
       s.gateway_id, s.session_id, s.session_epoch, s.boot_id, s.journal_id, s.daemon_version, s.proto_max,
       s.trust_version, s.capabilities, s.acked_event_seq, s.cert_serial, s.peer_address, s.upgrade_only, s.signed_only,
       s.heartbeat_interval_ms, to_ms(s.connected_at) AS connected_at_ms, to_ms(s.last_seen) AS last_seen_ms,
       to_ms(s.disconnected_at) AS disconnected_at_ms, s.load,
       (SELECT json_object_agg(l.key, l.value ORDER BY l.key)::text FROM node_labels l
         WHERE l.node_id = n.node_id AND l.source = 'system') AS system_labels,
       (SELECT json_object_agg(l.key, l.value ORDER BY l.key)::text FROM node_labels l
         WHERE l.node_id = n.node_id AND l.source = 'operator') AS operator_labels
  FROM nodes n JOIN node_sessions s ON s.node_id = n.node_id
 WHERE n.node_id = ANY (:node_ids::text[])
 ORDER BY n.node_id;

-- name: nodes.driver_methods
-- other: read
SELECT driver_methods::text AS driver_methods FROM node_sessions WHERE node_id = :node_id;

-- name: nodes.choose
-- other: read; the nodes that meet all requirements, in the order of node ids
SELECT n.node_id, n.role, n.state
  FROM nodes n
 WHERE n.node_id > :after AND (n.role <> 'ramdisk' OR n.state = 'connected')
   AND {selector_matches}
 ORDER BY n.node_id
 LIMIT :page_size;

-- name: nodes.choose_labelled
-- other: read; like nodes.choose, but scans only the nodes with one given label
SELECT n.node_id, n.role, n.state
  FROM node_labels carried JOIN nodes n ON n.node_id = carried.node_id
 WHERE carried.key = :label_key AND carried.value = :label_value AND carried.source = :label_source
   AND carried.node_id > :after AND (n.role <> 'ramdisk' OR n.state = 'connected')
   AND {selector_matches}
 ORDER BY carried.node_id
 LIMIT :page_size;

-- name: nodes.outside
-- other: read; the given nodes that lack at least one of the labels
SELECT input.node_id FROM unnest(:node_ids::text[]) AS input (node_id)
 WHERE {outside_scope input.node_id}
 ORDER BY input.node_id;

-- name: nodes.existing
-- other: read
SELECT node_id, role, state FROM nodes WHERE node_id = ANY (:node_ids::text[]) ORDER BY node_id;

-- name: nodes.with_digits
-- other: read; candidates for correcting a misspelt id
SELECT node_id FROM nodes
 WHERE translate(node_id, 'abcdefghijklmnopqrstuvwxyz.-', '') = :digits
 ORDER BY node_id LIMIT 300;

-- name: nodes.state_counts
-- other: read
SELECT state, count(*) AS nodes FROM nodes n WHERE (n.role <> 'ramdisk' OR n.state = 'connected') GROUP BY state ORDER BY state;

-- name: nodes.set_labels
-- other: labels of one source, written by that source's owner
INSERT INTO node_labels (node_id, source, key, value)
SELECT :node_id, :source, wanted.key, wanted.value
  FROM unnest(:keys::text[], :values::text[]) AS wanted (key, value)
 ORDER BY wanted.key
ON CONFLICT (node_id, source, key) DO UPDATE SET value = excluded.value;

-- name: nodes.remove_labels
-- other: labels of one source, written by that source's owner
WITH locked AS (
  SELECT key FROM node_labels
   WHERE node_id = :node_id AND source = :source AND key = ANY (:keys::text[])
   ORDER BY key FOR UPDATE)
DELETE FROM node_labels l USING locked
 WHERE l.node_id = :node_id AND l.source = :source AND l.key = locked.key;

-- name: nodes.count_labels
-- other: read
SELECT count(*) AS labels FROM node_labels WHERE node_id = :node_id;

-- name: nodes.table_rows
-- other: read
SELECT n.node_id, n.state,
       (n.locked_at IS NOT NULL AND (n.locked_until IS NULL OR n.locked_until > (SELECT compute_now())))::int
         + 2 * (n.revoked_at IS NOT NULL)::int + 4 * (n.quarantined_at IS NOT NULL)::int AS flags,
       n.site, n.role, s.daemon_version, s.gateway_id, s.session_epoch,
       CASE WHEN s.last_seen IS NOT NULL THEN greatest(0, (SELECT to_ms(compute_now())) - to_ms(s.last_seen)) END
         AS last_seen_age_ms
  FROM nodes n JOIN node_sessions s ON s.node_id = n.node_id
 WHERE n.node_id = ANY (:node_ids::text[]) AND s.node_id = ANY (:node_ids::text[])
 ORDER BY n.node_id;

-- name: nodes.fleet
-- other: read; a few columns of the next nodes, for the fleet view
-- Each other table is read once for the page's range of ids, which is cheaper than a lookup for each node.
WITH n AS MATERIALIZED (
  SELECT node_id, state, to_ms(state_changed_at) AS since_ms, site, role,
         (locked_at IS NOT NULL AND (locked_until IS NULL OR locked_until > compute_now()))::int
           + 2 * (revoked_at IS NOT NULL)::int + 4 * (quarantined_at IS NOT NULL)::int AS flags
    FROM nodes
   WHERE node_id > :after AND (role <> 'ramdisk' OR state = 'connected')
   ORDER BY node_id
   LIMIT :page_size)
SELECT n.node_id, n.state, n.since_ms, n.site, n.role, coalesce(s.peer_address, '') AS address, n.flags,
       coalesce(l.labels, '{}') AS labels, coalesce(d.types, '') AS conditions,
       coalesce(to_ms(i.received_at), 0) AS host_reported_ms
  FROM n
  JOIN node_sessions s ON s.node_id = n.node_id AND s.node_id > :after AND s.node_id <= (SELECT max(node_id) FROM n)
  LEFT JOIN (SELECT node_id, json_agg(type ORDER BY type)::text AS types FROM node_conditions
              WHERE node_id > :after AND node_id <= (SELECT max(node_id) FROM n) AND status = 'true'
              GROUP BY node_id) d ON d.node_id = n.node_id
  LEFT JOIN (SELECT node_id, max(received_at) AS received_at FROM inventory_sections
              WHERE node_id > :after AND node_id <= (SELECT max(node_id) FROM n) AND section IN ('network', 'system')
              GROUP BY node_id) i ON i.node_id = n.node_id
  LEFT JOIN (SELECT node_id, json_object_agg(key, value ORDER BY key)::text AS labels FROM node_labels
              WHERE node_id > :after AND node_id <= (SELECT max(node_id) FROM n)
              GROUP BY node_id) l ON l.node_id = n.node_id
 ORDER BY n.node_id;
