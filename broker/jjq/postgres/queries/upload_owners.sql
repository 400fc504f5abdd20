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

-- name: begin_rewrites
-- Like `begin_uploads`, for the files that replace a topic's own. No statement has the ID `rewrite`.
WITH owners AS (
    INSERT INTO upload_owners (key, topic_id, statement_id)
    SELECT key, {topic_of_key}, 'rewrite' FROM unnest(:keys::text[]) AS key ON CONFLICT DO NOTHING)
INSERT INTO uploads (key, subject, bytes, state, evicted, changed_at)
SELECT *, 'pending', 1, now_us() FROM unnest(:keys::text[], :subjects::text[], :sizes::bigint[]) ON CONFLICT DO NOTHING

-- name: pending_uploads_with_owners
SELECT u.key, u.changed_at, COALESCE(o.statement_id = 'rewrite', false), o.writer_id
FROM uploads u LEFT JOIN upload_owners o ON o.key = u.key WHERE u.state <> 'live' AND u.state = 'pending'

-- name: uploads_of_dropped_drafts
SELECT key FROM uploads JOIN topic_links l ON l.topic_id = {topic_of_key}
WHERE state <> 'live' AND state = 'pending' AND l.table_id IS NULL AND l.dropped_at <= :before
AND NOT EXISTS (SELECT FROM topics t WHERE t.id = l.topic_id)

-- name: abort_unwanted_uploads
-- A push adds a large object's row before it begins an upload.
UPDATE uploads SET state = 'dead', changed_at = now_us() WHERE key = ANY(:keys::text[]) AND state = 'pending'
AND NOT EXISTS (SELECT FROM objects o WHERE o.hash = uploads.subject)

-- name: add_dead_objects
INSERT INTO uploads (key, subject, bytes, state, evicted, changed_at)
SELECT object, '', 0, 'dead', 1, now_us() FROM unnest(:keys::text[]) AS object
WHERE NOT EXISTS (SELECT FROM uploads u WHERE u.key >= object AND u.key < object || '$' OFFSET 0) ON CONFLICT DO NOTHING
