-- name: copy_file_statistics_together
-- A locked segment is being deleted.
INSERT INTO file_statistics SELECT c.uuid, name, low, high, nulls
FROM unnest(:uuid::text[], :source::text[]) AS c (uuid, source) JOIN file_statistics f ON f.uuid = c.source
WHERE c.uuid = ANY(ARRAY(SELECT uuid FROM segments WHERE uuid = ANY(:uuid::text[]) FOR KEY SHARE SKIP LOCKED))
ON CONFLICT DO NOTHING
