-- name: end_statement
INSERT INTO ended_statements VALUES (:id, :now) ON CONFLICT DO NOTHING

-- name: ended_statement
SELECT ended_at FROM ended_statements WHERE id = :id

-- name: drop_ended_statements
DELETE FROM ended_statements WHERE ended_at <= :before

-- name: topic_segment_ids
SELECT uuid FROM segments WHERE topic_id = :topic_id
