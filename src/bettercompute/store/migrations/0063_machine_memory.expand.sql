-- What a machine's earlier workflows have shown.

ALTER TABLE machines
  -- The GUID of a BMC that names nothing of its machine, from when it has booted that machine's ramdisk.
  ADD COLUMN bmc_guid text NOT NULL DEFAULT '',
  -- The disks that were erased since a system could last run, each as `{"serial", "wwn", "size_bytes"}`.
  ADD COLUMN erased_disks jsonb NOT NULL DEFAULT '[]';
