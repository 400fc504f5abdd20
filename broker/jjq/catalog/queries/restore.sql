-- name: drop_lost_channels
DELETE FROM channels WHERE topic_id NOT IN (SELECT id FROM topics WHERE name NOT LIKE '#%')

-- name: drop_lost_channel_partitions
DELETE FROM channel_partitions WHERE channel_id NOT IN (SELECT id FROM channels)

-- name: drop_lost_channel_leases
DELETE FROM channel_leases WHERE channel_id NOT IN (SELECT id FROM channels)

-- name: free_channel_leases
UPDATE channel_leases SET consumer_id = NULL, due_at = 0 WHERE consumer_id IS NOT NULL

-- name: drop_lost_object_references
DELETE FROM object_references WHERE topic_id NOT IN (SELECT id FROM topics)

-- name: doubt_object_references
INSERT INTO object_references (id, hash, topic_id, partition, record_offset, created_at)
SELECT DISTINCT hash || ':' || topic_id, hash, topic_id, -2, -1, :now FROM object_references WHERE TRUE
ON CONFLICT (id) DO UPDATE SET record_offset = -1

-- name: cursor_beyond
SELECT 1 FROM (
SELECT c.lineage FROM subscribers s JOIN cursors c ON c.subscriber_id = s.id
WHERE s.topic_id = :topic_id AND c.partition = :partition AND c.next_offset > :end_offset
UNION ALL SELECT p.lineage FROM channels ch JOIN channel_partitions p ON p.channel_id = ch.id
WHERE ch.topic_id = :topic_id AND p.partition = :partition AND p.fetch_offset > :end_offset) ahead
WHERE NOT EXISTS (SELECT 1 FROM lineages l WHERE l.topic_id = :topic_id AND l.partition = :partition
AND l.number > ahead.lineage AND l.start_offset <= :end_offset)
AND ahead.lineage <= (SELECT lineage FROM partitions WHERE topic_id = :topic_id AND partition = :partition) LIMIT 1
