-- Rollbacks that the control plane notices by itself.

-- name: rollbacks.add
-- other: under the lock of `lost_tail.lock`; no row means that this evidence was seen before
INSERT INTO rollbacks (evidence) VALUES (:evidence) ON CONFLICT DO NOTHING
RETURNING EXISTS (SELECT FROM restore_doubts
                   WHERE topic = 'changes' AND NOT automatic AND restored_at >= pg_postmaster_start_time()) AS is_held;
