-- The requests that move machines' switch ports.

-- name: port_profiles.get_many
-- other: read
SELECT name, to_boot::text AS to_boot, to_tenant::text AS to_tenant FROM port_profiles WHERE name = ANY (:names::text[]);

-- name: port_profiles.page
-- other: read
SELECT name, to_boot::text AS to_boot, to_tenant::text AS to_tenant
  FROM port_profiles WHERE name > :after ORDER BY name LIMIT :page_size;

-- name: port_profiles.put
-- other: under machines.lock
INSERT INTO port_profiles (name, to_boot, to_tenant, updated_by)
VALUES (:name, :to_boot::text::jsonb, :to_tenant::text::jsonb, :updated_by)
ON CONFLICT (name) DO UPDATE
   SET to_boot = excluded.to_boot, to_tenant = excluded.to_tenant, updated_at = compute_now(),
       updated_by = excluded.updated_by;

-- name: port_profiles.delete
-- other: under machines.lock
DELETE FROM port_profiles WHERE name = :name;

-- name: port_profiles.users
-- other: under machines.lock
SELECT name FROM machines WHERE port_profile = :name ORDER BY name LIMIT :limit;

-- name: port_profiles.rented
-- other: under machines.lock
SELECT DISTINCT tenant, site, variables::text FROM machines WHERE port_profile = :name AND tenant <> '';
