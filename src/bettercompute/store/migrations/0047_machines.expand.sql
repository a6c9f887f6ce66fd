-- Bare metal: machines, the records of their wipes, and what a deployment must know of an image.
CREATE TABLE machines (
  -- Also the id of the node that is installed on it.
  name          text COLLATE "C" PRIMARY KEY,
  site          text COLLATE "C" NOT NULL,
  -- The site agent that boots it. Empty: the only one of its site.
  agent_id      text COLLATE "C" NOT NULL DEFAULT '',
  -- Deferrable, so that one statement can correct two rows whose addresses were mixed up.
  mac_address   text COLLATE "C" NOT NULL UNIQUE DEFERRABLE,
  -- The node that it is while it runs the ramdisk. It follows from site and hardware address.
  ramdisk_id    text COLLATE "C" NOT NULL UNIQUE DEFERRABLE,
  serial        text NOT NULL DEFAULT '',
  bmc           text COLLATE "C" NOT NULL DEFAULT '',
  bmc_user      text NOT NULL DEFAULT '',
  -- A reference to a secret. Empty: no password.
  bmc_password_ref text COLLATE "C" NOT NULL DEFAULT '',
  labels        jsonb NOT NULL DEFAULT '{}',
  variables     jsonb NOT NULL DEFAULT '{}',
  state         text COLLATE "C" NOT NULL DEFAULT 'new',
  -- The name of the image that was written last. Empty unless it is deployed.
  image         text COLLATE "C" NOT NULL DEFAULT '',
  -- The disks that the image was written to, each with `serial`, `wwn` and `size_bytes`.
  image_disks   jsonb NOT NULL DEFAULT '[]',
  -- A serialized NodeInventory, as the last inspection found it. NULL: it was never inspected.
  hardware      bytea,
  inspected_at  timestamptz,
  created_at    timestamptz NOT NULL DEFAULT compute_now(),
  created_by    text COLLATE "C" NOT NULL
);
CREATE INDEX nodes_site_agents ON nodes (node_id) WHERE role = 'site';

-- No foreign keys: a record outlives its command, its workflow and its machine.
CREATE TABLE erasures (
  command_id    text COLLATE "C" PRIMARY KEY,
  machine       text COLLATE "C" NOT NULL,
  ramdisk_id    text COLLATE "C" NOT NULL,
  asked_by      text COLLATE "C" NOT NULL,
  started_at    timestamptz NOT NULL,
  ended_at      timestamptz NOT NULL,
  -- The serialized CommandUpdate that ended the command, with the DiskWipeResult and the ramdisk's signature.
  signed_update bytea NOT NULL,
  -- The certificate of the key that signed it, as DER.
  certificate   bytea NOT NULL
);
CREATE INDEX erasures_of_machine ON erasures (machine, command_id);

-- The operator states that the image's initramfs assembles RAID arrays.
ALTER TABLE images ADD COLUMN mdadm boolean NOT NULL DEFAULT false;
ALTER TABLE images DROP CONSTRAINT images_format_check;
ALTER TABLE images ADD CONSTRAINT images_format_check CHECK (format IN ('qcow2', 'raw', 'ramdisk'));

-- The site agent of a workflow whose subject is a machine. The workflow needs the agent's session, not the subject's.
ALTER TABLE workflows ADD COLUMN agent_id text COLLATE "C";
CREATE INDEX workflows_of_machine ON workflows (subject, workflow_id) WHERE agent_id IS NOT NULL;
CREATE INDEX workflows_of_agent ON workflows (agent_id, state) WHERE agent_id IS NOT NULL;
