-- Replacing and renaming topics, and declared namespaces.

-- name: rename_topic
UPDATE topics SET name = :name, created_at = :created_at WHERE id = :id

-- name: topic_users
SELECT 'subscriber', name FROM subscribers WHERE topic_id = :topic_id
UNION SELECT 'channel', name FROM channels WHERE topic_id = :topic_id OR dead_letter = :name
UNION SELECT 'group', group_name FROM group_offsets WHERE topic_id = :topic_id ORDER BY 1, 2

-- name: replaced_topics
SELECT id, name FROM topics WHERE name > '#replaced' AND name < '#replaced;'

-- name: objects_of_topic
SELECT DISTINCT hash FROM object_references WHERE topic_id = :topic_id

-- name: namespaces
SELECT value FROM meta WHERE key LIKE 'namespace %' ORDER BY value

-- name: add_namespace
INSERT INTO meta (key, value) VALUES ('namespace ' || :name, :name) ON CONFLICT DO NOTHING

-- name: drop_namespace
DELETE FROM meta WHERE key = 'namespace ' || :name
