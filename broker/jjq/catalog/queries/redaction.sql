-- name: drop_record_references
DELETE FROM object_references WHERE topic_id = :topic_id AND partition = :partition AND record_offset = :record_offset

-- name: erase_old_pages
-- The write-ahead log keeps deleted rows, such as the statistics of a replaced file.
PRAGMA wal_checkpoint(TRUNCATE)

-- name: letter_sources
SELECT key, value FROM meta WHERE key LIKE 'letters %' OR key LIKE 'dead letters %'

-- name: letter_routes
SELECT key, value FROM meta WHERE key LIKE 'letters %'

-- name: copy_letter_routes
-- The topic `new` may have the dead letters of the topic `old`.
INSERT INTO meta (key, value) SELECT substr(key, 1, length(key) - length(:old)) || :new, value FROM meta
WHERE key LIKE 'letters % ' || :old ON CONFLICT DO NOTHING
