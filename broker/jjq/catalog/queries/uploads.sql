-- name: add_upload
INSERT INTO uploads (key, subject, state, bytes, evicted, changed_at)
VALUES (:key, :subject, :state, :bytes, :evicted, :now) ON CONFLICT DO NOTHING

-- name: finish_upload
UPDATE uploads SET state = 'live' WHERE key = :key AND state = 'pending'
AND (EXISTS (SELECT 1 FROM segments s WHERE s.uuid = uploads.subject)
OR EXISTS (SELECT 1 FROM snapshots s WHERE s.uuid = uploads.subject)
OR EXISTS (SELECT 1 FROM objects o WHERE o.hash = uploads.subject))
AND NOT EXISTS (SELECT 1 FROM uploads other WHERE other.subject = uploads.subject AND other.state = 'live')

-- name: expire_uploads
UPDATE uploads SET state = 'dead', changed_at = :now WHERE state <> 'live' AND state = 'pending' AND changed_at <= :before

-- name: retire_upload
UPDATE uploads SET state = 'dead', changed_at = :now WHERE subject = :subject AND state = 'live'

-- name: retire_topic_uploads
UPDATE uploads SET state = 'dead', changed_at = :now WHERE state = 'live' AND subject IN (
SELECT uuid FROM segments WHERE topic_id = :topic_id)

-- name: live_upload
SELECT key FROM uploads WHERE subject = :subject AND state = 'live'

-- name: set_upload_evicted
UPDATE uploads SET evicted = :evicted WHERE subject = :subject AND state = 'live'

-- name: add_alias
INSERT INTO uploads (key, subject, state, bytes, evicted, changed_at)
SELECT :key, :subject, 'pending', bytes, :evicted, :now FROM uploads WHERE key = :source_key AND state = 'live'
ON CONFLICT DO NOTHING

-- name: pending_uploads
SELECT key FROM uploads WHERE state <> 'live' AND state = 'pending'

-- name: dead_upload_rows
SELECT key, changed_at FROM uploads WHERE state <> 'live' AND state = 'dead'

-- name: dead_uploads
-- An object is due with the row that died last. Its rows sort from `OBJECT` to before `OBJECT$`.
SELECT u.object FROM (
    SELECT key, changed_at, substr(key, 1, instr(key || '#', '#') - 1) AS object FROM uploads
    WHERE state <> 'live' AND state = 'dead' AND changed_at <= :before) u
WHERE NOT EXISTS (
    SELECT 1 FROM uploads other WHERE other.key >= u.object AND other.key < u.object || '$'
    AND (other.state <> 'dead' OR (other.changed_at, other.key) > (u.changed_at, u.key)))
ORDER BY u.changed_at LIMIT :most

-- name: outlived_uploads
-- The other dead rows have no effect on their object's deletion. One whose segment exists marks the object as damaged.
SELECT u.key FROM (
    SELECT key, subject, changed_at, substr(key, 1, instr(key || '#', '#') - 1) AS object FROM uploads
    WHERE state <> 'live' AND state = 'dead' AND changed_at <= :before) u
WHERE EXISTS (
    SELECT 1 FROM uploads other WHERE other.key >= u.object AND other.key < u.object || '$'
    AND (other.state <> 'dead' OR (other.changed_at, other.key) > (u.changed_at, u.key)))
AND NOT EXISTS (SELECT 1 FROM segments s WHERE s.uuid = u.subject) LIMIT :most

-- name: drop_outlived_upload
DELETE FROM uploads WHERE key = :key AND state = 'dead'

-- name: drop_upload
DELETE FROM uploads WHERE key >= :key AND key < :key || '$' AND state = 'dead'

-- name: upload_keys
SELECT key FROM uploads

-- name: upload_totals
SELECT state, COUNT(*), CAST(SUM(bytes) AS BIGINT) FROM uploads GROUP BY state

-- name: local_segments
SELECT s.uuid, s.kind, s.base, s.end_offset, s.length, s.crc, s.meta_crc, s.schema_version, s.min_ts, s.max_ts,
s.prefix_max_ts, s.appended_at, s.level, u.key
FROM segments s LEFT JOIN uploads u ON u.subject = s.uuid AND u.state = 'live'
WHERE s.topic_id = :topic_id AND s.partition = :partition AND s.kind <> 'lost' AND COALESCE(u.evicted, 0) = 0
ORDER BY s.base

