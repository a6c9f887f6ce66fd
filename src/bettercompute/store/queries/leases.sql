-- The gateways' leases.

-- name: leases.claim
-- other: a gateway's own row, guarded by its token; can be repeated, because the answer of a claim may be lost
WITH drain AS (
  -- A process that starts again while its server drains must not take the sessions that the others send away.
  SELECT coalesce(:drain_requested_by::text,
                  (SELECT min(drain_requested_by) FROM leases
                    WHERE server = nullif(:server::text, '') AND retired_at IS NULL)) AS requested_by)
INSERT INTO leases (name, token, expires_at, advertise_url, internal_url, version, stream_limit, draining,
                    drain_requested_at, drain_requested_by, heeds_pauses, server)
SELECT :name, :token, compute_now() + ms(:lifetime_ms), :advertise_url, :internal_url, :version, :stream_limit,
       requested_by IS NOT NULL, CASE WHEN requested_by IS NOT NULL THEN compute_now() END, requested_by, true, :server
  FROM drain
ON CONFLICT (name) DO UPDATE SET expires_at = excluded.expires_at, renewed_at = compute_now()
  WHERE leases.token = excluded.token AND leases.retired_at IS NULL
RETURNING name;

-- name: leases.renew
-- other: a gateway's own row, guarded by its token; no row means that it is retired for good
UPDATE leases
   SET expires_at = compute_now() + ms(:lifetime_ms), renewed_at = compute_now(), stream_count = :stream_count, tunnel_count = :tunnel_count,
       draining = :draining, clock_offset_ms = :wall_ms::bigint - to_ms(compute_now()),
       revocations_age_ms = :revocations_age_ms, serving_not_after = at_ms(:serving_not_after_ms::bigint),
       serving_ca_sha256 = :serving_ca_sha256, node_cas_sha256 = :node_cas_sha256::text[],
       serving_names = :serving_names::text[]
 WHERE name = :name AND token = :token AND retired_at IS NULL
RETURNING drain_requested_by, database_timeline() AS timeline,
          coalesce((SELECT stamp FROM stamps ORDER BY number DESC LIMIT 1), '') AS stamp,
          :stamp_number::bigint IS NOT NULL
            AND NOT EXISTS (SELECT FROM stamps WHERE number = :stamp_number AND stamp = :stamp) AS lacks_stamp;

-- name: leases.timeline
-- other: read
SELECT database_timeline() AS timeline;

-- name: leases.release
-- other: a normal stop of the gateway
UPDATE leases SET retired_at = compute_now(), expires_at = compute_now(), stream_count = 0
 WHERE name = :name AND token = :token AND retired_at IS NULL
RETURNING name;

-- name: leases.expire
-- other: by the supervisor that has seen the gateway's process end; the liveness controller does the rest as ever
UPDATE leases SET expires_at = least(expires_at, compute_now()), stream_count = 0, tunnel_count = 0
 WHERE name = :name AND retired_at IS NULL;

-- name: leases.request_drain
-- other: an operator's request, which a server's processes get at their next renewal; keeps the first operator and time
WITH locked AS (
  SELECT l.name FROM leases l JOIN leases named ON l.name = named.name OR l.server = nullif(named.server, '')
   WHERE named.name = :name AND named.retired_at IS NULL AND l.retired_at IS NULL
   ORDER BY l.name FOR UPDATE OF l)
UPDATE leases l
   SET drain_requested_at = coalesce(drain_requested_at, compute_now()),
       drain_requested_by = coalesce(drain_requested_by, :requested_by),
       drained_nodes = ARRAY (SELECT unnest(drained_nodes) UNION SELECT node_id FROM node_sessions WHERE gateway_id = l.name)
  FROM locked WHERE l.name = locked.name
RETURNING l.name, pg_notify(:channel, l.name) AS notified;

-- name: leases.undo_drain
-- other: an operator's request, which a server's processes get at their next renewal
WITH locked AS (
  SELECT l.name FROM leases l JOIN leases named ON l.name = named.name OR l.server = nullif(named.server, '')
   WHERE named.name = :name AND named.retired_at IS NULL AND l.retired_at IS NULL
   ORDER BY l.name FOR UPDATE OF l)
UPDATE leases l SET drain_requested_at = NULL, drain_requested_by = NULL, drained_nodes = NULL
  FROM locked WHERE l.name = locked.name
RETURNING l.name, pg_notify(:channel, l.name) AS notified;

