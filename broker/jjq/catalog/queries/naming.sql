-- Replacing and renaming topics, and declared namespaces.

-- name: rename_topic
UPDATE topics SET name = :name, created_at = :created_at WHERE id = :id

-- name: topic_users
SELECT COALESCE((SELECT 'switching' FROM meta WHERE key = 'follows ' || s.id), 'subscriber'), name
FROM subscribers s WHERE topic_id = :topic_id
UNION SELECT 'channel', name FROM channels WHERE topic_id = :topic_id OR dead_letter = :name
UNION SELECT 'group', group_name FROM held_offsets WHERE topic_id = :topic_id
UNION SELECT 'group', group_name FROM group_offsets WHERE topic_id = :topic_id ORDER BY 1, 2

-- name: objects_of_topic
SELECT DISTINCT hash FROM object_references WHERE topic_id = :topic_id

-- name: namespaces
SELECT value FROM meta WHERE key LIKE 'namespace %' ORDER BY value

-- name: add_namespace
INSERT INTO meta (key, value) VALUES ('namespace ' || :name, :name) ON CONFLICT DO NOTHING

-- name: drop_namespace
DELETE FROM meta WHERE key = 'namespace ' || :name

-- name: hidden_topics
SELECT t.id, t.name, t.partitions, t.config, t.schema_version, t.created_at, s.schema,
(SELECT COALESCE(SUM(end_offset - start_offset), 0) FROM partitions WHERE topic_id = t.id)
- (SELECT COALESCE(SUM(end_offset - base), 0) FROM segments WHERE topic_id = t.id AND kind = 'lost'),
(SELECT COALESCE(SUM(length), 0) FROM segments WHERE topic_id = t.id)
FROM topics t JOIN topic_schemas s ON s.topic_id = t.id AND s.version = t.schema_version
WHERE t.name > '#' AND t.name < '#s' AND t.name LIKE :pattern
AND (:retired = 1 OR NOT EXISTS (SELECT 1 FROM meta WHERE key = 'retired ' || t.id)) ORDER BY t.created_at, t.id

-- name: retire_topic
INSERT INTO meta (key, value) SELECT 'retired ' || id, :now FROM topics WHERE id = :topic_id ON CONFLICT DO NOTHING

-- name: retired_topics
SELECT substr(key, 9), value FROM meta WHERE key > 'retired ' AND key < 'retired!' ORDER BY value LIMIT :count

-- name: add_topic_lineage
INSERT INTO lineages (topic_id, partition, number, start_offset)
SELECT topic_id, partition, :number, end_offset FROM partitions WHERE topic_id = :topic_id

-- name: set_topic_lineage
UPDATE partitions SET lineage = :number WHERE topic_id = :topic_id

-- name: channel_letter_topics
SELECT dead_letter FROM channels
UNION SELECT t.name FROM topics t JOIN meta m ON m.key IN ('dead letters ' || t.id, 'channel letters ' || t.id)

-- name: all_topic_ids
SELECT id FROM topics t WHERE NOT EXISTS (SELECT 1 FROM meta WHERE key = 'retired ' || t.id)
