-- name: job_entries
SELECT key, value FROM meta WHERE (key > 'exports ' AND key < 'exports!') OR (key > 'unlisted ' AND key < 'unlisted!')

-- name: table_had_topic
SELECT 1 FROM versions WHERE origin = :origin AND topic_id = :topic_id LIMIT 1
