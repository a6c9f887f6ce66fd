-- serving_names: the names in a gateway's certificate, for `doctor`. NULL: it has not said, or is of an earlier release.
-- drained_nodes: the nodes that it held when it was asked to drain, so that the drain can wait for them to arrive.
ALTER TABLE leases
  ADD COLUMN serving_names text[] COLLATE "C",
  ADD COLUMN drained_nodes text[] COLLATE "C";
