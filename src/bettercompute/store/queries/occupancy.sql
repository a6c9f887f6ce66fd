-- Who depends on nodes.

-- name: occupancy.of_nodes
-- other: read; only the nodes of which there is something to say. The room that a move has taken has no instance yet
SELECT * FROM (
  SELECT wanted.node_id, sold.*, coalesce(m.tenant, '') AS tenant, coalesce(c.enabled, false) AS enabled,
         coalesce(m.tenant <> '' OR n.tenant_controlled, false) AS rented,
         -- A host tells a restored database of the instances that it has forgotten, but only once it is back.
         coalesce(m.unconfirmed, false) OR c.room IS NOT NULL AND c.lost_after_ms IS NULL AND EXISTS (
           SELECT FROM restore_doubts d, node_sessions s
            WHERE s.node_id = c.node_id
              AND NOT coalesce(s.connected_at >= d.restored_at AND c.reported_session_id = s.session_id, false)
           OFFSET 0) AS unconfirmed
    FROM unnest(:node_ids::text[]) AS wanted (node_id)
    LEFT JOIN nodes n ON n.node_id = wanted.node_id
    LEFT JOIN machines m ON m.name = wanted.node_id
    LEFT JOIN capacity c ON c.node_id = wanted.node_id
   CROSS JOIN LATERAL (
         SELECT count(*) FILTER (WHERE a.booking_id IS NULL) AS instances,
                (array_agg(i.name ORDER BY i.name) FILTER (WHERE i.name <> ''))[1 : :named_max] AS instance_names,
                (array_agg(DISTINCT i.owner) FILTER (WHERE i.owner <> ''))[1 : :named_max + 1] AS instance_owners,
                array_agg(DISTINCT a.booking_id) FILTER (WHERE a.booking_id IS NOT NULL) AS booking_ids,
                (array_agg(DISTINCT b.owner) FILTER (WHERE b.owner <> ''))[1 : :named_max + 1] AS booking_owners
           FROM allocations a
           LEFT JOIN instances i ON i.allocation_id = a.allocation_id
           LEFT JOIN bookings b ON b.booking_id = a.booking_id
          WHERE a.node_id = wanted.node_id AND a.state <> 'ended') sold) found
 WHERE instances > 0 OR booking_ids IS NOT NULL OR rented OR enabled OR unconfirmed;

-- name: occupancy.shared_machines
-- other: read; the boots that these nodes, unless they are hosts, share with hosts. A tenant's node could name any boot.
-- Earlier boots count, because a node may reconnect before the host does. Many nodes may name the same boot
WITH boots AS MATERIALIZED (
  SELECT boot.id, :reboot::text = ANY (s.capabilities) AS may_reboot, array_agg(s.node_id) AS node_ids
    FROM node_sessions s JOIN nodes n USING (node_id)
   CROSS JOIN LATERAL (
         SELECT s.boot_id UNION SELECT earlier ->> 'boot_id' FROM jsonb_array_elements(s.recent_boots) earlier) boot (id)
   WHERE s.node_id = ANY (:node_ids::text[]) AND NOT n.tenant_controlled
     AND NOT EXISTS (SELECT FROM capacity c WHERE c.node_id = s.node_id AND c.room IS NOT NULL OFFSET 0)
   GROUP BY 1, 2)
SELECT boots.node_ids, hosts.host_ids
  FROM boots CROSS JOIN LATERAL (
       SELECT array_agg(s.node_id) AS host_ids
         FROM node_sessions s JOIN capacity c USING (node_id) JOIN nodes n USING (node_id)
        WHERE s.boot_id = boots.id AND c.room IS NOT NULL AND NOT n.tenant_controlled
          AND (boots.may_reboot OR :reboot::text = ANY (s.capabilities))) hosts
 WHERE hosts.host_ids IS NOT NULL;

-- name: occupancy.subjects_of_batch
-- other: read; a command for a ramdisk or a BMC acts on a machine, and any other on its node
SELECT c.node_id,
       coalesce((SELECT m.name FROM machines m WHERE m.ramdisk_id = c.node_id),
                (SELECT m.name FROM machines m
                  WHERE m.mac_address = c.payload #>> '{bmc,machine,mac_addresses,0}' COLLATE "C")) AS machine
  FROM commands c WHERE c.batch_id = :batch_id AND c.kind = ANY (:kinds::text[]);
