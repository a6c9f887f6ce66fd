-- How the traffic of single instances is counted. See billing/service_months.py. Gateways may read none of it.

-- What each instance's spec has said about its traffic. An instance without a row is in its owner's pool.
CREATE TABLE traffic_terms (
  instance_id  text COLLATE "C" NOT NULL REFERENCES instances ON DELETE CASCADE,
  position     bigint GENERATED ALWAYS AS IDENTITY,
  owner        text COLLATE "C" NOT NULL,
  day          date NOT NULL,
  first_month  date NOT NULL,
  reset_day    smallint NOT NULL CHECK (reset_day BETWEEN 0 AND 31),
  extra_bytes  bigint NOT NULL CHECK (extra_bytes >= 0),
  PRIMARY KEY (instance_id, position)
);

CREATE TABLE traffic_resets (
  instance_id  text COLLATE "C" NOT NULL REFERENCES instances ON DELETE CASCADE,
  -- The shop's name for the purchase, or a random one.
  reference    text COLLATE "C" NOT NULL,
  owner        text COLLATE "C" NOT NULL,
  day          date NOT NULL,
  after_bytes  bigint NOT NULL,
  pool_bytes   bigint NOT NULL,
  PRIMARY KEY (instance_id, reference)
);

-- A worker of 0.5.0 knows neither table, so it would bill bytes that are included or billed already.
CREATE FUNCTION refuse_outdated_pool_line() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  IF current_setting('better_compute.knows_service_months', true) IS DISTINCT FROM 'on' AND EXISTS (
       SELECT FROM traffic t JOIN intervals i USING (interval_id)
        WHERE t.month = NEW.month AND t.owner = NEW.owner
          AND (EXISTS (SELECT FROM traffic_terms s WHERE s.instance_id = i.resource_id)
               OR EXISTS (SELECT FROM traffic_resets r WHERE r.instance_id = i.resource_id))) THEN
    RAISE EXCEPTION 'only a worker of a later release can close this month: finish the upgrade';
  END IF;
  RETURN NEW;
END $$;
CREATE TRIGGER refuse_outdated_pool_line BEFORE INSERT ON ledger_lines
  FOR EACH ROW WHEN (NEW.kind = 'traffic' AND NEW.item = 'pool') EXECUTE FUNCTION refuse_outdated_pool_line();
