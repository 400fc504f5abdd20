-- name: objects_to_migrate
SELECT o.hash, o.bytes, EXISTS (SELECT 1 FROM object_references r WHERE r.hash = o.hash AND r.record_offset >= 0)
FROM objects o
