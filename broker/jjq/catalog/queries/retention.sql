-- Compaction and retention. "Between" means the segments that lie entirely within an offset range.

-- name: live_keys_before
SELECT u.key FROM segments s JOIN uploads u ON u.subject = s.uuid AND u.state = 'live'
WHERE s.topic_id = :topic_id AND s.base < :end_offset

-- name: retire_uploads_between
UPDATE uploads SET state = 'dead', changed_at = :now WHERE state = 'live' AND subject IN (
SELECT uuid FROM segments WHERE topic_id = :topic_id AND partition = :partition
AND base >= :start_offset AND base < :end_offset AND end_offset <= :end_offset)

-- name: drop_segments_between
DELETE FROM segments WHERE topic_id = :topic_id AND partition = :partition
AND base >= :start_offset AND base < :end_offset AND end_offset <= :end_offset

-- name: advance_start
UPDATE partitions SET start_offset = CASE WHEN start_offset < :end_offset THEN :end_offset ELSE start_offset END
WHERE topic_id = :topic_id AND partition = :partition

-- name: advance_start_to_segment
-- It waits for a correction and, except in a forced vacuum, for a pipe. Either may have been created since the end was chosen.
UPDATE partitions SET start_offset = COALESCE((
SELECT s.end_offset FROM segments s WHERE s.topic_id = :topic_id AND s.partition = :partition
AND s.base < :end_offset AND s.end_offset <= :end_offset AND NOT EXISTS (
SELECT 1 FROM pipes p LEFT JOIN pipe_positions c ON c.pipe_id = p.id AND c.partition = :partition
WHERE :passes_pipes = 0 AND p.source_id = :topic_id AND COALESCE(c.next_offset, 0) < s.end_offset)
ORDER BY s.base DESC LIMIT 1), start_offset)
WHERE topic_id = :topic_id AND partition = :partition AND NOT EXISTS (
SELECT 1 FROM topics t JOIN topics d ON d.name > '#new:' AND d.name < '#new;' AND substr(d.name, 39) = t.name
WHERE t.id = :topic_id AND d.created_at > :drafts_since AND d.config LIKE {correcting})

-- name: segments_before_start
SELECT p.partition, s.uuid, s.kind, s.base, s.end_offset, s.length, s.crc, s.meta_crc, s.schema_version, s.min_ts,
s.max_ts, s.prefix_max_ts, s.appended_at, s.level
FROM partitions p CROSS JOIN segments s WHERE p.topic_id = :topic_id AND s.topic_id = p.topic_id
AND s.partition = p.partition AND s.base < p.start_offset

-- name: closed_segments
SELECT partition, uuid, kind, base, end_offset, length, crc, meta_crc, schema_version, min_ts, max_ts, prefix_max_ts,
appended_at, level FROM segments WHERE topic_id = :topic_id ORDER BY partition, base

-- name: first_unread
-- The first offset that each consumer has yet to finish, in one topic or, for '', in all.
SELECT s.topic_id, c.partition, 'subscriber', s.name, c.next_offset, NULL
FROM subscribers s JOIN cursors c ON c.subscriber_id = s.id WHERE :topic_id IN ('', s.topic_id)
UNION ALL
SELECT ch.topic_id, p.partition, 'channel', ch.name, p.fetch_offset, l.lowest
FROM channels ch JOIN channel_partitions p ON p.channel_id = ch.id LEFT JOIN (
SELECT channel_id, partition, MIN(start_offset) AS lowest FROM channel_leases
WHERE channel_id IN (SELECT id FROM channels WHERE :topic_id IN ('', topic_id)) GROUP BY channel_id, partition
) l ON l.channel_id = ch.id AND l.partition = p.partition WHERE :topic_id IN ('', ch.topic_id)
ORDER BY 3 DESC, 4

-- name: topics_of_subscriber
-- This statement and the next three give the topic and name of a consumer that is about to be deleted.
SELECT topic_id, name FROM subscribers WHERE id = :id

-- name: topics_of_channel
SELECT topic_id, name FROM channels WHERE id = :id

-- name: topics_of_pipe
SELECT source_id, name FROM pipes WHERE id = :id

-- name: topics_of_group
SELECT DISTINCT topic_id, group_name FROM group_offsets WHERE group_name = :id

-- name: add_released_name
-- One statement, because the deletions of different groups and pipes do not exclude each other.
INSERT INTO meta (key, value) VALUES (:key, :name)
ON CONFLICT (key) DO UPDATE SET value = meta.value || ' ' || excluded.value

-- name: released_names
SELECT key, value FROM meta WHERE key > 'released ' AND key < 'released!'

-- name: consumer_names
-- In one topic or, for '', in all.
SELECT topic_id, name FROM subscribers WHERE :topic_id IN ('', topic_id)
UNION SELECT topic_id, name FROM channels WHERE :topic_id IN ('', topic_id)
UNION SELECT source_id, name FROM pipes WHERE :topic_id IN ('', source_id)
UNION SELECT topic_id, group_name FROM group_offsets WHERE :topic_id IN ('', topic_id)
