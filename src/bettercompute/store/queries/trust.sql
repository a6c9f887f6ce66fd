-- The installation's keys with their stage in a rotation, and all published trust bundles.

-- name: trust.current
-- other: read
SELECT version, content_sha256, signed_bundle, to_ms(created_at) AS created_at_ms
  FROM trust_bundles ORDER BY version DESC LIMIT 1;

-- name: trust.bundle_at_last_join
-- other: read at a start with another trust domain; no row if there is no node
SELECT signed_bundle FROM trust_bundles
 WHERE created_at <= (SELECT max(joined_at) FROM nodes) ORDER BY version DESC LIMIT 1;

-- name: trust.lock
-- other: serializes publishers without blocking readers
LOCK TABLE trust_bundles IN SHARE ROW EXCLUSIVE MODE;

-- name: trust.insert
-- other: under trust.lock
INSERT INTO trust_bundles (version, content_sha256, signed_bundle) VALUES (:version, :content_sha256, :signed_bundle);

-- name: trust.notify
-- other: a hint for the gateways
SELECT pg_notify(:channel, :payload);

-- name: trust.highest_held
-- other: read before publishing: after a restore, nodes may hold newer versions than the database knows
SELECT coalesce(max(s.trust_version), 0) AS version FROM node_sessions s WHERE s.trust_version <= :believed_max::bigint;

-- name: trust.keys
-- other: read; a handful of rows
SELECT purpose, key_sha256, public_der, companion_der, stage, first_version, to_ms(changed_at) AS changed_at_ms
  FROM trust_keys ORDER BY purpose, changed_at, key_sha256;

-- name: trust.key_in_use
-- other: read before signing
SELECT key_sha256 FROM trust_keys WHERE purpose = :purpose AND stage = 'current';

-- name: trust.put_key
-- other: a key is new or has another stage; under trust.lock
INSERT INTO trust_keys AS k (purpose, key_sha256, public_der, companion_der, stage, first_version, changed_by)
VALUES (:purpose, :key_sha256, :public_der, :companion_der, :stage, :first_version, :changed_by)
ON CONFLICT (purpose, key_sha256) DO UPDATE
SET stage = excluded.stage, changed_at = compute_now(), changed_by = excluded.changed_by;

-- name: trust.replace_certificate
-- other: a renewal; under trust.lock
UPDATE trust_keys SET public_der = :public_der WHERE purpose = :purpose AND key_sha256 = :key_sha256;

-- name: trust.listed_since
-- other: records the keys that this bundle version lists for the first time
UPDATE trust_keys SET first_version = :version
 WHERE first_version = 0 AND stage <> 'retired' AND purpose = ANY (:purposes::text[]);

-- name: trust.connected_behind
-- other: a step of a rotation: connected nodes that lack this bundle version, and their number; `of_excepted` chooses
-- between the excepted nodes and all others
SELECT s.node_id AS name, count(*) OVER () AS total FROM node_sessions s
 WHERE s.gateway_id IS NOT NULL AND s.trust_version < :version::bigint
   AND (s.node_id = ANY (:excepted::text[])) = :of_excepted::boolean
 ORDER BY s.node_id LIMIT :named_max;

-- name: trust.returning_behind
-- other: a step of a rotation: nodes that lack this bundle version and can still reconnect with their certificate
SELECT s.node_id AS name, count(*) OVER () AS total FROM node_sessions s
 WHERE s.trust_version < :version::bigint
   AND (s.node_id = ANY (:excepted::text[])) = :of_excepted::boolean AND EXISTS (
   SELECT FROM node_certs c WHERE c.node_id = s.node_id AND c.revoked_at IS NULL AND c.superseded_at IS NULL
     AND c.not_after > compute_now() - ms(:grace_ms::bigint))
   AND NOT EXISTS (SELECT FROM nodes n WHERE n.node_id = s.node_id AND n.role = 'ramdisk' AND n.state <> 'connected')
 ORDER BY s.node_id LIMIT :named_max;

