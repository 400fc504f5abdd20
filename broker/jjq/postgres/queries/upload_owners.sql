-- name: add_upload_owners
INSERT INTO upload_owners (key, topic_id, statement_id, writer_id, batch_id)
SELECT *, :statement_id::text, :writer_id::text, :batch_id::bigint FROM unnest(:keys::text[], :topic_ids::text[])
ON CONFLICT DO NOTHING

-- name: abort_statement_uploads
WITH owned AS (DELETE FROM upload_owners WHERE statement_id = :statement_id RETURNING key)
UPDATE uploads SET state = 'dead', changed_at = now_us() WHERE key = ANY(ARRAY(SELECT key FROM owned)) AND state = 'pending'

-- name: statements_with_uploads
SELECT DISTINCT statement_id, topic_id, writer_id, batch_id, EXISTS (SELECT FROM ended_statements e WHERE e.id = statement_id)
FROM upload_owners

-- name: drop_settled_upload_owners
DELETE FROM upload_owners o WHERE NOT EXISTS (SELECT FROM uploads u WHERE u.key = o.key AND u.state = 'pending')
