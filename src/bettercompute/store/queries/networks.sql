-- Networks and their addresses. Addresses are found by range, not by their network's name: a restored database may have
-- forgotten the network, and an operator may add it again under another name.

-- name: networks.lock_all
-- other: one network is added at a time, so that no two overlap; leases go on meanwhile
LOCK TABLE networks IN SHARE ROW EXCLUSIVE MODE;

-- name: networks.lock
-- other: leases of one network take turns, and its removal waits for them
SELECT name, ranges, nat, public_ipv6, selector, nameservers, reverse_dns, old_gateways, reserved FROM networks
 WHERE name = :name FOR NO KEY UPDATE;

-- name: networks.get
-- other: read
SELECT name, ranges, nat, public_ipv6, selector, nameservers, reverse_dns, old_gateways, reserved FROM networks
 WHERE name = ANY (:names::text[]);

-- name: networks.page
-- other: read
SELECT name, ranges, nat, public_ipv6, selector, nameservers, reverse_dns, old_gateways, reserved FROM networks
 WHERE name > :after ORDER BY name LIMIT :page_size;

-- name: networks.insert
-- other: an operator's request, under networks.lock_all
INSERT INTO networks (name, ranges, nat, public_ipv6, selector, nameservers, reverse_dns, old_gateways, reserved,
                      created_by)
VALUES (:name, :ranges::text[], :nat, :public_ipv6, :selector, :nameservers::text[], :reverse_dns,
        :old_gateways::text[], :reserved::text[], :created_by);

-- name: networks.update
-- other: an operator's request, under networks.lock_all and networks.lock
WITH forgotten AS (
  DELETE FROM addresses a USING unnest(:firsts::cidr[], :lasts::cidr[]) AS span (first, last)
   WHERE a.address BETWEEN span.first AND span.last AND (a.instance_id IS NULL OR a.instance_id = :shared))
UPDATE networks SET ranges = :ranges::text[], nameservers = :nameservers::text[], reverse_dns = :reverse_dns,
       old_gateways = :old_gateways::text[], reserved = :reserved::text[]
 WHERE name = :name;

-- name: networks.delete
-- other: an operator's request, under networks.lock
WITH forgotten AS (
  DELETE FROM addresses a USING unnest(:firsts::cidr[], :lasts::cidr[]) AS span (first, last)
   WHERE a.address BETWEEN span.first AND span.last AND (a.instance_id IS NULL OR a.instance_id = :shared))
DELETE FROM networks WHERE name = :name;

-- name: networks.highest
-- other: read; the highest address of each range that was ever leased in turn
SELECT (SELECT a.address FROM addresses a WHERE a.address BETWEEN span.first AND span.last AND NOT a.chosen
         ORDER BY a.address DESC LIMIT 1) AS highest
  FROM unnest(:firsts::cidr[], :lasts::cidr[]) WITH ORDINALITY AS span (first, last, position)
 ORDER BY span.position;

-- name: networks.chosen
-- other: read under networks.lock; a blocked address is passed over like one that was taken out of turn
SELECT address FROM addresses WHERE chosen AND address BETWEEN :first::cidr AND :last::cidr
UNION ALL
SELECT prefix FROM address_blocks WHERE prefix BETWEEN :first::cidr AND :last::cidr;

-- name: networks.used
-- other: read; how many addresses of each range are leased
SELECT (SELECT count(*) FROM addresses a
         WHERE a.address BETWEEN span.first AND span.last AND a.instance_id <> :shared) AS used
  FROM unnest(:firsts::cidr[], :lasts::cidr[]) WITH ORDINALITY AS span (first, last, position)
 ORDER BY span.position;

-- name: networks.blocked
-- other: read; how many addresses of each range would be free without their null routes
SELECT (SELECT count(*) FROM address_blocks b
         WHERE b.prefix BETWEEN span.first AND span.last
           AND (SELECT a.instance_id FROM addresses a WHERE a.address = b.prefix) IS NULL) AS blocked
  FROM unnest(:firsts::cidr[], :lasts::cidr[]) WITH ORDINALITY AS span (first, last, position)
 ORDER BY span.position;