-- name: local_objects
SELECT o.hash, o.bytes, MAX(r.created_at), u.key, r.topic_id
FROM objects o JOIN object_references r ON r.hash = o.hash AND r.record_offset <> -3
LEFT JOIN uploads u ON u.subject = o.hash AND u.state = 'live' WHERE COALESCE(u.evicted, 0) = 0
AND r.topic_id IN ({awake_ids}) GROUP BY o.hash, o.bytes, u.key, r.topic_id ORDER BY 3, 1

-- name: topic_objects
SELECT o.hash, o.bytes, MAX(r.created_at), u.key, r.topic_id
FROM objects o JOIN object_references r ON r.hash = o.hash AND r.record_offset <> -3
LEFT JOIN uploads u ON u.subject = o.hash AND u.state = 'live' WHERE r.topic_id = :topic_id
GROUP BY o.hash, o.bytes, u.key, r.topic_id

-- name: segment_tiers
SELECT u.evicted, COUNT(*), CAST(SUM(s.length) AS BIGINT)
FROM segments s LEFT JOIN uploads u ON u.subject = s.uuid AND u.state = 'live'
WHERE s.topic_id = :topic_id AND s.kind <> 'lost' GROUP BY u.evicted

-- name: object_tiers
SELECT u.evicted, COUNT(*), CAST(SUM(o.bytes) AS BIGINT)
FROM objects o LEFT JOIN uploads u ON u.subject = o.hash AND u.state = 'live' GROUP BY u.evicted

-- name: unevict_object
UPDATE uploads SET evicted = 0 WHERE state = 'live' AND subject = (SELECT hash FROM object_references WHERE id = :id)

-- name: add_orphaned_reference
INSERT INTO object_references (id, hash, topic_id, partition, record_offset, created_at)
SELECT :id, :hash, t.id, -1, -2, CAST(:now AS BIGINT) FROM topics t WHERE t.id = :topic_id
AND NOT EXISTS (SELECT 1 FROM object_references r WHERE r.hash = :hash AND r.topic_id = t.id)

-- name: oldest_unarchived_merge
SELECT MIN(s.appended_at) FROM segments s WHERE s.topic_id = :topic_id AND s.level > 0
AND NOT EXISTS (SELECT 1 FROM uploads u WHERE u.subject = s.uuid AND u.state = 'live')

-- name: uploads_of_equal_length
-- The parameters other than `max_ts` are JSON arrays.
SELECT u.key, s.partition, s.length, s.crc, s.meta_crc, s.min_ts, s.max_ts
FROM segments s CROSS JOIN uploads u ON u.subject = s.uuid AND u.state = 'live'
WHERE s.topic_id IN (SELECT value FROM json_each(:topic_ids)) AND s.partition IN (SELECT value FROM json_each(:partitions))
AND s.prefix_max_ts >= :max_ts AND s.length IN (SELECT value FROM json_each(:lengths))

-- name: is_object_damaged
-- A row of an uploaded object dies before its segment only if the object has failed a check.
SELECT 1 FROM uploads u CROSS JOIN segments s ON s.uuid = u.subject
WHERE u.key >= :object AND u.key < :object || '$' AND u.state = 'dead' LIMIT 1

-- name: aliased_segments
SELECT s.partition, s.uuid, s.kind, s.base, s.end_offset, s.length, s.crc, s.meta_crc, s.schema_version, s.min_ts, s.max_ts,
s.prefix_max_ts, s.appended_at, s.level, u.key
FROM segments s JOIN uploads u ON u.subject = s.uuid AND u.state = 'live'
WHERE s.topic_id = :topic_id AND u.key LIKE '%@%' ORDER BY s.partition, s.base

-- name: topic_uploads
SELECT substr(u.key, 1, instr(u.key || '#', '#') - 1), u.bytes, u.evicted
FROM segments s JOIN uploads u ON u.subject = s.uuid AND u.state = 'live'
WHERE s.topic_id = :topic_id
