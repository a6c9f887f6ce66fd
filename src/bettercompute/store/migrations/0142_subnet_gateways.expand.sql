-- The gateway of each subnet that does not have the usual one, by its range. An empty text: it has none.

ALTER TABLE private_networks ADD COLUMN gateways jsonb NOT NULL DEFAULT '{}';

-- The OpenStack API has kept them in labels. Those of release 0.4.0 are about the first subnet.
UPDATE private_networks
   SET gateways = coalesce((
         SELECT jsonb_object_agg(coalesce(parts[1], range::text), CASE parts[2] WHEN 'gateway' THEN value ELSE '' END
                                 ORDER BY parts[2])
           FROM jsonb_each_text(labels),
                regexp_match(key, '^openstack/(?:subnet-|([0-9./]+)/)(gateway|no-gateway)$') AS parts
          WHERE parts IS NOT NULL AND (parts[2] = 'no-gateway' OR value ~ '^[0-9]{1,3}(\.[0-9]{1,3}){3}$')
       ), '{}')
 WHERE labels::text LIKE '%gateway"%';
