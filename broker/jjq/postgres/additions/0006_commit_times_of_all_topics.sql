-- Topics without a key get commit times too. The function is otherwise that of 0004_commit_times.sql.

-- `files` is a JSON array of topic_id, partition, base and min_ts. The caller has added them, and holds their partitions.
CREATE OR REPLACE FUNCTION add_commit_time(files json) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    clock bigint := now_us();
    due text[];
    topic text;
BEGIN
    WITH parts AS (
        SELECT f.topic_id, f.partition, min(f.base) AS base, min(f.min_ts) AS min_ts
        FROM json_to_recordset(files) AS f(topic_id text, partition bigint, base bigint, min_ts bigint) GROUP BY 1, 2),
    tables AS (
        SELECT topic_id, min(min_ts) AS min_ts, json_object_agg(partition, base) AS offsets,
            max((SELECT greatest(p.prefix_max_ts, (SELECT t.prefix_max_ts FROM tails t WHERE t.uuid = p.active))
                FROM partitions p WHERE p.topic_id = parts.topic_id AND p.partition = parts.partition)) AS max_ts
        FROM parts GROUP BY 1),
    timed AS (
        SELECT tables.*, (SELECT max(c.committed_at) FROM commit_times c WHERE c.topic_id = tables.topic_id) AS previous
        FROM tables WHERE (
            SELECT config !~ '"timestamps": "producer"'
            FROM topics WHERE id = tables.topic_id)),
    moment AS (SELECT greatest(clock, max(max_ts), max(previous)) AS us FROM timed),
    added AS (INSERT INTO commit_times SELECT topic_id, us, us - min_ts, offsets::text FROM timed, moment)
    SELECT array_agg(topic_id) INTO due FROM timed WHERE previous / 3600000000 < clock / 3600000000;
    -- A topic's first commit in each hour forgets those from before its remaining records.
    FOREACH topic IN ARRAY coalesce(due, '{}') LOOP
        DELETE FROM commit_times WHERE ctid = ANY(ARRAY(
            SELECT ctid FROM commit_times WHERE topic_id = topic AND committed_at < (
                SELECT min(least(
                    (SELECT s.min_ts FROM segments s WHERE s.topic_id = topic AND s.partition = p.partition
                        ORDER BY s.base LIMIT 1),
                    (SELECT t.min_ts FROM tails t WHERE t.uuid = p.active)))
                FROM partitions p WHERE p.topic_id = topic)
            FOR UPDATE SKIP LOCKED));
    END LOOP;
END $$;
