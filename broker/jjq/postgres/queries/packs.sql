-- Packs; see storage/bucket/packs.py. The keys of a pack's parts sort between `OBJECT#` and `OBJECT$`.

-- name: dead_uploads
-- PostgreSQL's form returns objects. A pack is due with the part that died last.
SELECT split_part(u.key, '#', 1) FROM uploads u WHERE u.state <> 'live' AND u.state = 'dead' AND u.changed_at <= :before
AND NOT EXISTS (
    SELECT FROM uploads other
    WHERE other.key > split_part(u.key, '#', 1) || '#' AND other.key < split_part(u.key, '#', 1) || '$'
    AND (other.state <> 'dead' OR (other.changed_at, other.key) > (u.changed_at, u.key)) OFFSET 0)
ORDER BY u.changed_at LIMIT :most

-- name: drop_upload_together
DELETE FROM uploads WHERE state = 'dead' AND key = ANY(:key::text[] || ARRAY(
    SELECT part.key FROM unnest(:key::text[]) AS gone(key),
    LATERAL (SELECT key FROM uploads WHERE key > gone.key || '#' AND key < gone.key || '$' OFFSET 0) part))

-- name: parts_to_unpack
-- The live parts of packs that have a dead one, if they were committed by their topic's time in `limits`.
SELECT s.topic_id, s.partition, s.uuid, s.kind, s.base, s.end_offset, s.length, s.crc, s.meta_crc, s.schema_version,
s.min_ts, s.max_ts, s.prefix_max_ts, s.appended_at, s.level, u.key
FROM uploads u, LATERAL (SELECT * FROM segments WHERE uuid = u.subject OFFSET 0) s
WHERE u.state = 'live' AND strpos(u.key, '#') > 0 AND s.appended_at <= (:limits::jsonb ->> s.topic_id)::bigint AND EXISTS (
    SELECT FROM uploads other WHERE other.state = 'dead'
    AND other.key > split_part(u.key, '#', 1) || '#' AND other.key < split_part(u.key, '#', 1) || '$' OFFSET 0)
ORDER BY u.key
