-- The periods in which nodes could renew their certificates. The gaps are outages: see store/uptime.py.
CREATE TABLE uptime (
  since timestamptz PRIMARY KEY,
  until timestamptz NOT NULL CHECK (until >= since)
);

-- The earlier release may have been down for long. It ran until its gateways or its workers stopped.
INSERT INTO uptime (since, until)
SELECT stopped_at, stopped_at
  FROM (SELECT least((SELECT max(renewed_at) FROM leases), (SELECT max(ran_at) FROM controller_runs)) AS stopped_at) last
 WHERE stopped_at IS NOT NULL;
