-- Appends, commits and reads. The statements that call a function are for `PostgresDriver.call`.

-- name: append_topic
append_topic(:part::json, :bodies)

-- name: append_topics
append_topics(:parts::json, :bodies)

-- name: append_uploads
append_uploads(:topic_id, :partition_count, :requests::json)

-- name: commit_files
commit_files_versioned(:request, :writer::json, :definitions::json, :files::json, :bodies, :changes::json)

-- name: close_tails
close_tails(:topic_id, :due)

-- name: definition
SELECT t.id, t.name, t.partitions, t.config, t.schema_version, t.created_at, s.schema, p.lineage,
concat_ws(' ', t.partitions, t.schema_version, p.lineage, hashtextextended(t.config, 0))
FROM topics t JOIN topic_schemas s ON s.topic_id = t.id AND s.version = t.schema_version
JOIN partitions p ON p.topic_id = t.id AND p.partition = 0 WHERE t.id = :topic_id

-- name: receipts
SELECT id, base, stamp FROM receipts WHERE id = ANY(:ids::text[])

-- name: live_segments
SELECT uuid FROM segments WHERE uuid = ANY(:uuids::text[])

-- name: abort_uploads
UPDATE uploads SET state = 'dead', changed_at = now_us() WHERE key = ANY(:keys::text[]) AND state = 'pending'

-- name: has_old_tail
SELECT 1 FROM partitions p JOIN tails t ON t.uuid = p.active
WHERE p.topic_id = :topic_id AND t.length > 0 AND t.closes_at <= :now LIMIT 1

-- name: topic_ends
SELECT n.id, n.name, p.partition, p.start_offset, COALESCE(t.end_offset, p.end_offset), p.lineage
FROM topics n JOIN partitions p ON p.topic_id = n.id LEFT JOIN tails t ON t.uuid = p.active
WHERE :names::text[] IS NULL OR n.name = ANY(:names::text[]) ORDER BY n.name, p.partition

-- The next four statements start with the columns that `Tails` reads. A segment's columns may follow.

-- name: followed_partitions
SELECT p.partition, p.start_offset, p.end_offset, p.lineage, p.prefix_max_ts, p.active, p.active_schema,
t.end_offset, t.length, t.min_ts, t.max_ts, t.prefix_max_ts, t.appended_at, n.id, n.name, n.partitions,
concat_ws(' ', n.partitions, n.schema_version, z.lineage, hashtextextended(n.config, 0))
FROM unnest(:topic_ids::text[], :partitions::bigint[]) r(topic_id, partition)
JOIN partitions p ON p.topic_id = r.topic_id AND p.partition = r.partition LEFT JOIN tails t ON t.uuid = p.active
JOIN topics n ON n.id = p.topic_id JOIN partitions z ON z.topic_id = p.topic_id AND z.partition = 0

-- name: ends
SELECT p.partition, p.start_offset, p.end_offset, p.lineage, p.prefix_max_ts, p.active, p.active_schema,
t.end_offset, t.length, t.min_ts, t.max_ts, t.prefix_max_ts, t.appended_at
FROM partitions p LEFT JOIN tails t ON t.uuid = p.active
WHERE p.topic_id = :topic_id AND p.partition = ANY(:partitions::bigint[])

-- name: ends_and_topic
-- Only the row of the partition :first has the topic's columns.
SELECT p.partition, p.start_offset, p.end_offset, p.lineage, p.prefix_max_ts, p.active, p.active_schema,
t.end_offset, t.length, t.min_ts, t.max_ts, t.prefix_max_ts, t.appended_at,
d.id, d.name, d.partitions, d.config, d.schema_version, d.created_at, s.schema
FROM partitions p LEFT JOIN tails t ON t.uuid = p.active
LEFT JOIN topics d ON d.id = p.topic_id AND p.partition = :first
LEFT JOIN topic_schemas s ON s.topic_id = d.id AND s.version = d.schema_version
WHERE p.topic_id = :topic_id AND p.partition = ANY(:partitions::bigint[])

-- name: covering_segments
SELECT p.partition, p.start_offset, p.end_offset, p.lineage, p.prefix_max_ts, p.active, p.active_schema,
t.end_offset, t.length, t.min_ts, t.max_ts, t.prefix_max_ts, t.appended_at, r.number,
(SELECT name FROM topics WHERE id = p.topic_id),
s.uuid, s.kind, s.base, s.end_offset, s.length, s.crc, s.meta_crc, s.schema_version, s.min_ts, s.max_ts, s.prefix_max_ts,
s.appended_at, s.level, (SELECT u.key FROM uploads u WHERE u.subject = s.uuid AND u.state = 'live')
FROM unnest(:topic_ids::text[], :partitions::bigint[], :starts::bigint[], :ends::bigint[])
WITH ORDINALITY r(topic_id, partition, low, high, number)
JOIN partitions p ON p.topic_id = r.topic_id AND p.partition = r.partition LEFT JOIN tails t ON t.uuid = p.active
LEFT JOIN LATERAL (
    SELECT * FROM segments WHERE topic_id = p.topic_id AND partition = p.partition AND r.low < p.end_offset
    AND base < r.high AND end_offset > r.low AND base >= COALESCE(
        (SELECT MAX(base) FROM segments WHERE topic_id = p.topic_id AND partition = p.partition AND base <= r.low), 0)
    ORDER BY base) s ON true
ORDER BY r.number, s.base

-- name: first_segments_with
-- Timestamps can go backwards, so the search starts where the running maximum reaches the time.
SELECT p.partition, p.start_offset, p.end_offset, p.lineage, p.prefix_max_ts, p.active, p.active_schema,
t.end_offset, t.length, t.min_ts, t.max_ts, t.prefix_max_ts, t.appended_at,
s.uuid, s.kind, s.base, s.end_offset, s.length, s.crc, s.meta_crc, s.schema_version, s.min_ts, s.max_ts, s.prefix_max_ts,
s.appended_at, s.level, (SELECT u.key FROM uploads u WHERE u.subject = s.uuid AND u.state = 'live')
FROM partitions p LEFT JOIN tails t ON t.uuid = p.active LEFT JOIN LATERAL (
    SELECT * FROM segments WHERE topic_id = p.topic_id AND partition = p.partition AND max_ts >= :ts AND base >= (
        SELECT base FROM segments WHERE topic_id = p.topic_id AND partition = p.partition AND prefix_max_ts >= :ts
        ORDER BY prefix_max_ts, base LIMIT 1)
    ORDER BY base LIMIT 1) s ON true
WHERE p.topic_id = :topic_id AND p.partition = ANY(:partitions::bigint[])

-- name: append_sequenced_uploads
append_sequenced_uploads(:topic_id, :partition_count, :requests::json)
