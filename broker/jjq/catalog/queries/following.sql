-- name: followed_partitions
-- The IDs come as one text, because older SQLite builds have no JSON functions.
SELECT t.name, t.partitions, p.topic_id, p.partition, p.start_offset, p.end_offset, p.active, p.active_schema, p.lineage,
p.boot_id, p.prefix_max_ts FROM topics t CROSS JOIN partitions p
WHERE t.id BETWEEN :low_id AND :high_id AND instr(:topic_ids, t.id) AND p.topic_id = t.id
AND p.partition BETWEEN :low AND :high
