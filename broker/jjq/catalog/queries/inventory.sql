-- The files that the catalog knows in one partition's directory.

-- name: segment_ids
SELECT uuid FROM segments WHERE topic_id = :topic_id AND partition = :partition

-- name: garbage_between
SELECT path FROM garbage WHERE path > :after AND path < :before
