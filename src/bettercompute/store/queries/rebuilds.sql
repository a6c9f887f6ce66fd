-- What an instance was before its last rebuild.

-- name: rebuilds.remember
-- other: under the host's lock
UPDATE instances SET before_rebuild = :before, after_rebuild = :asked, replaced_rebuilds = :replaced::bytea[]
 WHERE instance_id = :instance_id;

-- name: rebuilds.before
-- other: read under the host's lock
SELECT before_rebuild, after_rebuild FROM instances WHERE instance_id = :instance_id AND before_rebuild IS NOT NULL;

-- name: rebuilds.replaced
-- other: read under the host's lock
SELECT unnest(replaced_rebuilds) AS entry FROM instances WHERE instance_id = :instance_id;
