-- The most that a customer may spend in a month, in millionths, and how much of that it has reached.
ALTER TABLE customers
  ADD COLUMN spending_limit   bigint,
  ADD COLUMN suspend_at_limit boolean NOT NULL DEFAULT false,
  -- The highest threshold that was announced in `spending_month`: 0, 80 or 100.
  ADD COLUMN spending_percent integer NOT NULL DEFAULT 0,
  ADD COLUMN spending_month   date,
  -- When its cost is added up again. Null: it has no limit.
  ADD COLUMN spending_due_at  timestamptz;
CREATE INDEX customers_spending_due ON customers (spending_due_at) WHERE spending_due_at IS NOT NULL;
