-- One worker leads a controller. Its row in `controller_runs` names the leader; an empty holder means that none leads.

-- name: leadership.create
-- other: a controller's own row
INSERT INTO controller_runs (name, holder, ran_at) VALUES (:name, '', compute_now()) ON CONFLICT (name) DO NOTHING;

-- name: leadership.renew
-- other: a controller's own row, under its lock; a run in the future was recorded before the clock went back
UPDATE controller_runs r SET holder = :holder, ran_at = compute_now()
  FROM (SELECT name, holder, ran_at FROM controller_runs WHERE name = :name FOR NO KEY UPDATE) last_run
 WHERE r.name = last_run.name
   AND (last_run.holder IN (:holder, '')
        OR last_run.ran_at NOT BETWEEN compute_now() - ms(:lease_ms) AND compute_now() + ms(:lease_ms))
RETURNING to_ms(last_run.ran_at) AS previous_ms, to_ms(r.ran_at) AS now_ms;

-- name: leadership.resign
-- other: a controller's own row
UPDATE controller_runs SET holder = '' WHERE name = :name AND holder = :holder;
