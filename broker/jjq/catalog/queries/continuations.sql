-- Moves the writers and consumers of a corrected topic to its successor.

-- name: start_draft_at
UPDATE partitions SET start_offset = :start_offset, end_offset = :start_offset
WHERE topic_id = :topic_id AND partition = :partition AND end_offset = 0 AND active IS NULL

-- name: copy_earlier_schemas
INSERT INTO topic_schemas SELECT :new, version, schema FROM topic_schemas WHERE topic_id = :old AND version < :version

-- name: copy_lineages
INSERT INTO lineages SELECT :new, partition, number, start_offset FROM lineages WHERE topic_id = :old
ON CONFLICT DO NOTHING

-- name: copy_current_lineages
UPDATE partitions SET lineage = (
SELECT p.lineage FROM partitions p WHERE p.topic_id = :old AND p.partition = partitions.partition) WHERE topic_id = :new

-- name: copy_pause
UPDATE topics SET paused = (SELECT t.paused FROM topics t WHERE t.id = :old) WHERE id = :new

-- name: copy_unplaced_references
-- Their records may end up in either topic, so the successor gets them as orphans, for which maintenance searches.
INSERT INTO object_references (id, hash, topic_id, partition, record_offset, created_at)
SELECT substr(id, 1, 16) || substr(:new, 1, 16), hash, :new, -1, -2, created_at FROM object_references
WHERE topic_id = :old AND partition = -1

-- name: copy_producer_batches
INSERT INTO producer_batches
SELECT :new, partition, producer, epoch, sequence, row_count, base, stamp, appended_at FROM producer_batches
WHERE topic_id = :old

-- name: move_subscribers
UPDATE subscribers SET topic_id = :new WHERE topic_id = :old

-- name: move_channels
UPDATE channels SET topic_id = :new WHERE topic_id = :old

-- name: move_group_offsets
UPDATE group_offsets SET topic_id = :new WHERE topic_id = :old

-- name: move_pipes
UPDATE pipes SET source_id = replace(source_id, :old, :new), target_id = replace(target_id, :old, :new),
revision = revision + 1 WHERE :old IN (source_id, target_id)

-- name: copy_routes_to_target
INSERT INTO pipe_positions
SELECT substr(pipe_id, 1, 33) || :new, partition, next_offset, lineage, row_count, dead_count, blocked, delay
FROM pipe_positions WHERE substr(pipe_id, 33) = ' ' || :old AND EXISTS (SELECT 1 FROM pipes WHERE target_id = :new)

-- name: routes_from_source
SELECT pipe_id, partition, next_offset, lineage, row_count, dead_count, blocked, delay FROM pipe_positions
WHERE length(pipe_id) = 65 AND substr(pipe_id, 1, 32) = :topic_id AND substr(pipe_id, 34) IN (SELECT id FROM topics)

-- name: revival_positions
SELECT id, name, dead_next FROM channels WHERE dead_topic_id = :topic_id

-- name: offsets_in_topic
SELECT topic_id, partition, 'group', group_name, next_offset, NULL FROM group_offsets
WHERE :topic_id IN ('', topic_id) AND next_offset >= 0

-- name: stream_states
SELECT s.name, m.value FROM subscribers s JOIN meta m ON m.key = 'stream state ' || s.id
WHERE :topic_id IN ('', s.topic_id)

-- name: note_trim
INSERT INTO meta (key, value)
SELECT 'trimmed ' || :topic_id, CAST(SUM(start_offset) AS TEXT) FROM partitions WHERE topic_id = :topic_id
ON CONFLICT (key) DO UPDATE SET value = excluded.value

-- name: is_upload_discarded
SELECT 1 FROM uploads WHERE key = :key AND state = 'dead'

-- name: first_held_jobs
SELECT name, partition, MIN(start_offset), is_in_flight FROM (
SELECT c.name, l.partition, l.start_offset, CASE WHEN l.consumer_id IS NULL THEN 0 ELSE 1 END AS is_in_flight
FROM channels c JOIN channel_leases l ON l.channel_id = c.id
WHERE c.topic_id = :topic_id AND (l.consumer_id IS NOT NULL OR l.due_at > :now)) held GROUP BY name, partition, is_in_flight

-- name: pushed_totals
SELECT (SELECT SUM(end_offset) FROM partitions WHERE topic_id = :topic_id),
(SELECT COALESCE(SUM(bytes), 0) FROM pushed WHERE topic_id = :topic_id),
(SELECT COALESCE(SUM(length), 0) FROM segments WHERE topic_id = :topic_id)

-- name: has_route_from
SELECT 1 FROM pipe_positions WHERE length(pipe_id) = 65 AND substr(pipe_id, 1, 32) = :topic_id LIMIT 1

-- name: refer_from_successor
-- This statement and the following ones move the rows of a catalog's backup, in a repair.
-- The offsets may have changed, so maintenance searches for the records.
INSERT INTO object_references (id, hash, topic_id, partition, record_offset, created_at)
SELECT hash || ':' || :new, hash, :new, -2, -1, MAX(created_at) FROM object_references WHERE topic_id = :old GROUP BY hash
ON CONFLICT DO NOTHING

-- name: move_pipe_targets
UPDATE pipes SET target_id = :new, revision = revision + 1 WHERE target_id = :old

-- name: channel_positions_in_topic
SELECT c.id, p.partition, p.fetch_offset,
(SELECT MIN(l.start_offset) FROM channel_leases l WHERE l.channel_id = c.id AND l.partition = p.partition)
FROM channels c JOIN channel_partitions p ON p.channel_id = c.id WHERE c.topic_id = :topic_id

-- name: drop_partition_leases
DELETE FROM channel_leases WHERE channel_id = :channel_id AND partition = :partition

-- name: rewind_channel
UPDATE channel_partitions SET fetch_offset = :offset WHERE channel_id = :channel_id AND partition = :partition

-- name: pipe_offsets
SELECT partition, next_offset FROM pipe_positions WHERE pipe_id = :id

-- name: set_pipe_offset
UPDATE pipe_positions SET next_offset = :offset WHERE pipe_id = :id AND partition = :partition
