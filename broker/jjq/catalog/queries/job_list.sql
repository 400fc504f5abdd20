-- name: job_entries
SELECT key, value FROM meta WHERE (key > 'exports ' AND key < 'exports!') OR (key > 'unlisted ' AND key < 'unlisted!')
OR (key > 'progress ' AND key < 'progress!')

-- name: channel_fetch_offsets
SELECT t.name, c.name, p.partition, p.fetch_offset
FROM channels c JOIN topics t ON t.id = c.topic_id JOIN channel_partitions p ON p.channel_id = c.id

-- name: table_had_topic
SELECT 1 FROM versions WHERE origin = :origin AND topic_id = :topic_id LIMIT 1
