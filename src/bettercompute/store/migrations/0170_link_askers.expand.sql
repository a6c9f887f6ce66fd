-- A sign-in link that an admin has requested ends with that admin's rights, and so does its session.

-- The name of the admin's token or user. NULL: a shop requested it, or the session comes from no link.
ALTER TABLE sign_in_links ADD COLUMN ends_with text COLLATE "C";
ALTER TABLE api_sessions ADD COLUMN ends_with text COLLATE "C";
