-- Private networks, their members, and the hosts that carry them.

-- name: private_networks.insert
-- other: a request; no row if the name or the number is taken
INSERT INTO private_networks (network_id, owner, name, range, number, mtu, filtered, created_by, title, labels)
VALUES (:network_id, :owner, :name, :range::text::cidr, :number, :mtu, :filtered, :created_by, :title,
        :labels::text::jsonb)
ON CONFLICT DO NOTHING
RETURNING network_id;

-- name: private_networks.named
-- other: read; two rows tell that several owners have the name
SELECT network_id, owner, name, range::text AS range, first_reserved, number, mtu, filtered, title, labels::text,
       nameservers, allocation_pools, further_subnets::text, gateways::text
  FROM private_networks
 WHERE name = :name AND (:owner::text IS NULL OR owner = :owner) ORDER BY owner LIMIT 2;

-- name: private_networks.page
-- other: read
SELECT network_id, owner, name, range::text AS range, first_reserved, number, mtu, filtered, title, labels::text,
       nameservers, allocation_pools, further_subnets::text, gateways::text
  FROM private_networks
 WHERE network_id > :after AND (:owner::text IS NULL OR owner = :owner) ORDER BY network_id LIMIT :page_size;

-- name: private_networks.smallest_link_mtu
-- other: read for a new network
SELECT min(link_mtu) AS mtu FROM capacity WHERE enabled;

-- name: private_networks.host_room
-- other: read under the host's lock
SELECT room FROM capacity WHERE node_id = :node_id AND room IS NOT NULL;

-- name: private_networks.lock
-- other: joins take turns, and a removal waits for them
SELECT network_id FROM private_networks WHERE network_id = ANY (:network_ids::text[])
 ORDER BY network_id FOR NO KEY UPDATE;

-- name: private_networks.hold
-- other: the same lock, for a request that needs the row as it is then
SELECT network_id, owner, name, range::text AS range, first_reserved, number, mtu, filtered, title, labels::text,
       nameservers, allocation_pools, further_subnets::text, gateways::text
  FROM private_networks
 WHERE network_id = :network_id FOR NO KEY UPDATE;

-- name: private_networks.set_range
-- other: a request, under the lock
UPDATE private_networks
   SET range = :range::text::cidr, first_reserved = :first_reserved, nameservers = :nameservers::text[],
       allocation_pools = :allocation_pools::text[], further_subnets = :further_subnets::text::jsonb,
       gateways = :gateways::text::jsonb
 WHERE network_id = :network_id;

-- name: private_networks.set_labels
-- other: a request, under the lock
UPDATE private_networks SET title = :title, labels = :labels::text::jsonb WHERE network_id = :network_id;

-- name: private_networks.delete
-- other: a request, under the lock
DELETE FROM private_networks WHERE network_id = :network_id;

-- name: private_networks.count_members
-- other: read
SELECT network_id, count(*) AS members FROM private_members WHERE network_id = ANY (:network_ids::text[])
 GROUP BY network_id;

-- name: private_networks.members
-- other: read
SELECT m.instance_id, host(m.address) AS address, coalesce(i.name, '') AS name
  FROM private_members m LEFT JOIN instances i ON i.instance_id = m.instance_id
 WHERE m.network_id = :network_id ORDER BY m.address;

-- name: private_networks.member_hosts
-- other: read under the lock; also the hosts that members are moving to
SELECT DISTINCT a.node_id
  FROM private_members m
  JOIN LATERAL (SELECT allocation_id FROM instances WHERE instance_id = m.instance_id
                UNION ALL SELECT allocation_id FROM instances WHERE part_of = m.instance_id) i ON true
  JOIN allocations a ON a.allocation_id = i.allocation_id
 WHERE m.network_id = :network_id;

-- name: private_networks.join
-- other: a request, under the lock
INSERT INTO private_members (network_id, address, instance_id) VALUES (:network_id, :address::text::inet, :instance_id);

-- name: private_networks.leave
-- other: under the lock of the instance's host; NULL stands for all its networks
WITH claims AS (
  DELETE FROM private_claims WHERE instance_id = :instance_id AND network_id = coalesce(:network_id, network_id))
DELETE FROM private_members WHERE instance_id = :instance_id AND network_id = coalesce(:network_id, network_id);

-- name: private_networks.claim
-- other: under the lock of the instance's host
INSERT INTO private_claims (instance_id, network_id, address)
SELECT :instance_id, :network_id, :address::text::inet
 WHERE NOT EXISTS (SELECT FROM private_members
                    WHERE instance_id = :instance_id AND network_id = :network_id
                      AND host(address) = host(:address::text::inet))
ON CONFLICT (instance_id, network_id) DO UPDATE SET address = excluded.address;

-- name: private_networks.claims
-- other: read; the table is empty except after a restore
SELECT c.network_id, c.instance_id, host(c.address) AS address,
       EXISTS (SELECT FROM private_networks n
                WHERE n.network_id = c.network_id
                  AND (n.range = network(c.address)
                       OR n.further_subnets @> jsonb_build_array(jsonb_build_object('range', network(c.address)))))
         AS is_range_known
  FROM private_claims c
 WHERE c.network_id = coalesce(:network_id, c.network_id)
   AND (SELECT i.owner = coalesce(:owner, i.owner) AND i.state <> 'deleted' AND i.part_of IS NULL
          FROM instances i WHERE i.instance_id = c.instance_id)
 ORDER BY c.network_id, c.instance_id;

-- name: private_networks.admitted
-- other: read under the host's lock; both allocations of an instance that moves are admitted
SELECT n.network_id, n.number, array_agg(i.allocation_id ORDER BY i.allocation_id) AS allocation_ids
  FROM instances i
  JOIN private_members m ON m.instance_id = coalesce(i.part_of, i.instance_id)
  JOIN private_networks n ON n.network_id = m.network_id
 WHERE i.allocation_id = ANY (:allocation_ids::text[])
 GROUP BY n.network_id ORDER BY n.network_id;

-- name: private_networks.set_host
-- other: under the host's lock, or at its revocation
WITH gone AS (
  DELETE FROM private_hosts WHERE node_id = :node_id AND network_id <> ALL (:network_ids::text[]) RETURNING network_id
), put AS (
  INSERT INTO private_hosts AS h (network_id, node_id, link)
  SELECT wanted.network_id, n.node_id, :link FROM unnest(:network_ids::text[]) AS wanted (network_id), nodes n
   WHERE n.node_id = :node_id AND n.revoked_at IS NULL
  ON CONFLICT (network_id, node_id) DO UPDATE SET link = excluded.link WHERE h.link <> excluded.link
  RETURNING network_id)
INSERT INTO private_news (network_id) SELECT network_id FROM gone UNION SELECT network_id FROM put;

-- name: private_networks.hosts
-- other: read
SELECT h.network_id, h.node_id, h.link
  FROM private_hosts h JOIN nodes n ON n.node_id = h.node_id AND n.revoked_at IS NULL
 WHERE h.network_id = ANY (:network_ids::text[]) ORDER BY h.node_id, h.network_id;

-- name: private_networks.has_news
-- other: read by the controller
SELECT position FROM private_news LIMIT 1;

-- name: private_networks.take_news
-- other: the controller, in the transaction that marks the hosts
DELETE FROM private_news
 WHERE position = ANY (ARRAY (SELECT position FROM private_news ORDER BY position LIMIT :page_size FOR UPDATE SKIP LOCKED))
RETURNING network_id;
