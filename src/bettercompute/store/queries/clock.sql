-- The time of a session. See store/clock.py.

-- name: clock.keep
-- other: a session's own settings; if the clocks differ by over 30 s, use the one nearer to the last lease renewal
WITH clocks AS (
  SELECT at_ms(:host_ms::bigint) AS host, database_now() AS server, (SELECT max(renewed_at) FROM leases) AS renewed
), judged AS (
  SELECT server, CASE WHEN abs(extract(epoch FROM server - host)) > 30
                       AND abs(extract(epoch FROM host - renewed)) < abs(extract(epoch FROM server - renewed))
                      THEN server - host ELSE interval '0' END AS ahead
    FROM clocks
)
SELECT set_config('better_compute.ahead_s', extract(epoch FROM ahead)::text, false) AS ahead_s,
       set_config('better_compute.read_at_s', extract(epoch FROM server - ahead)::text, false) AS read_at_s
  FROM judged;
