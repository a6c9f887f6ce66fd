-- A GPU model's price applies to existing instances and bookings, under whichever of its names they are billed.

-- `{BILLED NAME: NAME OF ITS PRICE}`. It is stored, so that a release with new aliases changes no bill.
ALTER TABLE price_lists ADD COLUMN gpu_price_names jsonb NOT NULL DEFAULT '{}';
