-- name: abort_upload
UPDATE uploads SET state = 'dead', changed_at = :now WHERE key = :key AND state = 'pending'

-- name: copy_file_statistics
INSERT INTO file_statistics SELECT s.uuid, name, low, high, nulls FROM segments s, file_statistics f
WHERE s.uuid = :uuid AND f.uuid = :source ON CONFLICT DO NOTHING