-- name: trust.issued_before
-- other: a step of a rotation: nodes whose certificate was issued before a moment and is still valid, and connected
-- nodes whose certificate is missing in the database after a restore
SELECT old.node_id AS name, count(*) OVER () AS total FROM (
  SELECT c.node_id FROM node_certs c
   WHERE c.revoked_at IS NULL AND c.superseded_at IS NULL AND c.issued_at < at_ms(:moment_ms::bigint)
     AND c.not_after > compute_now() - ms(:grace_ms::bigint)
  UNION
  SELECT s.node_id FROM node_sessions s
   WHERE s.gateway_id IS NOT NULL AND NOT EXISTS (SELECT FROM node_certs c WHERE c.serial = s.cert_serial)) old
 WHERE (old.node_id = ANY (:excepted::text[])) = :of_excepted::boolean
   AND NOT EXISTS (SELECT FROM nodes n WHERE n.node_id = old.node_id AND n.role = 'ramdisk' AND n.state <> 'connected')
 ORDER BY old.node_id LIMIT :named_max;

-- name: trust.gateways_serving_under
-- other: a step of a rotation: live gateways with a certificate of one of these serving CAs; few rows
SELECT l.name, count(*) OVER () AS total FROM leases l
 WHERE l.retired_at IS NULL AND l.expires_at > compute_now() AND l.serving_ca_sha256 = ANY (:keys::text[])
 ORDER BY l.name LIMIT :named_max;

-- name: trust.gateways_serving_untrusted
-- other: read by doctor: live gateways with a certificate of none of these serving CAs; few rows
SELECT l.name, count(*) OVER () AS total FROM leases l
 WHERE l.retired_at IS NULL AND l.expires_at > compute_now() AND l.serving_ca_sha256 <> ALL (:keys::text[])
 ORDER BY l.name LIMIT :named_max;

-- name: trust.gateways_without_node_ca
-- other: a step of a rotation: live gateways that reported their node CAs without this one; few rows
SELECT l.name, count(*) OVER () AS total FROM leases l
 WHERE l.retired_at IS NULL AND l.expires_at > compute_now() AND NOT :key = ANY (l.node_cas_sha256)
 ORDER BY l.name LIMIT :named_max;

-- name: trust.tokens_before
-- other: a step of a rotation: valid join tokens made before a version was published, or before a moment
SELECT t.token_id AS name, count(*) OVER () AS total FROM join_tokens t
 WHERE t.used_at IS NULL AND t.revoked_at IS NULL AND t.expires_at > compute_now()
   AND t.created_at < coalesce((SELECT b.created_at FROM trust_bundles b WHERE b.version = :version::bigint),
                               at_ms(:moment_ms::bigint))
 ORDER BY t.token_id LIMIT :named_max;

-- name: trust.signed_under
-- other: a step of a rotation: open commands and specs that are signed under these roots
SELECT (SELECT count(*) FROM commands c WHERE c.signed_under = ANY (:keys::text[]) AND c.state IN (1, 2, 3, 4))
         AS open_commands,
       (SELECT count(*) FROM nodes n WHERE n.spec_signed_under = ANY (:keys::text[])) AS specs;

-- name: trust.specs_signed_under
-- other: read by the node_spec controller, which signs these specs again during a rotation
SELECT n.node_id FROM nodes n
 WHERE n.spec_signed_under = ANY (:keys::text[]) AND n.node_id > :after
 ORDER BY n.node_id LIMIT :page_size;

-- name: trust.holders
-- other: read; the number of nodes that hold each version
SELECT s.trust_version, count(*) FILTER (WHERE s.gateway_id IS NOT NULL) AS connected, count(*) AS nodes
  FROM node_sessions s
 WHERE NOT EXISTS (SELECT FROM nodes n WHERE n.node_id = s.node_id AND n.role = 'ramdisk' AND n.state <> 'connected')
 GROUP BY s.trust_version ORDER BY s.trust_version DESC LIMIT :versions_max;

-- name: trust.nodes
-- other: read for users, ordered by node id
SELECT s.node_id, s.trust_version, s.gateway_id IS NOT NULL AS connected, s.approver_set_epoch, s.approver_set_sha256
  FROM node_sessions s
 WHERE s.node_id > :after AND (:behind_only::boolean IS NOT TRUE OR s.trust_version < :version::bigint)
   AND (SELECT n.role <> 'ramdisk' OR n.state = 'connected' FROM nodes n WHERE n.node_id = s.node_id)
 ORDER BY s.node_id LIMIT :page_size;
