-- The periods in which nodes could renew their certificates.

-- name: uptime.record
-- other: extends the current period or begins one, if a gateway admits nodes
INSERT INTO uptime (since, until)
SELECT coalesce((SELECT min(since) FROM uptime WHERE compute_now() BETWEEN since AND until), compute_now()),
       compute_now() + ms(:lasts_ms)
 WHERE EXISTS (SELECT FROM leases
                WHERE retired_at IS NULL AND expires_at > compute_now() AND NOT draining
                  AND (serving_not_after IS NULL OR serving_not_after > compute_now()))
ON CONFLICT (since) DO UPDATE SET until = greatest(uptime.until, excluded.until);

-- name: uptime.periods
-- other: read, newest first; one row for each outage
SELECT to_ms(compute_now()) - to_ms(since) AS began_ms_ago, to_ms(compute_now()) - to_ms(until) AS ended_ms_ago
  FROM uptime ORDER BY until DESC;
