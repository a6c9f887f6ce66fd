-- Customers and what they hold.

-- name: customers.insert
-- other: the index of names in any case decides between two requests
INSERT INTO customers (name, reference, state_by, plans, quotas, lists_region)
VALUES (:name, :reference, :added_by, :plans::text[], :quotas::text::jsonb, false)
ON CONFLICT DO NOTHING RETURNING name;

-- name: customers.find
-- other: read
SELECT name, state, to_ms(state_since) AS state_since_ms, state_by, why, unsettled, plans, quotas::text AS quotas,
       booking_limits::text AS booking_limits, to_ms(created_at) AS created_at_ms, reference, title, lists_region,
       kept_region, spending_limit, suspend_at_limit, spending_percent, spending_month, shop_client, shop_suspender,
       shop_terminated
  FROM customers WHERE lower(name) = lower(:name::text COLLATE "C");

-- name: customers.lock
-- other: one customer's requests take turns; taken before any host's lock
SELECT name, state, to_ms(state_since) AS state_since_ms, state_by, why, unsettled, plans, quotas::text AS quotas,
       booking_limits::text AS booking_limits, to_ms(created_at) AS created_at_ms, reference, title, lists_region,
       kept_region, spending_limit, suspend_at_limit, spending_percent, spending_month, shop_client, shop_suspender,
       shop_terminated
  FROM customers WHERE lower(name) = lower(:name::text COLLATE "C") FOR NO KEY UPDATE;

-- name: customers.page
-- other: read
SELECT name, state, to_ms(state_since) AS state_since_ms, state_by, why, unsettled, plans, quotas::text AS quotas,
       booking_limits::text AS booking_limits, to_ms(created_at) AS created_at_ms, reference, title, lists_region,
       kept_region, spending_limit, suspend_at_limit, spending_percent, spending_month, shop_client, shop_suspender,
       shop_terminated
  FROM customers WHERE name > :after AND name >= :prefix AND starts_with(name, :prefix) AND state <> 'removed'
   AND (strpos(lower(name), lower(:search::text COLLATE "C")) > 0 OR strpos(lower(title), lower(:search::text)) > 0)
   AND (cardinality(:names::text[]) = 0 OR name = ANY(:names::text[]))
 ORDER BY name LIMIT :page_size;

-- name: customers.set_terms
-- other: under the row's lock
UPDATE customers SET plans = :plans::text[], quotas = :quotas::text::jsonb WHERE name = :name;

-- name: customers.set_title
-- other: under the row's lock
UPDATE customers SET title = :title WHERE name = :name;

-- name: customers.set_shop_facts
-- other: under the row's lock
UPDATE customers SET shop_client = :client, shop_suspender = :suspender, shop_terminated = :terminated
 WHERE name = :name;

-- name: customers.set_booking_limits
-- other: under the row's lock
UPDATE customers SET booking_limits = :limits::text::jsonb WHERE name = :name;

-- name: customers.set_spending_limit
-- other: under the row's lock
UPDATE customers SET spending_limit = :spending_limit, suspend_at_limit = :suspend_at_limit WHERE name = :name;

-- name: customers.set_spending
-- other: under the ledger's lock and the row's
UPDATE customers SET spending_percent = :percent, spending_month = :month, spending_due_at = at_ms(:due_at_ms)
 WHERE name = :name;

-- name: customers.spending_due
-- other: read by the controller
SELECT name FROM customers WHERE spending_due_at <= compute_now() ORDER BY spending_due_at LIMIT :page_size;

-- name: customers.self_service_terms
-- other: read by `doctor`; customers who have the same terms are judged once
SELECT min(c.name) AS name, count(*) AS customers, c.plans, c.quotas::text AS quotas,
       c.booking_limits::text AS booking_limits
  FROM customers c
 WHERE c.state = 'active'
   AND EXISTS (SELECT FROM api_tokens t
                WHERE t.label_scope ->> 'bc.dev/owner' = c.name::text COLLATE "default" AND t.self_service
                  AND t.role <> 'viewer' AND t.revoked_at IS NULL AND coalesce(t.expires_at > compute_now(), true))
 GROUP BY c.plans, c.quotas, c.booking_limits,
          c.name ^@ ANY (ARRAY (SELECT customer_prefix FROM api_tokens WHERE customer_prefix IS NOT NULL))
 ORDER BY 1;

-- name: customers.set_state
-- other: under the row's lock
UPDATE customers SET state = :state, state_by = :changed_by, why = :why, unsettled = :state <> 'removed',
                     state_since = CASE WHEN state = :state THEN state_since ELSE compute_now() END
 WHERE name = :name;

-- name: customers.settle
-- other: under the row's lock
UPDATE customers SET unsettled = false WHERE name = :name;

-- name: customers.unsettled
-- other: read by the controller
SELECT name FROM customers WHERE unsettled ORDER BY name LIMIT :page_size;

