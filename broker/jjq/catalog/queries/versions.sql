-- name: versions
SELECT number, recorded_at, operation, added, removed, writer, topic_id, schema_version, starts, ends, lineages
FROM versions WHERE origin = :origin AND number <= :newest ORDER BY number DESC LIMIT :count

-- name: offsets_and_last_version
SELECT p.partition, p.start_offset, p.end_offset, p.lineage, v.* FROM partitions p
LEFT JOIN (SELECT * FROM versions WHERE origin = :origin ORDER BY number DESC LIMIT 1) v ON p.partition = 0
WHERE p.topic_id = :topic_id ORDER BY p.partition

-- name: add_version
INSERT INTO versions VALUES (:origin, :number, :recorded_at, :operation, :added, :removed, :writer, :topic_id,
:schema_version, :starts, :ends, :lineages)

-- name: add_version_details
INSERT INTO version_details VALUES (:origin, :number, :command, :inserted, :updated, :deleted, :statement_id)

-- name: version_details
SELECT number, command, inserted, updated, deleted, statement_id FROM version_details
WHERE origin = :origin AND number >= :oldest AND (:statement_id = '' OR statement_id = :statement_id)

-- name: add_version_user_metadata
INSERT INTO version_user_metadata VALUES (:origin, :number, :user_metadata)

-- name: version_user_metadata
SELECT number, user_metadata FROM version_user_metadata WHERE origin = :origin AND number >= :oldest

-- name: thin_versions
-- Keeps the last 1,000 versions, and the last 500 that did more than append, each with the one before it.
-- While a replaced topic exists, its last version and the next one, which replaced it, stay too.
DELETE FROM versions WHERE origin = :origin
AND number < (SELECT number FROM versions WHERE origin = :origin ORDER BY number DESC LIMIT 1 OFFSET 999)
AND number NOT IN (
    SELECT kept.number - steps.back FROM (SELECT 0 AS back UNION SELECT 1) steps, (
        SELECT number FROM versions WHERE origin = :origin AND operation NOT IN ('append', 'push', 'trim')
        ORDER BY number DESC LIMIT 500) kept)
AND number NOT IN (
    SELECT last_version.number + steps.ahead FROM (SELECT 0 AS ahead UNION SELECT 1) steps, (
        SELECT MAX(number) AS number, topic_id FROM versions WHERE origin = :origin GROUP BY topic_id) last_version
    WHERE EXISTS (SELECT 1 FROM topics t WHERE t.id = last_version.topic_id))

-- name: unlist_feed_versions
-- Keeps the last few with this writer, and those just before a write.
DELETE FROM versions WHERE origin = :origin AND writer = :writer
AND number <= (
    SELECT number FROM versions WHERE origin = :origin AND writer = :writer ORDER BY number DESC LIMIT 1 OFFSET :kept)
AND NOT EXISTS (
    SELECT 1 FROM versions later
    WHERE later.origin = :origin AND later.number = versions.number + 1 AND later.operation NOT IN ('push', 'trim'))

-- name: keep_version_listed
UPDATE versions SET writer = NULL WHERE origin = :origin AND number = :number

-- name: last_load
SELECT MAX(number) FROM versions
WHERE origin = :origin AND topic_id = :topic_id AND operation = 'load' AND recorded_at >= :since

-- name: version_origins
SELECT DISTINCT origin FROM versions

-- name: add_deleted_names
-- Puts the new lines first, and cuts off the oldest.
INSERT INTO meta (key, value) VALUES (:key, :lines)
ON CONFLICT (key) DO UPDATE SET value = substr(excluded.value || meta.value, 1, CAST(:characters AS INTEGER))

-- name: drop_versions
DELETE FROM versions WHERE origin = :origin

-- name: topic_id_at_time
SELECT topic_id FROM versions WHERE origin = :origin AND recorded_at <= :time_us ORDER BY number DESC LIMIT 1

-- name: topic_ids_between
SELECT id FROM topics WHERE id >= :low AND id < :high

-- name: topics_by_ids
SELECT t.id, t.name, t.partitions, t.config, t.schema_version, t.created_at, s.schema
FROM topics t JOIN topic_schemas s ON s.topic_id = t.id AND s.version = t.schema_version
WHERE t.id IN (SELECT value FROM json_each(:topic_ids))
AND (:retired = 1 OR NOT EXISTS (SELECT 1 FROM meta WHERE key = 'retired ' || t.id))

-- name: partitions_of_topics
SELECT topic_id, active, partition, start_offset, end_offset, lineage FROM partitions
WHERE topic_id IN (SELECT value FROM json_each(:topic_ids)) ORDER BY topic_id, partition

-- name: lineage_starts_of_topics
SELECT topic_id, partition, number, start_offset FROM lineages WHERE topic_id IN (SELECT value FROM json_each(:topic_ids))

-- name: first_lost_offsets
SELECT topic_id, partition, MIN(base) FROM segments
WHERE kind = 'lost' AND topic_id IN (SELECT value FROM json_each(:topic_ids)) GROUP BY topic_id, partition

-- name: freed_names
-- The settings of the renamed topics, and the names of the deleted ones.
SELECT id, config FROM topics WHERE config LIKE {renamed}
UNION ALL SELECT NULL, value FROM meta WHERE key = :key
