-- Plans and price lists. Every version stays, because the ledger needs it.

-- name: catalog.lock
-- other: changes of plans and prices take turns, and wait for a change of the plans that a customer may order
SELECT pg_advisory_xact_lock(hashtextextended('catalog', 1));

-- name: catalog.plans
-- other: read
SELECT name, version, terms::text AS terms FROM plans WHERE on_sale OR :with_former::boolean ORDER BY name, version;

-- name: catalog.plan_versions
-- other: read
SELECT name, version, terms::text AS terms FROM plans
 WHERE (name, version) IN (SELECT * FROM unnest(:names::text[], :versions::integer[]));

-- name: catalog.plan
-- other: read; without a version, the one that is on sale
SELECT name, version, terms::text AS terms FROM plans
 WHERE name = :name AND coalesce(version = :version::integer, on_sale);

-- name: catalog.withdraw_plan
-- other: under catalog.lock
UPDATE plans SET on_sale = false WHERE name = :name AND on_sale;

-- name: catalog.add_plan
-- other: under catalog.lock; after a restore it is at least the seconds since 2020, which no forgotten version has reached
INSERT INTO plans (name, version, terms)
SELECT :name::text,
       greatest(1, (SELECT max(version) + 1 FROM plans WHERE name = :name),
                (SELECT extract(epoch FROM lost_until - '2020-01-01Z')::integer FROM ledger_state),
                -- A failover marks no restore. A host could invent a number that leaves no later one.
                (SELECT max(plan_version) + 1 FROM intervals
                  WHERE NOT settled AND kind = 'instance' AND item = :name
                    AND plan_version < extract(epoch FROM compute_now() - '2020-01-01Z'))),
       :terms::text::jsonb
RETURNING version;

-- name: catalog.retitle_plan
-- other: under catalog.lock
UPDATE plans SET terms = terms || :texts::text::jsonb WHERE name = :name AND on_sale;

-- name: catalog.add_version
-- other: under catalog.lock
INSERT INTO plans (name, version, terms, on_sale) VALUES (:name, :version, :terms::text::jsonb, :on_sale);

-- name: catalog.price_lists
-- other: read
SELECT to_ms(since) AS since_ms, prices::text AS prices, gpu_price_names::text AS gpu_price_names
  FROM price_lists ORDER BY since;

-- name: catalog.put_prices
-- other: under catalog.lock; never before the last list, whatever the clock has done
INSERT INTO price_lists (since, prices, gpu_price_names)
SELECT greatest(date_trunc('second', compute_now()), max(since)), :prices::text::jsonb, :gpu_price_names::text::jsonb
  FROM price_lists
ON CONFLICT (since) DO UPDATE SET prices = excluded.prices, gpu_price_names = excluded.gpu_price_names;

-- name: catalog.put_past_prices
-- other: under catalog.lock and the ledger's lock
INSERT INTO price_lists (since, prices, gpu_price_names)
VALUES (at_ms(:since_ms), :prices::text::jsonb, :gpu_price_names::text::jsonb)
ON CONFLICT (since) DO UPDATE SET prices = excluded.prices, gpu_price_names = excluded.gpu_price_names;
