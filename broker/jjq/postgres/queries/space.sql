-- name: bucket_usage
-- Every sealed file is in the bucket, so the partitions' totals stand in for their segments.
SELECT CASE WHEN t.name > '#' AND t.name < '#s' THEN 'replaced_bytes' ELSE f.purpose END, SUM(f.bytes) FROM (
    SELECT topic_id, 'records_bytes' AS purpose, sealed_bytes AS bytes FROM segment_totals
    UNION ALL SELECT topic_id, 'snapshot_bytes', length FROM snapshots
) f JOIN topics t ON t.id = f.topic_id GROUP BY 1
UNION ALL SELECT 'records_bytes', SUM((SELECT u.bytes FROM uploads u WHERE u.subject = o.hash AND u.state = 'live'))
FROM objects o
UNION ALL SELECT CASE state WHEN 'dead' THEN 'obsolete_bytes' ELSE 'other_bytes' END, SUM(bytes)
FROM uploads WHERE state <> 'live' GROUP BY 1
