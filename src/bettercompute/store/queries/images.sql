-- The files that instances are made from.

-- name: images.insert
-- other: the primary key decides between two requests for one name
INSERT INTO images (name, owner, url, sha256, format, firmware, disk_bytes, created_by)
VALUES (:name, :owner, :url, :sha256, :format, :firmware, :disk_bytes, :created_by)
ON CONFLICT (name) DO NOTHING RETURNING name;

-- name: images.get
-- other: read
SELECT name, owner, url, sha256, format, firmware, disk_bytes, created_by, to_ms(created_at) AS created_at_ms
  FROM images WHERE name = :name;

-- name: images.list_page
-- other: read; with an owner, that owner's images and those of nobody
SELECT name, owner, url, sha256, format, firmware, disk_bytes, created_by, to_ms(created_at) AS created_at_ms
  FROM images WHERE name > :after AND (:owner::text IS NULL OR owner IN ('', :owner))
 ORDER BY name LIMIT :page_size;

-- name: images.delete
-- other: no row refers to an image; an instance's entry has a copy
DELETE FROM images WHERE name = :name RETURNING name;
