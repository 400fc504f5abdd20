-- Kafka's transactions.

-- name: transactional_id
SELECT t.*, (SELECT COALESCE(SUM(length(data)), 0) FROM held_chunks WHERE id = :id) FROM transactional_ids t WHERE id = :id

-- name: database_server
SELECT ''

-- name: transactional_ids
SELECT * FROM transactional_ids ORDER BY id

-- name: open_transactions
SELECT * FROM transactional_ids WHERE phase IN ('Ongoing', 'PrepareCommit') ORDER BY id

-- name: count_open_transactions
SELECT COUNT(*) FROM transactional_ids WHERE phase IN ('Ongoing', 'PrepareCommit')

-- name: due_transactions
SELECT * FROM transactional_ids WHERE due_at < :now ORDER BY phase NOT IN ('Ongoing', 'PrepareCommit') LIMIT 10000

-- name: transactions_in_topic
SELECT * FROM transactional_ids WHERE id IN (SELECT id FROM held_topics WHERE topic = :topic) ORDER BY id

-- name: transaction_sizes
SELECT t.id, t.phase, t.began_at, h.topic, h.records, h.bytes FROM transactional_ids t
LEFT JOIN held_topics h ON h.id = t.id WHERE t.phase IN ('Ongoing', 'PrepareCommit') ORDER BY t.id, h.topic

-- name: add_transactional_id
INSERT INTO transactional_ids VALUES (:id, :next, :phase, :began_at, :due_at, :state) ON CONFLICT DO NOTHING

-- name: update_transactional_id
UPDATE transactional_ids SET revision = :next, phase = :phase, began_at = :began_at, due_at = :due_at, state = :state
WHERE id = :id AND revision = :revision

-- name: drop_transactional_id
DELETE FROM transactional_ids WHERE id = :id AND revision = :revision

-- name: hold_topic
INSERT INTO held_topics SELECT :id, name, :records, :bytes FROM topics WHERE id = :topic_id AND name = :topic
AND name NOT LIKE '#%'
ON CONFLICT (id, topic) DO UPDATE
SET records = held_topics.records + excluded.records, bytes = held_topics.bytes + excluded.bytes

-- name: drop_held_topics
DELETE FROM held_topics WHERE id = :id

-- name: hold_chunk
INSERT INTO held_chunks SELECT :id, COALESCE(MAX(number), 0) + 1, :hash, :data FROM held_chunks WHERE id = :id

-- name: held_chunks
-- An object takes over the inline chunks before it, so any that remain have later records of their partitions.
SELECT number, hash, data FROM held_chunks WHERE id = :id ORDER BY hash IS NULL, number

-- name: drop_inline_chunks
DELETE FROM held_chunks WHERE id = :id AND hash IS NULL AND number <= :last

-- name: drop_held_chunks
DELETE FROM held_chunks WHERE id = :id

-- name: hold_object
UPDATE object_references SET record_offset = -4 WHERE id = :hash

-- name: release_held_objects
DELETE FROM object_references WHERE id IN (SELECT hash FROM held_chunks WHERE id = :id)

-- name: hold_offset
INSERT INTO held_offsets SELECT :id, :name, id, :partition, :offset, :lineage, :metadata FROM topics
WHERE id = :topic_id AND name NOT LIKE '#%'
ON CONFLICT (id, group_name, topic_id, partition) DO UPDATE
SET next_offset = excluded.next_offset, lineage = excluded.lineage, metadata = excluded.metadata

-- name: held_offsets
SELECT t.name, o.partition, i.id, i.due_at FROM held_offsets o JOIN topics t ON t.id = o.topic_id
JOIN transactional_ids i ON i.id = o.id WHERE o.group_name = :name

-- name: group_has_held_offsets
SELECT EXISTS (SELECT 1 FROM held_offsets WHERE group_name = :name) FROM consumer_groups WHERE name = :name

-- name: apply_held_offsets
INSERT INTO group_offsets SELECT o.group_name, o.topic_id, o.partition, o.next_offset, o.lineage, o.metadata
FROM held_offsets o JOIN topics t ON t.id = o.topic_id WHERE o.id = :id AND t.name NOT LIKE '#%'
ON CONFLICT (group_name, topic_id, partition) DO UPDATE
SET next_offset = excluded.next_offset, lineage = excluded.lineage, metadata = excluded.metadata

-- name: held_offsets_in_topic
-- The transaction may be aborted, so its group counts as being at the lower of the two offsets.
SELECT h.topic_id, h.partition, 'group', h.group_name, h.next_offset, COALESCE(o.next_offset, 0) FROM held_offsets h
LEFT JOIN group_offsets o ON o.group_name = h.group_name AND o.topic_id = h.topic_id AND o.partition = h.partition
WHERE :topic_id IN ('', h.topic_id)

-- name: move_held_offsets
UPDATE held_offsets SET topic_id = :new WHERE topic_id = :old

-- name: drop_held_offsets
DELETE FROM held_offsets WHERE id = :id

-- name: override_held_offsets
-- Those of one partition, of a topic if `partition` is -1, or of the whole group if `topic` is empty too.
DELETE FROM held_offsets WHERE group_name = :name AND :partition IN (-1, partition)
AND (:topic = '' OR topic_id = (SELECT id FROM topics WHERE name = :topic))