-- name: networks.longest_free
-- other: read under networks.lock; an address rests until DNS servers and caches have dropped its PTR name
SELECT oldest.address
  FROM unnest(:firsts::cidr[], :lasts::cidr[]) AS span (first, last)
 CROSS JOIN LATERAL (
       SELECT a.address, a.changed_at FROM addresses a
        WHERE a.instance_id IS NULL AND a.address BETWEEN span.first AND span.last
          AND masklen(a.address) = masklen(span.first)
          AND NOT (a.was_named AND a.changed_at > compute_now() - interval '2 minutes')
          AND (:with_edges OR host(a.address) !~ '[.](0|255)$')
          AND NOT EXISTS (SELECT FROM address_blocks b WHERE b.prefix = a.address)
        ORDER BY a.changed_at, a.address LIMIT 1) oldest
 ORDER BY oldest.changed_at, oldest.address LIMIT 1;

-- name: networks.last_released_by
-- other: read under networks.lock; it need not rest, because a PTR name that caches still have is this owner's
SELECT newest.address
  FROM unnest(:firsts::cidr[], :lasts::cidr[]) AS span (first, last)
 CROSS JOIN LATERAL (
       SELECT a.address, a.changed_at FROM addresses a
        WHERE a.instance_id IS NULL AND a.released_by = :owner AND a.address BETWEEN span.first AND span.last
          AND masklen(a.address) = masklen(span.first)
          AND NOT EXISTS (SELECT FROM address_blocks b WHERE b.prefix = a.address)
        ORDER BY a.changed_at DESC, a.address LIMIT 1) newest
 ORDER BY newest.changed_at DESC, newest.address LIMIT 1;

-- name: networks.known
-- other: read under networks.lock; how many addresses between two were ever leased, or are blocked
SELECT count(DISTINCT address) AS known
  FROM (SELECT address FROM addresses UNION ALL SELECT prefix FROM address_blocks) AS unavailable
 WHERE address BETWEEN :first::cidr AND :last::cidr AND masklen(address) = masklen(:first::cidr)
   AND (:with_edges OR host(address) !~ '[.](0|255)$');

-- name: networks.take
-- other: an address has one holder, even if two transactions have chosen it
INSERT INTO addresses AS a (address, network, instance_id, chosen) VALUES (:address::cidr, :network, :instance_id, :chosen)
ON CONFLICT (address) DO UPDATE
   SET network = excluded.network, instance_id = excluded.instance_id, changed_at = compute_now(), released_by = NULL
 WHERE a.instance_id IS NULL OR a.instance_id = excluded.instance_id
RETURNING address;

-- name: networks.holders
-- other: read; who has each of these leases, and which of them rest as in networks.longest_free
SELECT address, instance_id FROM addresses
 WHERE address = ANY (:addresses::cidr[])
   AND (instance_id IS NOT NULL OR was_named AND changed_at > compute_now() - interval '2 minutes');

-- name: networks.unshare
-- other: under networks.lock; a prefix can be leased whole again when none of its single addresses is leased or blocked
DELETE FROM addresses
 WHERE address = :prefix::cidr AND instance_id = :shared
   AND NOT EXISTS (SELECT FROM addresses a
                    WHERE a.address > :prefix::cidr AND a.address <= :last::cidr AND a.instance_id <> :shared)
   AND NOT EXISTS (SELECT FROM address_blocks b WHERE b.prefix > :prefix::cidr AND b.prefix <= :last::cidr);

-- name: networks.instance_ids
-- other: read when a network's old gateways are set; floating addresses and other holders match no instance
SELECT DISTINCT a.instance_id
  FROM unnest(:firsts::cidr[], :lasts::cidr[]) AS span (first, last)
 CROSS JOIN LATERAL (
       SELECT instance_id FROM addresses WHERE address BETWEEN span.first AND span.last AND instance_id IS NOT NULL
       OFFSET 0) a
 ORDER BY a.instance_id;

-- name: networks.held
-- other: read under the host's lock
SELECT instance_id, address FROM addresses WHERE instance_id = ANY (:instance_ids::text[]);

-- name: networks.take_used
-- other: in the transaction that has released them; the allocation's host has not signed that it has let go
UPDATE addresses SET instance_id = :instance_id
 WHERE instance_id IS NULL AND address = ANY (ARRAY (
         SELECT prefix FROM address_uses WHERE allocation_id = :allocation_id AND until IS NULL AND port = 0));

-- name: networks.release_others
-- other: after the host has signed that it has carried out the entry with the kept addresses
UPDATE addresses SET instance_id = NULL, changed_at = compute_now()
 WHERE instance_id = :instance_id AND address <> ALL (:kept::cidr[])
RETURNING address;

-- name: networks.release
-- other: after the host has signed that the instance is gone
UPDATE addresses SET instance_id = NULL, changed_at = compute_now(), released_by = :released_by
 WHERE instance_id = :instance_id;
