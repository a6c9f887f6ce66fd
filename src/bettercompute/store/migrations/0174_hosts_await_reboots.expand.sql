-- A host that a rollout has chosen for being empty stays empty until the reboot that the script has scheduled.

-- The boot in which the script ran, and when the rollout learned of its reboot.
ALTER TABLE capacity ADD COLUMN reboot_pending_in_boot text;
ALTER TABLE capacity ADD COLUMN reboot_pending_since timestamptz;
