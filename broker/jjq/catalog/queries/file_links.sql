-- name: link_topic
-- A topic that a rename has left behind is already linked to the new name.
INSERT INTO topic_links (topic_id, name, table_id, dropped_at) VALUES (:topic_id, :name, :table_id, :now)
ON CONFLICT (topic_id) DO UPDATE SET table_id = excluded.table_id, dropped_at = excluded.dropped_at

-- name: rename_topic_links
UPDATE topic_links SET name = :new_name WHERE name = :name

-- name: topic_links
SELECT topic_id, table_id, dropped_at FROM topic_links WHERE name = :name OR table_id = :table_id

-- name: linked_hidden_topics
SELECT t.id, t.name FROM topics t WHERE t.name > '#' AND t.name < '#s'
AND (SELECT name FROM topic_links WHERE topic_id = t.id) = :name

-- name: object_links
SELECT hash, topic_id FROM object_links

-- name: has_due_links
SELECT 1 FROM topic_links WHERE dropped_at <= :before UNION ALL SELECT 1 FROM object_links LIMIT 1

-- name: drop_spent_object_links
DELETE FROM object_links WHERE NOT EXISTS (
    SELECT 1 FROM uploads u WHERE u.key > 'objects/' || object_links.hash AND u.key < 'objects/' || object_links.hash || '.'
    AND u.state <> 'live')
AND (EXISTS (SELECT 1 FROM object_references r WHERE r.hash = object_links.hash)
    OR NOT EXISTS (SELECT 1 FROM objects o WHERE o.hash = object_links.hash))

-- name: drop_spent_topic_links
-- EXCEPT reads the uploads once. With NOT IN, PostgreSQL may read them again for each link.
DELETE FROM topic_links WHERE dropped_at <= :before AND topic_id IN (
    SELECT topic_id FROM topic_links l WHERE dropped_at <= :before
    AND NOT EXISTS (SELECT 1 FROM topics t WHERE t.id = l.topic_id)
    AND NOT EXISTS (SELECT 1 FROM garbage WHERE path >= 'topics/' || l.topic_id AND path < 'topics/' || l.topic_id || '0')
    AND NOT EXISTS (SELECT 1 FROM object_references r WHERE r.topic_id = l.topic_id)
    EXCEPT SELECT topic_id FROM object_links
    EXCEPT SELECT {topic_of_key} FROM uploads WHERE state <> 'live')
