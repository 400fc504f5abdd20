-- name: bucket_usage
SELECT CASE WHEN u.state = 'dead' THEN 'obsolete_bytes' WHEN u.state = 'pending' THEN 'other_bytes'
WHEN t.name > '#' AND t.name < '#s' THEN 'replaced_bytes' WHEN n.uuid IS NOT NULL THEN 'snapshot_bytes'
ELSE 'records_bytes' END, SUM(u.bytes)
FROM uploads u LEFT JOIN segments s ON s.uuid = u.subject LEFT JOIN snapshots n ON n.uuid = u.subject
LEFT JOIN topics t ON t.id = COALESCE(s.topic_id, n.topic_id) GROUP BY 1

-- name: topic_names_by_id
SELECT id, name FROM topics

-- name: postpone_garbage
UPDATE garbage SET due_at = due_at + :delay WHERE path = :path
