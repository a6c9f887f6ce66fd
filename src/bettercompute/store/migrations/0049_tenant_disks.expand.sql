-- Disks that may hold a tenant's data, besides those that the last inspection of a rented machine has found.
-- No foreign key: a disk that was written off outlives its machine, and may turn up in another.
CREATE TABLE tenant_disks (
  serial      text COLLATE "C" NOT NULL,
  wwn         text COLLATE "C" NOT NULL,
  size_bytes  bigint NOT NULL,
  machine     text COLLATE "C" NOT NULL,
  tenant      text COLLATE "C" NOT NULL,
  -- An admin has given up erasing it, so it does not keep its machine rented.
  written_off boolean NOT NULL DEFAULT false,
  PRIMARY KEY (serial, wwn, size_bytes, machine, tenant)
);
CREATE INDEX tenant_disks_of_machine ON tenant_disks (machine);

-- Of the disks that a rented machine has lost already, only those with the tenant's image are still known.
INSERT INTO tenant_disks (serial, wwn, size_bytes, machine, tenant)
SELECT d.serial, d.wwn, d.size_bytes, m.name, m.tenant
  FROM machines m CROSS JOIN jsonb_to_recordset(m.image_disks) AS d (serial text, wwn text, size_bytes bigint)
 WHERE m.tenant <> '';
