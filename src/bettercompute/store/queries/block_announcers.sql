-- The hosts that announce null routes whether or not an instance has the address.

-- name: block_announcers.subjects
-- other: read; the addresses that need announcers or have some. Null stands for all addresses
-- An address that was never leased may be a router's, and that of an unfinished import is still its source's.
SELECT found.prefix, coalesce(a.network, '') AS network
  FROM (SELECT prefix, false AS is_announced FROM address_blocks UNION SELECT prefix, true FROM block_announcers) found
  LEFT JOIN LATERAL (SELECT network, instance_id FROM addresses WHERE address = found.prefix OFFSET 0) a ON true
 WHERE (:prefixes::cidr[] IS NULL OR found.prefix = ANY (:prefixes::cidr[]))
   AND (found.is_announced
        OR a.network IS NOT NULL
           AND (SELECT i.state FROM instances i WHERE i.instance_id = a.instance_id) IS DISTINCT FROM 'importing')
 ORDER BY found.prefix;

-- name: block_announcers.of_prefixes
-- other: read
SELECT prefix, node_id, block, confirmed FROM block_announcers WHERE prefix = ANY (:prefixes::cidr[]) ORDER BY node_id;

-- name: block_announcers.of_host
-- other: read under the host's lock
SELECT prefix, node_id, block, confirmed FROM block_announcers WHERE node_id = :node_id ORDER BY prefix;

-- name: block_announcers.candidates
-- other: read while an address is blocked; the matching hosts that have reported in their present session
SELECT c.node_id, c.room, (SELECT count(*) FROM block_announcers a WHERE a.node_id = c.node_id) AS routes
  FROM capacity c
 CROSS JOIN LATERAL (
       SELECT FROM nodes n JOIN node_sessions s USING (node_id)
        WHERE n.node_id = c.node_id AND n.state = 'connected' AND s.session_id = c.reported_session_id
          AND n.quarantined_at IS NULL AND NOT n.tenant_controlled AND {selector_matches}
       OFFSET 0) suited
 WHERE :node_ids::text[] IS NULL OR c.node_id = ANY (:node_ids::text[]);

-- name: block_announcers.put
-- other: under the host's lock
INSERT INTO block_announcers (prefix, node_id, block)
SELECT prefix, :node_id, block FROM unnest(:prefixes::cidr[], :blocks::bytea[]) AS wanted (prefix, block)
ON CONFLICT (node_id, prefix) DO UPDATE SET block = excluded.block;

-- name: block_announcers.confirm
-- other: under the host's lock, from its report
WITH withdrawn AS (
  DELETE FROM block_announcers WHERE node_id = :node_id AND block IS NULL AND prefix <> ALL (:prefixes::cidr[]))
UPDATE block_announcers SET confirmed = NOT confirmed
 WHERE node_id = :node_id AND block IS NOT NULL AND confirmed <> (prefix = ANY (:prefixes::cidr[]));
