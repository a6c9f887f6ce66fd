-- Plans and price lists. Every version stays, because the ledger needs it.

-- name: catalog.lock
-- other: changes of plans and prices take turns, and wait for a change of the plans that a customer may order
SELECT pg_advisory_xact_lock(hashtextextended('catalog', 1));

-- name: catalog.plans
-- other: read
SELECT name, version, terms::text AS terms FROM plans WHERE on_sale OR :with_former::boolean ORDER BY name, version;

-- name: catalog.plan
-- other: read; without a version, the one that is on sale
SELECT name, version, terms::text AS terms FROM plans
 WHERE name = :name AND coalesce(version = :version::integer, on_sale);

-- name: catalog.withdraw_plan
-- other: under catalog.lock
UPDATE plans SET on_sale = false WHERE name = :name AND on_sale;

-- name: catalog.add_plan
-- other: under catalog.lock
INSERT INTO plans (name, version, terms)
SELECT :name::text, coalesce(max(version), 0) + 1, :terms::text::jsonb FROM plans WHERE name = :name
RETURNING version;

-- name: catalog.price_lists
-- other: read
SELECT to_ms(since) AS since_ms, prices::text AS prices FROM price_lists ORDER BY since;

-- name: catalog.put_prices
-- other: under catalog.lock; never before the last list, whatever the clock has done
INSERT INTO price_lists (since, prices)
SELECT greatest(date_trunc('second', compute_now()), max(since)), :prices::text::jsonb FROM price_lists
ON CONFLICT (since) DO UPDATE SET prices = excluded.prices;
