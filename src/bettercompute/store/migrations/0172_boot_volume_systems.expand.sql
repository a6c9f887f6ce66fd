-- What a boot volume's last instance booted it with, so that the next one can do so after the image is gone.

-- A serialized `InstanceImage` and `KeptGuest`. NULL: not known.
ALTER TABLE pool_disks ADD COLUMN booted_image bytea,
                       ADD COLUMN booted_guest bytea;
