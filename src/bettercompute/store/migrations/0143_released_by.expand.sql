-- The owner of the floating address that a free lease last was. That customer gets it back before any other address.
ALTER TABLE addresses ADD COLUMN released_by text COLLATE "C";
