-- name: commit_time_basis
SELECT config, (SELECT MAX(committed_at) FROM commit_times WHERE topic_id = :topic_id) FROM topics WHERE id = :topic_id

-- name: add_commit_time
INSERT INTO commit_times (topic_id, committed_at, delay, offsets) VALUES (:topic_id, :committed_at, :delay, :offsets)

-- name: commits_staged_before
SELECT offsets FROM commit_times WHERE topic_id = :topic_id AND committed_at >= :ts AND committed_at - delay < :ts
AND committed_at <= :ts + (SELECT MAX(delay) FROM commit_times WHERE topic_id = :topic_id)

-- name: drop_expired_commit_times
DELETE FROM commit_times WHERE topic_id = :topic_id AND committed_at < (
    SELECT MIN((SELECT s.min_ts FROM segments s WHERE s.topic_id = p.topic_id AND s.partition = p.partition ORDER BY s.base LIMIT 1))
    FROM partitions p WHERE p.topic_id = :topic_id)

-- name: drop_topic_commit_times
DELETE FROM commit_times WHERE topic_id = :topic_id
