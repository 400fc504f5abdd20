-- The members of consumer groups, and the time of their last use.

-- name: group_state
SELECT s.revision, s.generation, s.used_at, s.has_epochs,
CASE WHEN s.generation = g.generation THEN s.membership ELSE '' END, s.members_until > :now
FROM group_states s JOIN consumer_groups g ON g.name = s.name WHERE s.name = :name

-- name: group_states
SELECT s.name, s.revision, s.generation, s.used_at, s.has_epochs,
CASE WHEN s.generation = g.generation THEN s.membership ELSE '' END, s.members_until > :now
FROM group_states s JOIN consumer_groups g ON g.name = s.name

-- name: set_group_membership
INSERT INTO group_states VALUES (:name, :revision, :generation, :until, :now, 0, :membership)
ON CONFLICT (name) DO UPDATE SET revision = excluded.revision, generation = excluded.generation,
members_until = excluded.members_until, used_at = excluded.used_at, membership = excluded.membership

-- name: renew_group
UPDATE group_states SET members_until = :until, used_at = :now WHERE name = :name AND revision = :revision

-- name: note_group_commit
-- The row can be large, so it is rewritten at most once a second.
INSERT INTO group_states VALUES (:name, '', 0, 0, :now, :has_epochs, '')
ON CONFLICT (name) DO UPDATE SET used_at = excluded.used_at, has_epochs = excluded.has_epochs
WHERE group_states.has_epochs <> excluded.has_epochs OR group_states.used_at < excluded.used_at - 1000000

-- name: drop_group_state
DELETE FROM group_states WHERE name = :name

-- name: drop_group_offsets_in_topic
DELETE FROM group_offsets WHERE group_name = :name AND topic_id = :topic_id

-- name: date_groups
-- A group of version 0.3.0 counts as used when this first sees it.
INSERT INTO group_states SELECT g.name, '', 0, 0, :now, 0, '' FROM consumer_groups g
WHERE NOT EXISTS (SELECT 1 FROM group_states s WHERE s.name = g.name) ON CONFLICT DO NOTHING

-- name: unused_groups
SELECT g.name, s.used_at FROM consumer_groups g LEFT JOIN group_states s ON s.name = g.name
WHERE s.used_at IS NULL OR s.used_at < :before ORDER BY g.name

-- name: group_positions
-- For every partition of the topics in which a group has an offset, in one topic or, for '', in all.
SELECT p.topic_id, p.partition, g.group_name, o.next_offset
FROM (SELECT DISTINCT group_name, topic_id FROM group_offsets WHERE :topic_id IN ('', topic_id)) g
JOIN partitions p ON p.topic_id = g.topic_id
LEFT JOIN group_offsets o ON o.group_name = g.group_name AND o.topic_id = p.topic_id AND o.partition = p.partition
ORDER BY g.group_name