-- name: leases.retire
-- other: by the liveness controller, in the transaction that disconnects the lost gateway's nodes
UPDATE leases SET retired_at = compute_now()
 WHERE name = :name AND retired_at IS NULL AND expires_at < compute_now() - ms(:expired_for_ms)
RETURNING name;

-- name: leases.retire_abandoned
-- other: by the liveness controller; a dead gateway whose nodes have all moved to others
WITH locked AS (
  SELECT name FROM leases l
   WHERE retired_at IS NULL AND expires_at < compute_now() - ms(:expired_for_ms)
     AND NOT EXISTS (SELECT FROM node_sessions s WHERE s.gateway_id = l.name)
   ORDER BY name FOR UPDATE)
UPDATE leases l SET retired_at = compute_now() FROM locked WHERE l.name = locked.name
RETURNING l.name;

-- name: leases.list
-- other: read
SELECT name, server, to_ms(expires_at) AS expires_at_ms, advertise_url, internal_url, version, stream_count, stream_limit, tunnel_count,
       draining AS refuses, draining OR drain_requested_at IS NOT NULL AS draining, to_ms(drain_requested_at) AS drain_requested_at_ms,
       drain_requested_by, to_ms(started_at) AS started_at_ms, to_ms(renewed_at) AS renewed_at_ms,
       to_ms(retired_at) AS retired_at_ms, retired_at IS NULL AND expires_at > compute_now() AS live
  FROM leases
 WHERE (:with_retired::boolean OR retired_at IS NULL) AND (:name::text IS NULL OR name = :name)
 ORDER BY name;

-- name: leases.session_holder
-- other: read; the gateway through which the API opens a tunnel
SELECT l.name AS gateway_id, l.server, l.advertise_url, l.internal_url
  FROM node_sessions s JOIN leases l ON l.name = s.gateway_id
 WHERE s.node_id = :node_id AND s.disconnected_at IS NULL AND l.retired_at IS NULL AND l.expires_at > compute_now();

-- name: leases.held
-- other: read; the number of nodes whose session belongs to a gateway, and the first names
SELECT count(*) AS nodes, coalesce((array_agg(node_id ORDER BY node_id))[1:(:names_max::int)], '{}') AS names
  FROM node_sessions
 WHERE gateway_id = ANY (:gateway_ids::text[]);

-- name: leases.arrivals
-- other: read; where the nodes are that a gateway held when it was asked to drain, except those that may not connect.
-- A node whose session still names a dead process of the server is missing
WITH drained AS (
  SELECT s.node_id, coalesce(s.gateway_id <> ALL (:gateway_ids::text[]), false) AS arrived,
         :learns::text = ANY (s.capabilities) AS learns
    FROM node_sessions s JOIN nodes n ON n.node_id = s.node_id
   WHERE s.node_id IN (SELECT unnest(drained_nodes) FROM leases WHERE name = ANY (:gateway_ids::text[]))
     AND (coalesce(s.gateway_id, '') <> ALL (:gateway_ids) OR s.gateway_id = ANY (:dead::text[]))
     AND n.revoked_at IS NULL AND n.quarantined_at IS NULL
     AND (n.locked_at IS NULL OR n.locked_until <= compute_now()) AND (n.role <> 'ramdisk' OR n.state = 'connected'))
SELECT count(*) FILTER (WHERE arrived) AS arrived, count(*) FILTER (WHERE NOT arrived) AS missing,
       coalesce((array_agg(node_id ORDER BY node_id) FILTER (WHERE NOT arrived))[1:(:names_max::int)], '{}') AS names,
       coalesce((array_agg(node_id ORDER BY node_id) FILTER (WHERE NOT arrived AND NOT learns))[1:(:names_max::int)], '{}')
         AS old_daemons
  FROM drained;

-- name: leases.delete_retired
-- other: retention
WITH locked AS (
  SELECT name FROM leases WHERE retired_at < compute_now() - ms(:retired_for_ms) ORDER BY name FOR UPDATE)
DELETE FROM leases l USING locked WHERE l.name = locked.name
RETURNING l.name;

-- name: leases.connections_max
-- other: read; the connections that this role may have, which bound the number of gateway processes
SELECT least(current_setting('max_connections')::int, nullif(r.rolconnlimit, -1), nullif(d.datconnlimit, -1)) AS allowed
  FROM pg_roles r, pg_database d WHERE r.rolname = session_user AND d.datname = current_database();