-- name: customers.out_of_step
-- other: read under the row's lock; a guest cannot be started during its move, so those that move come last
SELECT i.instance_id,
       EXISTS (SELECT FROM workflows w
                WHERE w.subject = 'instance/' || i.instance_id AND w.rollout_id IS NULL AND w.ended_at IS NULL
                  AND w.type = 'move') AS is_moving
  FROM instances i
 WHERE i.owner = :name AND i.state <> 'deleted' AND i.part_of IS NULL
   AND i.state NOT IN ('deleting', 'importing')
   AND i.suspension = CASE WHEN :suspended::boolean THEN '' ELSE 'with-owner' END
 ORDER BY is_moving, i.instance_id LIMIT :page_size;

-- name: customers.not_off
-- other: read; the guests of which no host has signed that they are off
SELECT c.customer, its.* FROM unnest(:names::text[]) AS c (customer) CROSS JOIN LATERAL (
  SELECT name FROM instances
   WHERE owner = c.customer AND state <> 'deleted' AND part_of IS NULL AND state NOT IN ('stopped', 'off', 'lost', 'importing')
   ORDER BY name LIMIT :page_size) its;

-- name: customers.held_by_instances
-- other: read under the row's lock; with the volumes that outlive instances, which no instance counts
SELECT c.customer, its.* FROM unnest(:names::text[]) AS c (customer) CROSS JOIN LATERAL (
  SELECT sum(held_instances) AS instances, sum(held_vcpus) AS vcpus, sum(held_memory_bytes) AS memory_bytes,
         sum(held_addresses) AS addresses, sum(held_gpus) AS gpus, sum(held_snapshots) AS snapshots,
         coalesce(sum(held_disk_bytes), 0) + (SELECT coalesce(sum(size_bytes), 0) FROM pool_disks
                                               WHERE owner = c.customer AND volume_name <> '' AND NOT deleted) AS disk_bytes
    FROM instances WHERE owner = c.customer AND state <> 'deleted' AND part_of IS NULL) its;

-- name: customers.booked_gpus
-- other: read under the row's lock; a repair's old node counts no more
SELECT c.customer, its.* FROM unnest(:names::text[]) AS c (customer) CROSS JOIN LATERAL (
  SELECT count(*) AS gpus
    FROM bookings b JOIN allocations a USING (booking_id) JOIN allocation_devices d USING (allocation_id)
   WHERE b.owner = c.customer AND b.state <> 'ended' AND a.state <> 'ended' AND a.replaced_by IS NULL) its;

-- name: customers.backups
-- other: read under the row's lock; the manual ones that are not exempt, beyond what each instance's order includes
SELECT c.customer, its.* FROM unnest(:names::text[]) AS c (customer) CROSS JOIN LATERAL (
  SELECT sum(greatest(n.made - coalesce((SELECT i.included_backups FROM instances i
                                          WHERE i.instance_id = n.instance_id AND i.owner = c.customer), 0), 0)) AS backups
    FROM (SELECT instance_id, count(*) AS made FROM (
            SELECT backup_of AS instance_id FROM images
             WHERE owner = c.customer AND owner <> '' AND backup_of IS NOT NULL
               AND NOT starts_with(created_by, 'backup-plan/') AND NOT quota_exempt
            UNION ALL
            SELECT i.instance_id FROM instances i JOIN workflows w ON w.subject = 'instance/' || i.instance_id
             WHERE :with_running::boolean AND i.owner = c.customer AND i.state <> 'deleted' AND i.part_of IS NULL
               AND w.rollout_id IS NULL AND w.ended_at IS NULL AND w.type = 'backup'
               AND NOT w.data ? 'plan' AND NOT w.data ? 'quota_exempt'
          ) asked GROUP BY instance_id) n) its;

-- name: customers.networking
-- other: read under the row's lock; an address or a port counts until no host has it any more, but no ordered address does
SELECT c.customer,
       (SELECT count(*) FROM private_networks WHERE owner = c.customer) AS networks,
       f.floating, f.addresses,
       (SELECT count(*) FROM address_uses WHERE owner = c.customer AND until IS NULL AND port > 0) AS ports
  FROM unnest(:names::text[]) AS c (customer),
       LATERAL (SELECT count(*) AS floating, count(*) FILTER (WHERE family(prefix) = 4) AS addresses
                  FROM floating_addresses WHERE owner = c.customer AND name !~ '^order-[0-9a-f]{12}$') f;

