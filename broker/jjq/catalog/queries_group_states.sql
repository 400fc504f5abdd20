-- The members of consumer groups, and the time of their last use.

-- name: group_state
SELECT s.revision, s.generation, s.used_at, s.has_epochs,
CASE WHEN s.generation = g.generation AND s.members_until > :now THEN s.membership ELSE '' END
FROM group_states s JOIN consumer_groups g ON g.name = s.name WHERE s.name = :name

-- name: group_states
SELECT s.name, s.revision, s.generation, s.used_at, s.has_epochs,
CASE WHEN s.generation = g.generation AND s.members_until > :now THEN s.membership ELSE '' END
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
