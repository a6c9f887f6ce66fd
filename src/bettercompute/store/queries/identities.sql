-- What decides whether a node's identity may be ended or replaced.

-- name: identities.standing
-- other: read under nodes.lock_session; a lock that ended within the window counts, because it kept the node offline
SELECT n.state = 'connected' AS connected, n.revoked_at IS NOT NULL AS revoked,
       coalesce(greatest(s.last_seen, s.disconnected_at) > compute_now() - ms(:window_ms), false) AS seen_lately,
       (n.locked_at IS NOT NULL AND (n.locked_until IS NULL OR n.locked_until > compute_now() - ms(:window_ms)))
       OR EXISTS (SELECT FROM audit_log a
                   WHERE a.target = 'node/' || n.node_id AND a.action = 'node.unlock'
                     AND a.at > compute_now() - ms(:window_ms) AND a.at > coalesce(s.connected_at, '-infinity')) AS locked,
       n.attestor = 'discovery' AS discovered,
       EXISTS (SELECT FROM machines m JOIN commands c ON c.node_id = m.ramdisk_id
                WHERE m.name = n.node_id AND c.kind = 'deploy.image' AND c.state = 5
                  AND c.finished_at > n.joined_at) AS overwritten
  FROM nodes n JOIN node_sessions s ON s.node_id = n.node_id
 WHERE n.node_id = :node_id;

-- name: identities.agent_of_ramdisk
-- other: read when a ramdisk joins
SELECT agent_id FROM machines WHERE ramdisk_id = :ramdisk_id;

-- name: identities.boots_machines
-- other: read when a node joins again
SELECT n.node_id FROM nodes n
 WHERE n.node_id = :node_id AND CASE WHEN n.role = 'site' THEN EXISTS (SELECT FROM machines m WHERE m.site = n.site) END;

-- name: identities.reliance
-- other: read at every join; instances and machines go on naming a node that was forgotten
SELECT EXISTS (SELECT FROM capacity WHERE node_id = :node_id)
       OR EXISTS (SELECT FROM allocations a JOIN instances i USING (allocation_id)
                   WHERE a.node_id = :node_id AND a.given_up AND i.state <> 'deleted') AS host,
       CASE WHEN :role::text = 'site' THEN EXISTS (SELECT FROM machines WHERE agent_id = :node_id)
            ELSE false END AS agent,
       :role::text = 'storage' OR EXISTS (SELECT FROM nodes WHERE node_id = :node_id AND role = 'storage') AS storage;

-- name: identities.awaits_secret
-- other: read when a node joins again; a reference is a field whose name ends in `_ref`, or `Ref` in camel case
SELECT id FROM commands
 WHERE node_id = :node_id AND (state = 1 OR state IN (2, 3, 4)) AND payload::text ~ '(_ref|Ref)": "[a-z]+://' LIMIT 1;

-- name: identities.changes_ahead
-- other: read when a node joins again; begins at the rollouts that can still start or retry a turn. A failed turn
-- counts only if `rollouts.retry_failed` would take it, which is refused for commands that approvers have signed
SELECT r.payload::text ~ '(_ref|Ref)": "[a-z]+://' AS names_secret, r.spec FROM rollouts r
 WHERE (r.ended_at IS NULL OR r.state = 'failed') AND r.state <> 'cancelled'
   AND r.type IN ('command', 'drain', 'spec', 'follow')
   AND (SELECT w.state IN ('waiting', 'running')
               OR w.state = 'failed' AND NOT r.held AND NOT w.data ? 'excluded' AND w.superseded_by = ''
                  AND w.reason NOT IN ('cancelled', 'lost', 'unstable', 'unhealthy')
          FROM workflows w WHERE w.rollout_id = r.rollout_id AND w.subject = :node_id);

-- name: identities.made_with_login
-- other: read; like identities.made_by_admin
SELECT j.token_id FROM join_tokens j JOIN callers t ON t.name = j.created_by
 WHERE j.token_id = :token_id AND t.login <> 'none' AND t.created_at <= j.created_at;

-- name: identities.made_by_admin
-- other: read; a user who has become an administrator since was none when the join token was made
SELECT j.token_id FROM join_tokens j JOIN callers t ON t.name = j.created_by
 WHERE j.token_id = :token_id AND t.role = 'admin' AND t.created_at <= j.created_at;

-- name: identities.take_slot
-- other: locks the slot even if it is taken, so concurrent requests cannot exceed the allowance
INSERT INTO identity_allowance AS a (slot, taken_at) VALUES (:slot, compute_now())
ON CONFLICT (slot) DO UPDATE SET taken_at = compute_now() WHERE a.taken_at <= compute_now() - ms(:window_ms)
RETURNING slot;