-- name: customers.belongings
-- other: read
SELECT c.customer,
       (SELECT count(*) FROM instances WHERE owner = c.customer AND state <> 'deleted' AND part_of IS NULL) AS instances,
       (SELECT count(*) FROM bookings WHERE owner = c.customer AND (state <> 'ended' OR ends_at > compute_now())) AS bookings,
       (SELECT count(*) FROM images WHERE owner = c.customer AND owner <> '' AND backup_of IS NOT NULL) AS backups,
       (SELECT count(*) FROM images WHERE owner = c.customer AND owner <> '' AND backup_of IS NULL) AS images,
       (SELECT count(*) FROM machines WHERE tenant = c.customer AND tenant <> '') AS machines,
       (SELECT count(*) FROM private_networks WHERE owner = c.customer) AS networks,
       (SELECT count(*) FROM floating_addresses WHERE owner = c.customer) AS addresses,
       (SELECT count(*) FROM pool_disks WHERE owner = c.customer AND volume_name <> '' AND NOT deleted) AS volumes
  FROM unnest(:names::text[]) AS c (customer);

-- name: customers.live_instances
-- other: read under the row's lock
SELECT instance_id FROM instances
 WHERE owner = :name AND state <> 'deleted' AND part_of IS NULL AND state <> 'deleting' ORDER BY instance_id;

-- name: customers.live_bookings
-- other: read under the row's lock; one whose host was declared lost is `ended`, but returns with its host
SELECT booking_id FROM bookings WHERE owner = :name AND ends_at > compute_now()
 ORDER BY booking_id LIMIT :page_size;

-- name: customers.expire_backups
-- other: under the row's lock, at a termination; of two dates the later one stays, because an expiry cannot be undone
INSERT INTO backup_expiries (instance_id, expires_at, of_account)
SELECT instance_id, compute_now() + make_interval(days => :days::integer), true
  FROM instances WHERE owner = :name AND part_of IS NULL
ON CONFLICT (instance_id) DO UPDATE SET expires_at = greatest(backup_expiries.expires_at, excluded.expires_at);

-- name: customers.was_counted
-- other: read; whether the ledger has anything of an owner or may get it, or a deleted instance is still listed
SELECT EXISTS (SELECT FROM ledger_lines WHERE owner = :name)
       OR EXISTS (SELECT FROM intervals WHERE owner = :name AND NOT settled)
       OR EXISTS (SELECT FROM instances WHERE owner = :name)
       OR EXISTS (SELECT FROM bookings WHERE owner = :name) AS was_counted;

-- name: customers.delete
-- other: under the row's lock
DELETE FROM customers WHERE name = :name;

-- name: customers.disown_tokens
-- other: with the row's deletion; no owner's name has a space, so the next customer of this name finds none of them
UPDATE api_tokens SET label_scope = jsonb_build_object('bc.dev/owner', :name::text || ' (removed)')
 WHERE label_scope ->> 'bc.dev/owner' = :name::text;

-- name: customers.spellings
-- other: read when an admin adds a customer; the owners without a record whose names differ at most by case
SELECT owner::text COLLATE "C" AS owner FROM instances WHERE state <> 'deleted' AND lower(owner) = lower(:name::text)
UNION SELECT owner FROM bookings WHERE state <> 'ended' AND lower(owner) = lower(:name::text)
UNION SELECT owner FROM private_networks WHERE lower(owner) = lower(:name::text)
UNION SELECT owner FROM floating_addresses WHERE lower(owner) = lower(:name::text)
UNION SELECT owner FROM pool_disks WHERE volume_name <> '' AND NOT deleted AND lower(owner) = lower(:name::text)
UNION SELECT owner FROM images WHERE owner <> '' AND lower(owner) = lower(:name::text)
UNION SELECT owner FROM ssh_keys WHERE lower(owner) = lower(:name::text)
UNION SELECT tenant FROM machines WHERE lower(tenant) = lower(:name::text)
UNION SELECT label_scope ->> 'bc.dev/owner' FROM api_tokens
       WHERE revoked_at IS NULL AND lower(label_scope ->> 'bc.dev/owner') = lower(:name::text)
ORDER BY owner;

-- name: customers.standing
-- other: read for each request of a customer's token
SELECT t.self_service, EXISTS (SELECT FROM customers c WHERE c.name = :name AND c.state <> 'active') AS suspended
  FROM api_tokens t WHERE t.token_id = :token_id;

-- name: customers.drop_plan
-- other: with the plan's removal
WITH locked AS MATERIALIZED (
  SELECT name FROM customers WHERE :plan::text = ANY (plans) ORDER BY name FOR NO KEY UPDATE)
UPDATE customers c SET plans = array_remove(c.plans, :plan::text) FROM locked WHERE c.name = locked.name;

-- name: customers.set_region
-- other: at the start of an API; all parts see the former name
WITH stored AS (
  INSERT INTO openstack_region (name) VALUES (:region) ON CONFLICT (only_row) DO UPDATE SET name = excluded.name
), locked AS MATERIALIZED (
  SELECT c.name, former.name AS region FROM customers c, openstack_region former
   WHERE former.name <> :region AND c.kept_region = '' ORDER BY c.name FOR NO KEY UPDATE OF c)
UPDATE customers c SET kept_region = locked.region FROM locked WHERE c.name = locked.name;
