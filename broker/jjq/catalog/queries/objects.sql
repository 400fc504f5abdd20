-- docs/internals/file-format.md explains the negative values of record_offset and partition.

-- name: add_object_reference
INSERT INTO object_references (id, hash, topic_id, partition, record_offset, created_at)
VALUES (:id, :hash, :topic_id, -1, -3, :created_at)

-- name: begin_object_reference
UPDATE object_references SET record_offset = -1 WHERE id = :id

-- name: place_object_reference
UPDATE object_references SET partition = :partition, record_offset = :record_offset WHERE id = :id

-- name: drop_object_reference
DELETE FROM object_references WHERE id = :id

-- name: add_object
INSERT INTO objects (hash, bytes, created_at) VALUES (:hash, :bytes, :created_at)
ON CONFLICT (hash) DO UPDATE SET bytes = objects.bytes

-- name: lock_object
UPDATE objects SET bytes = bytes WHERE hash = :hash

-- name: object
SELECT bytes FROM objects WHERE hash = :hash

-- name: objects
SELECT o.hash, o.bytes, o.created_at, COUNT(r.id) FROM objects o
LEFT JOIN object_references r ON r.hash = o.hash AND r.partition <> -2
GROUP BY o.hash, o.bytes, o.created_at ORDER BY o.hash

-- name: topic_has_objects
SELECT 1 FROM object_references WHERE topic_id = :topic_id LIMIT 1

-- name: topics_of_object
SELECT DISTINCT topic_id FROM object_references WHERE hash = :hash

-- name: records_of_object
SELECT topic_id, partition, record_offset FROM object_references WHERE hash = :hash AND record_offset >= 0

-- name: drop_passed_references
DELETE FROM object_references WHERE record_offset >= 0 AND record_offset < COALESCE(
(SELECT p.start_offset FROM partitions p WHERE p.topic_id = object_references.topic_id
AND p.partition = object_references.partition), record_offset + 1)

-- name: unplaced_references
SELECT id FROM object_references WHERE record_offset IN (-1, -3) LIMIT 1

-- name: begun_references
SELECT id FROM object_references WHERE hash = :hash AND record_offset <> -3 AND partition <> -2

-- name: drop_unbegun_references
-- Also drops the copies that corrections have made of them, whose IDs begin alike; see `copy_unplaced_references`.
DELETE FROM object_references WHERE partition = -1 AND (hash, substr(id, 1, 16)) IN (
SELECT hash, substr(id, 1, 16) FROM object_references WHERE record_offset = -3)

-- name: mark_orphaned_reference
UPDATE object_references SET record_offset = -2 WHERE id = :id

-- name: mark_orphaned_references
UPDATE object_references SET record_offset = -2, created_at = MAX(created_at, :now) WHERE record_offset = -1

-- name: drop_orphaned_references
DELETE FROM object_references WHERE record_offset = -2 AND created_at < :before
AND NOT EXISTS (SELECT 1 FROM segments s WHERE s.topic_id = object_references.topic_id
AND s.appended_at < object_references.created_at + :margin)
AND NOT EXISTS (SELECT 1 FROM snapshots s WHERE s.topic_id = object_references.topic_id AND s.is_base = 1)
AND NOT EXISTS (SELECT 1 FROM partitions p WHERE p.topic_id = object_references.topic_id AND p.active IS NOT NULL
AND p.end_offset = p.start_offset)

-- name: orphaned_references
SELECT id, hash, topic_id FROM object_references WHERE record_offset = -2 AND partition = -1 AND created_at < :before

-- name: placeholder_references
SELECT id FROM object_references WHERE partition = -2

-- name: postpone_orphaned_reference
UPDATE object_references SET created_at = :now WHERE id = :id

-- name: add_found_reference
INSERT INTO object_references (id, hash, topic_id, partition, record_offset, created_at)
SELECT :id, :hash, :topic_id, :partition, :record_offset, :created_at WHERE NOT EXISTS (
SELECT 1 FROM object_references WHERE topic_id = :topic_id AND partition = :partition
AND record_offset = :record_offset AND hash = :hash)

-- name: unreferenced_objects
SELECT o.hash, o.bytes FROM objects o
WHERE NOT EXISTS (SELECT 1 FROM object_references r WHERE r.hash = o.hash) ORDER BY o.hash

-- name: drop_object
DELETE FROM objects WHERE hash = :hash

-- name: copy_object_reference
INSERT INTO object_references (id, hash, topic_id, partition, record_offset, created_at)
SELECT :id, :hash, topic_id, partition, :record_offset, :created_at FROM partitions
WHERE topic_id = :topic_id AND partition = :partition
AND EXISTS (SELECT 1 FROM object_references WHERE hash = :hash AND topic_id = :source_id)
