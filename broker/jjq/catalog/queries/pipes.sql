-- Pipes and their positions.

-- name: pipes
SELECT p.id, p.name, p.source_id, p.target_id, p.settings, p.state, p.problem, p.revision, p.created_at, s.partitions,
    p.target_id IS NOT NULL AND t.id IS NULL
FROM pipes p LEFT JOIN topics s ON s.id = p.source_id LEFT JOIN topics t ON t.id = p.target_id ORDER BY p.name

-- name: pipe_revision
SELECT revision, target_id FROM pipes WHERE id = :id

-- name: pipe_route
SELECT source_id || ' ' || target_id FROM pipes WHERE id = :id AND target_id IS NOT NULL

-- name: add_pipe
INSERT INTO pipes VALUES (:id, :name, :source_id, :target_id, :settings, :state, NULL, 0, :created_at)
ON CONFLICT DO NOTHING

-- name: set_pipe_state
UPDATE pipes SET state = :state, problem = :problem, revision = revision + 1 WHERE id = :id

-- name: set_pipe_settings
UPDATE pipes SET settings = :settings, revision = revision + 1 WHERE id = :id

-- name: overtake_pipes
UPDATE pipes SET revision = revision + 1 WHERE target_id = :target_id OR target_id IS NULL

-- name: take_over_pipe
UPDATE pipes SET source_id = :source_id, target_id = :target_id, settings = :settings, created_at = :created_at,
state = CASE WHEN state = 'paused' THEN state ELSE 'running' END, problem = NULL, revision = revision + 1 WHERE id = :id

-- name: stop_pipes
UPDATE pipes SET state = 'stopped', problem = :problem, revision = revision + 1

-- name: set_pipe_target
UPDATE pipes SET target_id = :target_id WHERE id = :id AND target_id IS NULL

-- name: drop_pipe
DELETE FROM pipes WHERE id = :id

-- name: pipe_positions
SELECT pipe_id, partition, next_offset, lineage, row_count, dead_count, blocked, delay FROM pipe_positions
WHERE pipe_id = :id

-- name: all_pipe_positions
SELECT pipe_id, partition, next_offset, lineage, row_count, dead_count, blocked, delay FROM pipe_positions

-- name: set_pipe_position
INSERT INTO pipe_positions VALUES (:id, :partition, :offset, :lineage, :rows, :dead, :blocked, :delay)
ON CONFLICT (pipe_id, partition) DO UPDATE SET next_offset = excluded.next_offset, lineage = excluded.lineage,
row_count = excluded.row_count, dead_count = excluded.dead_count, blocked = excluded.blocked, delay = excluded.delay

-- name: unblock_pipe
UPDATE pipe_positions SET blocked = CASE WHEN blocked > 0 THEN :blocked ELSE 0 END, delay = NULL WHERE pipe_id = :id

-- name: drop_pipe_positions
DELETE FROM pipe_positions WHERE pipe_id = :id

-- name: move_pipe_positions
UPDATE pipe_positions SET pipe_id = :new_id WHERE pipe_id = :id

-- name: inherit_pipe_positions
INSERT INTO pipe_positions
SELECT substr(pipe_id, 1, 32) || :new, partition, next_offset, lineage, row_count, dead_count, blocked, delay
FROM pipe_positions WHERE substr(pipe_id, 33) = :old
ON CONFLICT DO NOTHING

-- name: drop_lost_routes
-- A deleted pipe's positions are kept under the IDs of its source and target, for as long as both exist.
DELETE FROM pipe_positions WHERE length(pipe_id) = 65
AND (SELECT count(*) FROM topics WHERE id IN (substr(pipe_id, 1, 32), substr(pipe_id, 34))) < 2

-- name: pipe_rescues
SELECT pipe_id, row_count FROM pipe_rescues

-- name: add_pipe_rescues
INSERT INTO pipe_rescues VALUES (:id, :rows)
ON CONFLICT (pipe_id) DO UPDATE SET row_count = pipe_rescues.row_count + excluded.row_count

-- name: move_pipe_rescues
UPDATE pipe_rescues SET pipe_id = :new_id WHERE pipe_id = :id

-- name: drop_pipe_rescues
DELETE FROM pipe_rescues WHERE pipe_id = :id

-- name: first_unpiped
-- Like first_unread.
SELECT p.source_id, t.partition, 'pipe', p.name, COALESCE(c.next_offset, 0), NULL
FROM pipes p JOIN partitions t ON t.topic_id = p.source_id
LEFT JOIN pipe_positions c ON c.pipe_id = p.id AND c.partition = t.partition WHERE :topic_id IN ('', p.source_id)
