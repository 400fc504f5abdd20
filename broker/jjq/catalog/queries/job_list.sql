-- name: job_entries
SELECT key, value FROM meta WHERE (key > 'exports ' AND key < 'exports!') OR (key > 'unlisted ' AND key < 'unlisted!')
OR (key > 'progress ' AND key < 'progress!') OR (key > 'failure ' AND key < 'failure!')
OR (key > 'failed start ' AND key < 'failed start!')

-- name: last_dead_letters
-- The kind and ID of each reader, or a pipe's name, with the time of its last dead letter and a channel's topic for them.
SELECT 'channel', t.name || '/' || c.name, m.value, c.dead_letter
FROM channels c JOIN topics t ON t.id = c.topic_id JOIN meta m ON m.key = 'last dead channel ' || c.id
UNION ALL SELECT 'pipe', p.name, m.value, NULL FROM pipes p JOIN meta m ON m.key = 'last dead pipe ' || p.id
UNION ALL SELECT 'query', w.id, m.value, NULL FROM writers w JOIN meta m ON m.key = 'last dead writer ' || w.id

-- name: channel_backlogs
-- A lease that was revived, or returned by its consumer, has the due time 0.
SELECT t.name, c.name, p.partition, p.fetch_offset, l.due_at, CASE WHEN l.revived = 1 THEN m.value END
FROM channels c JOIN topics t ON t.id = c.topic_id JOIN channel_partitions p ON p.channel_id = c.id
LEFT JOIN meta m ON m.key = 'last revival ' || c.id
LEFT JOIN (
SELECT channel_id, partition, MIN(NULLIF(due_at, 0)) AS due_at,
MAX(CASE WHEN due_at = 0 AND reason = 'revived' THEN 1 ELSE 0 END) AS revived
FROM channel_leases WHERE channel_id IN (SELECT id FROM channels) AND due_at <= :now GROUP BY channel_id, partition
) l ON l.channel_id = c.id AND l.partition = p.partition

-- name: returned_leases
SELECT t.name, c.name, l.id, l.partition, l.start_offset, l.end_offset, l.done, l.pending, l.attempts, l.consumer_id,
l.due_at, l.key_hash, l.reason
FROM channels c JOIN topics t ON t.id = c.topic_id JOIN channel_leases l ON l.channel_id = c.id
WHERE l.channel_id IN (SELECT id FROM channels) AND l.due_at = 0 AND COALESCE(l.reason, '') <> 'revived'

-- name: parked_offsets
-- The first parked record of each partition, the first that was deferred, and the time of the revival of any.
SELECT t.name, c.name, l.partition,
MIN(CASE WHEN COALESCE(l.reason, '') NOT IN ('deferred', 'revived') THEN l.start_offset END),
MIN(CASE WHEN l.reason = 'deferred' THEN l.start_offset END),
MAX(CASE WHEN l.reason = 'revived' THEN m.value END)
FROM channels c JOIN topics t ON t.id = c.topic_id JOIN channel_leases l ON l.channel_id = c.id
LEFT JOIN meta m ON m.key = 'last revival ' || c.id
WHERE l.channel_id IN (SELECT id FROM channels WHERE ordered = 1) AND l.due_at = :never AND l.key_hash IS NOT NULL
GROUP BY t.name, c.name, l.partition

-- name: failed_writers
SELECT w.id FROM writers w JOIN meta m ON m.key = 'failure ' || w.id WHERE w.query_id = :query_id OR w.id = :writer

-- name: table_had_topic
SELECT 1 FROM versions WHERE origin = :origin AND topic_id = :topic_id LIMIT 1
