-- Backup plans, and the instances that follow them.

-- name: backup_plans.insert
-- other: the primary key decides between two requests for one name
INSERT INTO backup_plans (name, store, minute, zone, spread_ms, keep_daily, keep_weekly, keep_monthly, verify_every_ms,
                          bits_per_second)
VALUES (:name, :store, :minute, :zone, :spread_ms, :keep_daily, :keep_weekly, :keep_monthly, :verify_every_ms,
        :bits_per_second)
ON CONFLICT (name) DO NOTHING RETURNING name;

-- name: backup_plans.update
-- other: under the row's lock
UPDATE backup_plans
   SET store = :store, minute = :minute, zone = :zone, spread_ms = :spread_ms, keep_daily = :keep_daily,
       keep_weekly = :keep_weekly, keep_monthly = :keep_monthly, verify_every_ms = :verify_every_ms,
       bits_per_second = :bits_per_second
 WHERE name = :name;

-- name: backup_plans.lock
-- other: a change or removal waits for the instances that are joining
SELECT name FROM backup_plans WHERE name = :name FOR UPDATE;

-- name: backup_plans.all
-- other: read
SELECT name, store, minute, zone, spread_ms, keep_daily, keep_weekly, keep_monthly, verify_every_ms, bits_per_second
  FROM backup_plans ORDER BY name;

-- name: backup_plans.delete
-- other: under the row's lock
WITH left_over AS (DELETE FROM planned_instances WHERE plan = :name)
DELETE FROM backup_plans WHERE name = :name;

-- name: backup_plans.counts
-- other: read for an operator
SELECT p.plan, count(*) AS instances, count(*) FILTER (WHERE p.overdue) AS overdue
  FROM planned_instances p JOIN instances i USING (instance_id)
 WHERE i.state NOT IN ('deleting', 'deleted') GROUP BY p.plan;

-- name: backup_plans.member_ids
-- other: read under the plan's lock
SELECT instance_id FROM planned_instances WHERE plan = :name;

-- name: backup_plans.waiting_members
-- other: under the plan's lock; one that is due already stays so
SELECT instance_id FROM planned_instances WHERE plan = :name AND due_at > compute_now();

-- name: backup_plans.set_due
-- other: under the plan's lock
UPDATE planned_instances p SET due_at = at_ms(given.due_at_ms), try_at = at_ms(given.due_at_ms)
  FROM unnest(:instance_ids::text[], :due_at_ms::bigint[]) AS given (instance_id, due_at_ms)
 WHERE p.instance_id = given.instance_id COLLATE "C";

-- name: backup_plans.join
-- other: an instance that changes its plan is due by the new one
INSERT INTO planned_instances (instance_id, plan, due_at, try_at)
VALUES (:instance_id, :plan, at_ms(:due_at_ms), at_ms(:due_at_ms))
ON CONFLICT (instance_id) DO UPDATE
   SET plan = excluded.plan, due_at = excluded.due_at, try_at = excluded.try_at, workflow_id = NULL, overdue = false,
       problem = '';

-- name: backup_plans.leave
-- other: its backups stay
DELETE FROM planned_instances WHERE instance_id = :instance_id;

-- name: backup_plans.members
-- other: read
SELECT instance_id, plan, to_ms(due_at) AS due_at_ms, workflow_id, overdue, problem,
       coalesce(to_ms(verified_at), 0) AS verified_at_ms
  FROM planned_instances WHERE instance_id = ANY (:instance_ids::text[]);

-- name: backup_plans.lock_member
-- other: for one step of the controller
SELECT instance_id, plan, to_ms(due_at) AS due_at_ms, workflow_id, overdue, problem,
       coalesce(to_ms(verified_at), 0) AS verified_at_ms
  FROM planned_instances WHERE instance_id = :instance_id FOR UPDATE;

-- name: backup_plans.set_member
-- other: under the row's lock
UPDATE planned_instances
   SET due_at = at_ms(:due_at_ms), try_at = at_ms(:try_at_ms), workflow_id = :workflow_id, overdue = :overdue,
       problem = :problem
 WHERE instance_id = :instance_id;

-- name: backup_plans.mark_verified
-- other: when a verification has succeeded
UPDATE planned_instances SET verified_at = compute_now() WHERE instance_id = :instance_id;

-- name: backup_plans.to_begin
-- other: read by the controller; the longest waiting, but no more for a host than it has places for
SELECT due.instance_id
  FROM (SELECT p.instance_id, p.try_at, a.node_id,
               row_number() OVER (PARTITION BY a.node_id ORDER BY p.try_at, p.instance_id) AS place
          FROM planned_instances p
          -- Without the LIMIT, PostgreSQL reads all instances once one in a hundred is due.
          LEFT JOIN LATERAL (SELECT node_id FROM instances i JOIN allocations USING (allocation_id)
                              WHERE i.instance_id = p.instance_id LIMIT 1) a ON true
         WHERE p.workflow_id IS NULL AND p.try_at <= compute_now()) due
  LEFT JOIN (SELECT data -> 'node_ids' ->> 0 AS node_id, count(*) AS running FROM workflows
              WHERE rollout_id IS NULL AND ended_at IS NULL AND type = 'backup' GROUP BY 1) busy
         ON busy.node_id COLLATE "C" = due.node_id
 WHERE due.place + coalesce(busy.running, 0) <= :places
 ORDER BY due.try_at, due.instance_id LIMIT :page_size;

-- name: backup_plans.to_finish
-- other: read by the controller; the backup has ended, or a restored database has it as running
SELECT p.instance_id FROM planned_instances p
 WHERE p.workflow_id IS NOT NULL
   AND NOT EXISTS (SELECT FROM workflows w
                    WHERE w.workflow_id = p.workflow_id AND w.ended_at IS NULL
                      AND (NOT w.restored OR w.data ->> 'cancelled_by' <> ''))
 ORDER BY p.workflow_id LIMIT :page_size;

-- name: backup_plans.mark_overdue
-- other: each is returned once
UPDATE planned_instances SET overdue = true
 WHERE instance_id = ANY (ARRAY (
   SELECT instance_id FROM planned_instances WHERE NOT overdue AND due_at < compute_now() - ms(:after_ms)
    ORDER BY due_at LIMIT :page_size FOR UPDATE SKIP LOCKED))
RETURNING instance_id, plan, to_ms(due_at) AS due_at_ms, workflow_id, overdue, problem,
       coalesce(to_ms(verified_at), 0) AS verified_at_ms;

-- name: backup_plans.overdue
-- other: read for `doctor`
SELECT a.node_id, min(i.name || ': ' || coalesce(nullif(p.problem, ''), 'it has not ended')) AS about
  FROM planned_instances p JOIN instances i USING (instance_id) JOIN allocations a USING (allocation_id)
 WHERE p.overdue AND i.state NOT IN ('deleting', 'deleted') GROUP BY a.node_id ORDER BY a.node_id LIMIT :page_size;

-- name: backup_plans.specs
-- other: read page by page; only an instance's spec says which plan it should follow
SELECT i.entry, coalesce(p.plan, '') AS plan FROM instances i LEFT JOIN planned_instances p USING (instance_id)
 WHERE i.instance_id > :after AND i.state <> 'deleted' AND i.state <> 'deleting' AND i.part_of IS NULL
 ORDER BY i.instance_id LIMIT :page_size;
