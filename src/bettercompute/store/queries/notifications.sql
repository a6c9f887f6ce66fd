-- Notifications get their own transaction, after the change that they announce has committed.

-- name: notifications.tell
-- other: listeners also poll, so this transaction need not be durable and its commit does not wait for the disk
SELECT set_config('synchronous_commit', 'off', true), count(pg_notify(u.channel, u.payload))
FROM unnest(:channels::text[], :payloads::text[]) AS u (channel, payload);
