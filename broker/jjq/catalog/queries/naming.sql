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
{hidden_topics} WHERE t.name > '#' AND t.name < '#s' AND t.name LIKE :pattern
AND (:retired = 1 OR {is_not_retired}) ORDER BY t.created_at, {replaced_at}, t.id

-- name: newest_hidden_topics
-- The drafts of a name, its latest replaced topic, and some of the earlier ones.
{hidden_topics} WHERE t.id IN (
    SELECT id FROM topics WHERE name > '#new:' AND name < '#new;' AND substr(name, 39) = :name
    UNION ALL SELECT id FROM topics WHERE name = '#replaced:' || :name
    UNION ALL SELECT id FROM (
        SELECT id FROM topics t WHERE {is_earlier} AND substr(name, 44) = :name AND {is_not_retired}
        ORDER BY {replaced_at} DESC LIMIT :count) newest)
AND {is_not_retired} ORDER BY t.created_at, t.id

-- name: oldest_earlier_topics
SELECT id, name, partitions, config, schema_version, created_at, NULL FROM topics t
WHERE {is_earlier} AND substr(name, 44) = :name AND {is_not_retired} ORDER BY {replaced_at} LIMIT :count

-- name: count_earlier_topics
SELECT COUNT(*) - (
    SELECT COUNT(*) FROM meta WHERE key > 'retired ' AND key < 'retired!'
    AND (SELECT substr(name, 44) FROM topics WHERE id = substr(key, 9) AND {is_earlier}) = :name)
FROM topics WHERE {is_earlier} AND substr(name, 44) = :name

-- name: topic_bytes
-- The size of a topic's closed segments and snapshots, and whether it has large objects.
SELECT (SELECT COALESCE(SUM(length), 0) FROM segments WHERE topic_id = :topic_id)
+ (SELECT COALESCE(SUM(length), 0) FROM snapshots WHERE topic_id = :topic_id),
EXISTS (SELECT 1 FROM object_references WHERE topic_id = :topic_id)

-- name: objects_of_name
-- The large objects of a topic and of those that it has replaced.
SELECT DISTINCT r.hash FROM object_references r CROSS JOIN topics t
WHERE t.id = r.topic_id AND t.name IN (:name, '#replaced:' || :name, '#replaced-' || t.id || ':' || :name)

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
-- The topics whose metadata is worth caching. A table can have hundreds of earlier topics, whose files must not stay open.
SELECT id FROM topics t WHERE id IN ({awake_ids}) AND NOT {is_earlier} AND {is_not_retired}
