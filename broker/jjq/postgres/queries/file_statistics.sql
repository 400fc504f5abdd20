-- name: add_file_statistics_together
-- A locked segment is being deleted.
INSERT INTO file_statistics SELECT f.* FROM unnest(
    :uuid::text[], :name::text[], :low::text[], :high::text[], :nulls::bigint[]
) AS f (uuid, name, low, high, nulls)
WHERE f.uuid = ANY(ARRAY(SELECT uuid FROM segments WHERE uuid = ANY(:uuid::text[]) FOR KEY SHARE SKIP LOCKED))
ON CONFLICT DO NOTHING

-- name: statistics_of_files
SELECT uuid, name, low, high, nulls FROM file_statistics WHERE uuid = ANY(:uuids::text[]) AND name = ANY(:names::text[])
