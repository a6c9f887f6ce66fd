-- What a shop has said of an account that it sells as a whole.
ALTER TABLE customers
  -- The shop's client who has the account.
  ADD COLUMN shop_client     text COLLATE "C" NOT NULL DEFAULT '',
  -- The shop's token that suspends it, also while the provider's suspension hides that.
  ADD COLUMN shop_suspender  text COLLATE "C" NOT NULL DEFAULT '',
  -- The shop has ended its service, and invoices nothing more.
  ADD COLUMN shop_terminated boolean NOT NULL DEFAULT false;
